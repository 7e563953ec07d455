"""Choose the parameters that a profile predicts with, and what remains uncertain.

Each parameter changes in proportion to the error that the posterior attributes to it, so a run that
takes its predicted time changes nothing. There are two fits:

* The *full* fit reproduces every run whose most probable explanation is not a fault. It predicts
  workloads that resemble the measured ones.
* The *cautious* fit discounts runs that may have had a fault, and limits changes whose cause is
  unclear. A common factor on all components then takes a part of the remaining error. It predicts
  all other jobs.

The less probable explanations are stored as scenarios, which only widen prediction intervals.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import compress
from math import log
from typing import NamedTuple

import numpy as np

from rehearsal.calibration.from_training.causes import NO_CAUSE, WAN_CAUSES
from rehearsal.calibration.from_training.explanations import (
    find_certain_fault,
    iter_observed_faults,
    list_explanations,
    visible_site_causes,
)
from rehearsal.calibration.from_training.measured_networks import record_measured_networks
from rehearsal.calibration.from_training.posterior import (
    BoolArray,
    Draw,
    Posterior,
    cause_direction,
)
from rehearsal.calibration.from_training.responses import (
    calibrated_parameter_names,
    parameter_values_at,
    prior_stds,
    stack_log_ratios,
    stack_slopes,
)
from rehearsal.simulator.prediction.intervals.sensitivity import LINK_PARAMETERS
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.profiles.calibration_record import (
    MAX_STORED_FACTOR,
    CalibrationRecord,
    Scenario,
)
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.measured_workloads import (
    workload_settings,
    workload_similarity,
    workload_sizes,
)
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio, Seconds

# Probabilities of a fault. A run's weight in the cautious fit falls from 1 at the first to 0 at the
# second, because a profile that is fitted to a fault misleads every later prediction.
_FULL_TRUST = 0.2
_ZERO_TRUST = 0.42
# With a single step time, the cautious fit changes a prediction by at most this much. The limit is
# lifted gradually as the weight of the best explanation rises between the next two values.
_MAX_UNEXPLAINED_CHANGE: Ratio = 0.08  # in log time
_UNCLEAR_WEIGHT = 0.45
_CLEAR_WEIGHT = 0.6
_MAX_FAULT_PROBABILITY = 0.5  # above it, both fits exclude a run
# The common factor takes this share of the remaining log error, times the probability of no fault.
# The share and its limit are chosen, not measured; `python -m tests.twins` shows their effect.
_COMMON_SHARE: Ratio = 0.8
_MAX_COMMON_CHANGE: Ratio = 0.2  # in log time
_COMMON_PARAMETERS = (
    "site.compute",
    "site.host",
    "site.cpu_optimizer",
    "site.host_copy",
    *LINK_PARAMETERS,
)
_MIN_NOISE: Ratio = 0.005
_COVARIANCE_NOISE: Ratio = 0.02
_MAX_ITERATIONS = 12
_MAX_SIMULATIONS = 6
_MAX_STEP = 0.5  # in log value, like the next two
_TOLERANCE = 2e-3
_MAX_MOVE = 3.0
_MIN_FACTOR_CHANGE: Ratio = 0.01
_MIN_SCENARIO_WEIGHT = 0.004
_MAX_SCENARIOS = 24
_MAX_SCENARIO_STD = 0.2  # standard deviation of a log factor from which it needs two scenarios
_DECIMAL_PLACES = 4


class ParameterFit(NamedTuple):
    """The parameters of a calibrated profile and their uncertainty.

    Fields:
        values: The cautious values of the parameters that the runs depend on.
        workload_factors: The full fit's values divided by those.
        times: The quantities that the profile predicts for each run, without offsets [s].
        faults: The fault that excludes each run's step time from the fit; empty if it is included.
        cautious_times: Each run's step time at the cautious values [s].
        certain_faults: The numbers of the runs whose fault has no likely rival, from 1.
        misfit, covariance, scenarios: As in `CalibrationRecord`.
        networks: The network of each run, with whether the run has measured its rate.
        notes: On the factors that reached their bound.
        size_factors: As in `CalibrationRecord`, by the number of GPUs.
    """

    values: dict[str, float]
    workload_factors: dict[str, Ratio]
    times: list[list[Seconds]]
    faults: list[str]
    cautious_times: list[Seconds]
    certain_faults: tuple[int, ...]
    misfit: Ratio
    covariance: list[list[float]]
    scenarios: list[Scenario]
    networks: list[MeasuredNetwork | None]
    notes: list[str]
    size_factors: Mapping[int, Ratio] = {}

    def to_followed_values(self, prior_values: ParameterValues) -> dict[str, float]:
        """Return all parameter values for the measured workloads."""
        values = {**prior_values, **self.values}
        for name, factor in self.workload_factors.items():
            values[name] *= factor
        return values

    def with_run(self, index: int, times: list[Seconds], network: MeasuredNetwork) -> ParameterFit:
        """Return the fit with one more followed run, which its own network explains."""
        return self._replace(
            times=[*self.times[:index], times, *self.times[index:]],
            faults=[*self.faults[:index], "", *self.faults[index:]],
            cautious_times=[*self.cautious_times[:index], times[0], *self.cautious_times[index:]],
            networks=[*self.networks[:index], network, *self.networks[index:]],
        )


def fit_parameters(posterior: Posterior, held: Mapping[str, float] | None = None) -> ParameterFit:
    """Fit the parameters to the measured times that no fault has distorted.

    Args:
        held: The log factors of the parameters that are not fitted, by name.
    """
    responses = posterior.responses
    observations = posterior.observations
    held = held or {}
    solver = _Solver(posterior, held)
    errors = observations.errors
    probabilities = posterior.fault_probabilities
    explanations = list_explanations(posterior)
    blamed_runs = explanations[0].runs  # numbered from 1
    is_blamed = np.isin(observations.runs + 1, blamed_runs) & (probabilities > _FULL_TRUST)
    is_faulty = is_blamed | (probabilities > _MAX_FAULT_PROBABILITY)
    is_included = ~(is_faulty | observations.is_upper_bound)
    full = cautious = solver.fit(errors, is_included)
    trust = np.where(is_included, compute_trust(probabilities), 0.0)
    share = _compute_correction_fraction(posterior, trust)
    if share < 1 or (trust != is_included).any():
        without_faults = solver.approximate(solver.fit(errors, trust == 1, is_exact=False))
        targets = without_faults + trust * (errors - without_faults)
        limited = targets.clip(-_MAX_UNEXPLAINED_CHANGE, _MAX_UNEXPLAINED_CHANGE)
        cautious = solver.fit(limited + share * (targets - limited), trust > 0)
        if np.abs(full - cautious).max() < _MIN_FACTOR_CHANGE:
            cautious = full
    if len(errors) == 1 and explanations[0].cause not in WAN_CAUSES:
        if not is_included.any():
            full = cautious = _add_common_factor(posterior, cautious, held)
        elif cautious is not full:
            cautious = _add_common_factor(posterior, cautious, held)
    is_stored, notes = _check_bounds(posterior, full)
    full = np.where(is_stored, full, 0.0)
    cautious = np.where(is_stored, cautious, 0.0)
    faults = _explain_exclusions(posterior, is_included)
    included_runs = [
        response.measurement
        for response, fault in zip(responses, faults, strict=True)
        if response.measurement and not fault
    ]
    times = []
    for response in responses:
        # The profile moves a plan from the cautious to the full fit as far as it resembles a run.
        sizes = workload_sizes(response.plan.built_model)
        weight = workload_similarity(sizes, workload_settings(response.plan.source), included_runs)
        position = cautious + weight * (full - cautious)
        times.append(response.simulate(parameter_values_at(position, response.prior_values)))
    residuals = np.log(
        np.concatenate([measured.measured for measured in responses]) / np.concatenate(times)
    )
    is_fitted_step = is_included & observations.is_step
    misfit = float(is_fitted_step @ residuals**2 / max(is_fitted_step.sum(), 1)) ** 0.5
    slopes = np.where(is_included[:, None], stack_slopes(responses, full), 0.0) * prior_stds()
    relevant = np.flatnonzero(slopes.any(axis=0) | (cautious != 0))
    scaled = slopes[:, relevant] / observations.noise(_COVARIANCE_NOISE)[:, None]
    covariance = np.linalg.inv(np.eye(len(relevant)) + scaled.T @ scaled)
    values = parameter_values_at(cautious, responses[0].prior_values)
    names = calibrated_parameter_names()
    offsets = (full - cautious).clip(-_MAX_MOVE, _MAX_MOVE)
    return ParameterFit(
        values={names[k]: values[names[k]] for k in relevant},
        workload_factors={
            names[k]: float(f"{np.exp(offsets[k]):.4g}") for k in offsets.nonzero()[0]
        },
        times=[
            (time - measured.offsets).tolist()
            for time, measured in zip(times, responses, strict=True)
        ],
        faults=faults,
        cautious_times=[response.simulate(values)[0] for response in responses],
        certain_faults=certain.runs if (certain := find_certain_fault(explanations)) else (),
        misfit=round(misfit, _DECIMAL_PLACES),
        covariance=covariance.round(_DECIMAL_PLACES).tolist(),
        scenarios=build_scenarios(posterior, cautious),
        networks=record_measured_networks(responses, full),
        notes=notes,
    )


def compute_trust(fault_probabilities: FloatArray) -> FloatArray:
    """Return the weight in the cautious fit of each time that may have had a fault."""
    return ((_ZERO_TRUST - fault_probabilities) / (_ZERO_TRUST - _FULL_TRUST)).clip(0, 1)


def _check_bounds(posterior: Posterior, position: FloatArray) -> tuple[BoolArray, list[str]]:
    """Return which factors to store, and a note on those that have reached their bound.

    A misconfigured link, or one thread of a large CPU, can be that much slower than usual. A lone
    GPU cannot, so its job has measured something else.
    """
    is_bounded = np.abs(position) > _MAX_MOVE - _MIN_FACTOR_CHANGE
    names = list(compress(calibrated_parameter_names(), is_bounded))
    if not names:
        return ~is_bounded, []
    note = f"{', '.join(names)} would have to change by a factor of over {np.exp(_MAX_MOVE):.0f}"
    is_lone_gpu = all(
        response.measurement
        and response.measurement.is_one_rank
        and not response.plan.built_cluster.device.is_cpu
        for response in posterior.responses
    )
    if not is_lone_gpu:
        return np.ones_like(is_bounded), [f"{note}, where the fit stops"]
    if "site.compute" in names:  # the factors of the kernel classes are relative to it
        return np.zeros_like(is_bounded), [f"{note}, so no factor on times is stored"]
    return ~is_bounded, [f"{note}, which is not stored"]


def _add_common_factor(
    posterior: Posterior, position: FloatArray, held: Collection[str]
) -> FloatArray:
    """Scale all components of a single run alike, by a shrunk part of its remaining error.

    Whatever slows one job of a site tends to slow the others. Unlike a change of one component,
    a common factor cannot move another job by more than it moves the measured one.
    """
    (response,) = posterior.responses
    (probability,) = posterior.fault_probabilities
    if probability > _MAX_FAULT_PROBABILITY or posterior.observations.is_upper_bound.any():
        return position
    time = response.simulate(parameter_values_at(position, response.prior_values))[0]
    change = _COMMON_SHARE * (1 - probability) * np.log(response.measured[0] / time)
    names = [name for name in _COMMON_PARAMETERS if name not in held]
    is_scaled = np.isin(calibrated_parameter_names(), names)
    is_scaled &= response.slopes(position)[0] != 0
    change = change.clip(-_MAX_COMMON_CHANGE, _MAX_COMMON_CHANGE)
    return np.where(is_scaled, position + change, position)


def _compute_correction_fraction(posterior: Posterior, trust: FloatArray) -> float:
    """Return the fraction of an error beyond the limit that the cautious fit may correct.

    One step time does not say which component is slow. Blaming the wrong one would make the
    predictions of other jobs worse than no calibration.
    """
    measurements = [response.measurement for response in posterior.responses]
    if np.count_nonzero(trust) != 1 or any(
        measurement and measurement.is_trusted for measurement in measurements
    ):
        return 1.0
    weights = (entry.weight for entry in list_explanations(posterior) if not entry.runs)
    return min(
        max((max(weights, default=0.0) - _UNCLEAR_WEIGHT) / (_CLEAR_WEIGHT - _UNCLEAR_WEIGHT), 0.0),
        1.0,
    )


def record_fit(
    measured_plans: Sequence[MeasuredPlan], fit: ParameterFit, prior_means: ParameterValues
) -> CalibrationRecord:
    """Return the `[calibration]` section of a profile with this fit."""
    return CalibrationRecord(
        device=measured_plans[0].plan.built_cluster.device.name,
        misfit=fit.misfit,
        names=list(fit.values),
        covariance=fit.covariance,
        workload_factors=fit.workload_factors,
        size_factors={str(num_gpus): factor for num_gpus, factor in fit.size_factors.items()},
        start=dict(prior_means),
        scenarios=fit.scenarios,
        runs=[
            measured.record.model_copy(
                update={
                    "network": fit.networks[index],
                    "fault": fit.faults[index],
                    "is_fault_certain": index + 1 in fit.certain_faults,
                    "cautious_time_s": float(f"{fit.cautious_times[index]:.4g}"),
                    "fitted_time_s": float(f"{fit.times[index][0]:.4g}"),
                }
            )
            for index, measured in enumerate(measured_plans)
        ],
        files={
            key: packed for measured in measured_plans for key, packed in measured.files.items()
        },
    )


def _explain_exclusions(posterior: Posterior, is_included: BoolArray) -> list[str]:
    """Return why each run is excluded from the fit; empty if it is included."""
    observations = posterior.observations
    # Sorted by share of the step, so that the largest fault of a run is kept.
    observed = sorted(iter_observed_faults(posterior.responses), key=lambda pair: pair[0])
    observed_causes = {fault.runs[0]: fault.cause for _, fault in observed}
    names = []
    for run, index in enumerate(np.flatnonzero(observations.is_step)):
        weights: dict[str, float] = defaultdict(float)
        if not is_included[index]:
            for draw in posterior.draws:
                if draw.placement.fault and draw.is_faulty[index]:
                    weights[draw.placement.fault.cause] += draw.weight
        if observations.is_upper_bound[index]:
            weights["profiler"] = 1 - sum(weights.values())
        names.append(observed_causes.get(run) or max(weights, key=weights.__getitem__, default=""))
    return names


class _Solver:
    """Gauss-Newton steps under a normal prior with the posterior's second moments."""

    def __init__(self, posterior: Posterior, held: Mapping[str, float]) -> None:
        self._responses = posterior.responses
        weights = posterior.weights
        self._observations = posterior.observations
        self._start = weights @ posterior.positions
        variances = np.array([np.diag(draw.covariance) for draw in posterior.draws])
        self._variances = weights @ (posterior.positions**2 + variances)
        if (cause := list_explanations(posterior)[0].cause) in WAN_CAUSES:
            # The link takes the whole error, since any other share would slow jobs at one site.
            self._variances += _MAX_MOVE**2 * cause_direction(cause)
        names = calibrated_parameter_names()
        self._held = np.array([held.get(name, 0.0) for name in names])
        self._variances[np.isin(names, list(held))] = 0.0
        # Noise only balances runs that disagree. A single run is reproduced exactly.
        noise = float(weights @ [draw.background.noise for draw in posterior.draws])
        noise *= (1 - 1 / len(self._responses)) ** 0.5
        self._noise = posterior.observations.noise(max(noise, _MIN_NOISE))

    def approximate(self, position: FloatArray) -> FloatArray:
        """Return the log ratio of each observation, from the curves."""
        return np.asarray(stack_log_ratios(self._responses, position[None])[0])

    def fit(self, targets: FloatArray, is_used: BoolArray, *, is_exact: bool = True) -> FloatArray:
        """Return the position whose log ratios match the used `targets`.

        No prediction may exceed a profiled time. With `is_exact`, the result of the curves is
        refined by simulation.
        """
        position = self._solve(self.approximate, targets, is_used, self._start, _MAX_ITERATIONS)
        bounds = self._observations.errors
        is_exceeded = self._observations.is_upper_bound & (self.approximate(position) > bounds)
        if is_exceeded.any():
            targets = np.where(is_exceeded, bounds, targets)
            is_used = is_used | is_exceeded
            position = self._solve(self.approximate, targets, is_used, position, _MAX_ITERATIONS)
        if is_exact:
            position = self._solve(self._simulate, targets, is_used, position, _MAX_SIMULATIONS)
        return np.where(np.abs(position) < _TOLERANCE, 0.0, position)

    def _simulate(self, position: FloatArray) -> FloatArray:
        ratios = [
            response.simulate(parameter_values_at(position, response.prior_values)) / response.times
            for response in self._responses
        ]
        return np.log(np.concatenate(ratios))

    def _solve(
        self,
        predict: Callable[[FloatArray], FloatArray],
        targets: FloatArray,
        used: BoolArray,
        position: FloatArray,
        max_steps: int,
    ) -> FloatArray:
        """Return the most probable position at which `predict` gives the used `targets`."""
        if not used.any():
            return np.zeros_like(position)
        # A cautious fit corrects only a part of the errors, and takes that part of the held values.
        error = np.linalg.norm(self._observations.errors[used])
        share = min(np.linalg.norm(targets[used]) / error, 1.0) if error else 1.0
        held = share * self._held
        position = np.where(self._variances == 0, held, position)
        for iteration in range(max_steps):
            slopes = stack_slopes(self._responses, position)[used]
            linear_targets = (targets - predict(position))[used] + slopes @ (position - held)
            covariance = (slopes * self._variances) @ slopes.T + np.diag(self._noise[used] ** 2)
            mode = self._variances * (slopes.T @ np.linalg.solve(covariance, linear_targets))
            step = held + mode.clip(-_MAX_MOVE, _MAX_MOVE) - position
            length = np.abs(step).max()
            if length < _TOLERANCE:
                break
            # Later steps shrink, as the kinks of the curves can cause oscillation.
            damping = min(1, _MAX_STEP / length, 2 * (1 - iteration / max_steps))
            position = position + damping * step
        return position


