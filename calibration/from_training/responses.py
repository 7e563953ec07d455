"""How a plan's step time and components respond to each parameter.

A step time is the longest of many paths, each linear in a parameter, so a few simulations per
parameter give its whole curve. Curves of different parameters are multiplied. A *position* is the
vector of log(value / prior value) over `calibrated_parameter_names`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from math import ceil, exp, log
from typing import Any, NamedTuple, get_args

import numpy as np

from rehearsal.calibration.from_training.causes import NETWORK, SITE_CAUSES
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.prediction.assumptions.candidates import Candidate, iter_candidates
from rehearsal.simulator.prediction.intervals.sensitivity import (
    profile_with_parameters,
    relevant_parameters,
    step_time_with_profile,
)
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.component_times import predict_component_times
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.step.free_communication import (
    predict_isolated_kernels,
    predict_isolated_step,
)
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from rehearsal.simulator.profiles.step_components import (
    PHASE_PARAMETERS,
    KernelClass,
    TimedComponent,
)
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.topologies import catalogue
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import BytesPerSecond, Ratio, Seconds, format_quantity

STEP = "step"

_ANOMALY_PARAMETERS = frozenset(name for cause in SITE_CAUSES.values() for name in cause.parameters)
_ALL_KERNELS = "site.compute"
_FLAT_TOLERANCE: Ratio = 1e-6
_LARGEST_FACTOR: Ratio = 6.0
_SLOWEST_LINK = "ethernet-1"
_RATE_SPACING: Ratio = 4.0  # between the first simulated rates of the network
_MAX_CURVE_ERROR: Ratio = 0.01
_MAX_BISECTIONS = 2
_MIN_TIME_RATIO: Ratio = 0.05  # floor, as a curve is extrapolated below factor 1
_SLOPE_STEP = 0.02  # in log factor
# Fractions of the step time that are added to both the measured and the predicted time. They keep
# the ratio of two small times from dominating the fit.
_OFFSETS: dict[str, Ratio] = {
    STEP: 0.0,
    "collectives": 0.03,
    "host": 0.1,
    "cpu_optimizer": 0.01,
    "host_copy": 0.01,
}
_KERNEL_OFFSET: Ratio = 0.002
# Standard deviations between sites of the phases of RL. A phase's first parameter stands for all.
_PHASE_STDS = {names[0]: 0.35 for names in PHASE_PARAMETERS.values()}


def calibrated_parameter_names() -> list[str]:
    """Return the names of the parameters that differ between sites."""
    return [
        name for name, each in slowdown_parameters().items() if each.between or name in _PHASE_STDS
    ]


def prior_stds() -> FloatArray:
    """Return the standard deviation between sites of each coordinate of a position."""
    names = calibrated_parameter_names()
    return np.array([slowdown_parameters()[name].between or _PHASE_STDS[name] for name in names])


def parameter_values_at(position: FloatArray, prior_values: ParameterValues) -> dict[str, float]:
    """Return all parameter values at a position, to four digits."""
    log_factors = zip(calibrated_parameter_names(), position, strict=True)
    return {**prior_values} | {
        name: float(f"{prior_values[name] * exp(x):.4g}") for name, x in log_factors if x
    }


class Curve(NamedTuple):
    """A piecewise-linear response to one parameter.

    Fields:
        factors: Increasing factors on the parameter, from 1; or times per byte [s/B].
        ratios: The factor on each quantity, with one row per entry of `factors`.
    """

    factors: FloatArray
    ratios: FloatArray

    def log_ratios(self, points: FloatArray) -> FloatArray:
        """Return the log of each quantity's ratio, with one row per factor in `points`."""
        factors, ratios = self
        segments = np.searchsorted(factors, points).clip(1, len(factors) - 1)
        shares = (points - factors[segments - 1]) / np.diff(factors)[segments - 1]
        curve = ratios[segments - 1] + shares[:, None] * np.diff(ratios, axis=0)[segments - 1]
        return np.asarray(np.log(curve.clip(min=_MIN_TIME_RATIO)))