def build_scenarios(posterior: Posterior, position: FloatArray) -> list[Scenario]:
    """Summarize the draws by cause, relative to the fitted position."""
    by_cause: dict[str, list[Draw]] = defaultdict(list)
    site_causes = visible_site_causes(posterior, posterior.responses)
    for draw, site_cause in zip(posterior.draws, site_causes, strict=True):
        fault = draw.placement.fault
        if site_cause != NO_CAUSE:
            by_cause[site_cause].append(draw)
            continue
        # The uncalibrated interval already covers an anomaly that affects none of the runs.
        anomaly = draw.log_factor * cause_direction(draw.site_cause)
        without_anomaly = draw._replace(log_factor=0.0, position=draw.position - anomaly)
        by_cause[fault.cause if fault else NO_CAUSE].append(without_anomaly)
    scenarios = []
    for cause, cause_draws in by_cause.items():
        for part in _split_by_factor(cause_draws):
            weights = np.array([draw.weight for draw in part])
            mean = np.average([draw.position for draw in part], axis=0, weights=weights)
            offsets = (mean - position).clip(-log(MAX_STORED_FACTOR), log(MAX_STORED_FACTOR))
            factors = {
                name: float(f"{np.exp(offset):.3g}")
                for name, offset in zip(calibrated_parameter_names(), offsets, strict=True)
                if abs(offset) > _MIN_FACTOR_CHANGE
            }
            weight = round(float(weights.sum()), _DECIMAL_PLACES)
            if weight >= _MIN_SCENARIO_WEIGHT:
                scenarios.append(Scenario(cause=cause, weight=weight, factors=factors))
    return sorted(scenarios, key=lambda scenario: -scenario.weight)[:_MAX_SCENARIOS]


def _split_by_factor(draws: list[Draw]) -> list[list[Draw]]:
    """Split the draws of one cause at their mean factor, unless the runs determine it."""
    weights = [draw.weight for draw in draws]
    log_factors = [draw.log_factor for draw in draws]
    mean = np.average(log_factors, weights=weights)
    if np.average((np.array(log_factors) - mean) ** 2, weights=weights) < _MAX_SCENARIO_STD**2:
        return [draws]
    return [[draw for draw in draws if (draw.log_factor > mean) == side] for side in (False, True)]