class Response:
    """The predicted quantities of one plan, as functions of the position.

    Without a measured run, the curves are approximate, which suffices to choose the next run. Only
    components that can be anomalous then get a curve, which needs a third of the simulations.

    Attributes:
        quantities: `STEP`, then the components that the run measured.
        measured: Their measured times without known waits; empty without a run [s].
        times: Their predicted times at the prior values [s].
        offsets: The padding from `_OFFSETS` that `measured` and `times` include [s].
    """

    def __init__(
        self,
        plan: ResolvedPlan,
        prior_values: ParameterValues,
        measurement: StoredMeasurement | None = None,
    ) -> None:
        """Simulate the plan at a few values of each parameter that can affect it."""
        self.plan = plan
        self.prior_values = prior_values
        self.measurement = measurement
        self.quantities: list[str] = [STEP]
        self.measured = np.zeros(0)
        self.offsets = np.zeros(1)
        self._counted_as_elementwise: list[str] = []
        self._shifts: dict[frozenset[tuple[str, Any]], FloatArray | None] = {}
        if measurement:
            self._match_components(measurement)
        self.times = self.simulate(prior_values)
        self._curves = dict(self._iter_curves())

    @cached_property
    def prediction(self) -> Prediction:
        """The prediction with the plan's own profile."""
        return predict(self.plan, engine="analytical")

    @cached_property
    def candidates(self) -> list[Candidate]:
        """The settings that the run may have had, unlike its plan."""
        return list(iter_candidates(self.prediction))

    @cached_property
    def network_curve(self) -> Curve | None:
        """The response to the inverse of the bus bandwidth; None if no site has two nodes."""
        is_isolated = self.measurement and self.measurement.is_one_rank
        if is_isolated or self.plan.built_cluster.num_nodes <= count_sites(self.plan.cluster):
            return None

        def ratios_at(time_per_byte: float) -> FloatArray:
            plan = vary_plan(self.plan, self.bus_bandwidth_changes(1 / time_per_byte))
            return self.simulate(self.prior_values, plan) / self.times

        fastest = 2 * self.slowed_node_bandwidth(1.0)  # a tree on two nodes reaches twice its NICs
        slowest = min(catalogue.get_link(_SLOWEST_LINK).bandwidth, fastest / _RATE_SPACING**2)
        num_knots = ceil(log(fastest / slowest, _RATE_SPACING)) + 1
        knots = {time: ratios_at(time) for time in 1 / np.geomspace(fastest, slowest, num_knots)}
        return self._refine_curve(knots, ratios_at)

    def slowed_node_bandwidth(self, factor: Ratio = _LARGEST_FACTOR) -> BytesPerSecond:
        """Return a node's bandwidth with a factor on the network's parameters."""
        slowed = {key: factor * self.prior_values[key] for key in SITE_CAUSES[NETWORK].parameters}
        values = {**self.prior_values, **slowed}
        profile = profile_with_parameters(self.plan, values, follows_runs=False)
        return node_bandwidth(self.plan.built_cluster, profile)

    def bus_bandwidth_changes(self, rate: BytesPerSecond) -> dict[str, Any]:
        """Return the plan key that gives the network a bus bandwidth."""
        cluster = self.plan.source.cluster
        text = format_quantity(rate, "B/s")
        # A value without a node count is of two nodes, and so would be within one NVLink domain.
        is_rack = nodes_per_domain(cluster) > 1
        return {BUS_BANDWIDTH_KEY: {str(cluster.nodes): text} if is_rack else text}

    @property
    def is_wall_time(self) -> list[bool]:
        """Whether each quantity is the step or a phase, in which a fault must show."""
        return [name == STEP or name in PHASE_LABELS for name in self.quantities]

    def simulate_changes(self, changes: Mapping[str, Any]) -> FloatArray | None:
        """Return each quantity's log slowdown with other plan keys; None if they are invalid."""
        key = frozenset(changes.items())
        if key not in self._shifts:
            try:
                times = self.simulate(self.prior_values, vary_plan(self.plan, changes))
                self._shifts[key] = np.log(times / self.times)
            except RehearsalError:
                self._shifts[key] = None
        return self._shifts[key]

    def simulate(self, values: ParameterValues, plan: ResolvedPlan | None = None) -> FloatArray:
        """Return the quantities of the plan, or of a variant of it, by simulation [s]."""
        times = self._predict(plan or self.plan, values, has_components=bool(self.quantities[1:]))
        return self._to_vector(times)

    def log_ratios(self, positions: FloatArray) -> FloatArray:
        """Return log(time / time at the prior values), by position and quantity."""
        total = np.zeros((len(positions), len(self.quantities)))
        for index, curve in self._curves.items():
            total += curve.log_ratios(np.exp(positions[:, index]))
        return total

    def slopes(self, position: FloatArray) -> FloatArray:
        """Return the derivative of `log_ratios` at a position, by quantity and parameter."""
        steps = _SLOPE_STEP * np.eye(len(position))
        return (self.log_ratios(position + steps) - self.log_ratios(position - steps)).T / (
            2 * _SLOPE_STEP
        )

    def _match_components(self, measurement: StoredMeasurement) -> None:
        """Choose the quantities to compare.

        A kernel class that is only measured, or only predicted, is counted as element-wise.
        """
        waits = measurement.input_wait_s + measurement.rank_wait_s
        step_time = max(measurement.step_time_s - waits, _MIN_TIME_RATIO * measurement.step_time_s)
        measured: dict[str, Seconds] = {STEP: step_time, **measurement.components_s}  # type: ignore[dict-item]  # keys are strings
        if measurement.components_s:
            predicted = self._predict(self.plan, self.prior_values, has_components=True)
            if "elementwise" in measured:
                self._counted_as_elementwise = [
                    name
                    for name in {**measured, **predicted}
                    if name not in {*_OFFSETS, "elementwise"}
                    and not (measured.get(name) and predicted.get(name))
                ]
            self.quantities += [
                name
                for name in measurement.components_s
                if name not in self._counted_as_elementwise
                and (name == "host" or predicted.get(name))
            ]
        shares = [_OFFSETS.get(name, _KERNEL_OFFSET) for name in self.quantities]
        self.offsets = step_time * np.array(shares)
        self.measured = self._to_vector(measured)

    def _to_vector(self, times: Mapping[str, Seconds]) -> FloatArray:
        extra_times = {
            "elementwise": sum(times.get(name, 0.0) for name in self._counted_as_elementwise)
        }
        if "cpu_optimizer" not in self.quantities:
            extra_times["host"] = times.get("cpu_optimizer", 0.0)
        totals = [times.get(name, 0.0) + extra_times.get(name, 0.0) for name in self.quantities]
        return self.offsets + totals

    def _predict(
        self, plan: ResolvedPlan, values: ParameterValues, *, has_components: bool
    ) -> dict[str, Seconds]:
        profile = profile_with_parameters(plan, values, follows_runs=False)
        if self.measurement and self.measurement.is_one_rank:
            kernels = predict_isolated_kernels(plan, profile) if has_components else {}
            return {STEP: predict_isolated_step(plan, profile), **kernels}  # type: ignore[dict-item]  # keys are strings
        # Only the event engine models shared links and cores. Approximate curves ignore them.
        needs_events = self.measurement and (plan.cluster.has_graph or plan.cluster.shared_cores)
        if not (needs_events or has_components):
            return {STEP: step_time_with_profile(plan, profile)}
        result = predict(plan, engine="event" if needs_events else "analytical", profile=profile)
        components: Mapping[TimedComponent, Seconds] = (
            predict_component_times(result.rounds) if has_components and result.rounds else {}
        )
        return {STEP: result.step_time_s, **components}  # type: ignore[dict-item]  # keys are strings

    def _iter_curves(self) -> Iterator[tuple[int, Curve]]:
        """Yield the curve of each parameter that affects the plan, with its index in a position."""
        relevant = relevant_parameters(
            self.plan, profile_with_parameters(self.plan, self.prior_values)
        )
        varied = [name for name in relevant if self.measurement or name in _ANOMALY_PARAMETERS]
        curves = {} if self.measurement else self._approximate_kernel_curves()
        for index, name in enumerate(calibrated_parameter_names()):
            if name in varied and (curve := curves.get(name) or self._simulate_curve(name)):
                yield index, curve

    def _approximate_kernel_curves(self) -> dict[str, Curve]:
        """Derive each kernel class's curve from that of all kernels and the class's share."""
        curve = self._simulate_curve(_ALL_KERNELS)
        times = self._predict(self.plan, self.prior_values, has_components=True)
        kernel_times = {name: times.get(name, 0.0) for name in get_args(KernelClass)}
        total = sum(kernel_times.values())
        if curve is None or not total:
            return {}
        shares = {f"site.{name}": max(time / total, 1e-9) for name, time in kernel_times.items()}
        return {_ALL_KERNELS: curve} | {
            name: Curve(1 + (curve.factors - 1) / share, curve.ratios)
            for name, share in shares.items()
        }

    def _simulate_curve(self, name: str) -> Curve | None:
        """Return the curve of one parameter, or None if it is flat."""

        def ratios_at(factor: Ratio) -> FloatArray:
            values = {**self.prior_values, name: self.prior_values[name] * factor}
            return self.simulate(values) / self.times

        # A full standard deviation, unlike a derivative, also exposes barely overlapped time.
        one_std = exp(slowdown_parameters()[name].between)
        max_factor = _LARGEST_FACTOR if name in _ANOMALY_PARAMETERS else one_std
        knots = {1.0: np.ones(len(self.times)), max_factor: ratios_at(max_factor)}
        if np.allclose(knots[max_factor], 1, rtol=_FLAT_TOLERANCE):
            return None
        if max_factor != one_std:
            knots[one_std] = ratios_at(one_std)
        return self._refine_curve(knots, ratios_at)

    def _refine_curve(
        self, knots: dict[float, FloatArray], ratios_at: Callable[[float], FloatArray]
    ) -> Curve:
        """Return the curve through some knots, with more of them where it bends."""
        for _ in range(_MAX_BISECTIONS if self.measurement else 1):
            for low, high in _find_kinked_segments(knots):
                middle = (low * high) ** 0.5
                knots[middle] = ratios_at(middle)
        factors = sorted(knots)
        return Curve(np.array(factors), np.array([knots[factor] for factor in factors]))


def _find_kinked_segments(knots: Mapping[float, FloatArray]) -> list[tuple[float, float]]:
    """Return the segments of a convex curve whose slope differs from that of the previous one."""
    factors = sorted(knots)
    bent = []
    for before, low, high in zip(factors, factors[1:], factors[2:], strict=False):
        extended = knots[low] + (knots[low] - knots[before]) * (high - low) / (low - before)
        if np.abs(extended / knots[high] - 1).max() > _MAX_CURVE_ERROR * high / low:
            bent.append((low, high))
    return bent


def stack_log_ratios(responses: Sequence[Response], positions: FloatArray) -> FloatArray:
    """Return `log_ratios` of several runs side by side: one column per observation."""
    return np.hstack([response.log_ratios(positions) for response in responses])


def stack_slopes(responses: Sequence[Response], position: FloatArray) -> FloatArray:
    """Return `slopes` of several runs: one row per observation."""
    return np.vstack([response.slopes(position) for response in responses])
