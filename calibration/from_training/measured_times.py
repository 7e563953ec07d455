"""Pair each time that a run has measured with its prediction, for the fit and the diagnosis."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from math import inf
from typing import Any

import numpy as np

from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.component_times import predict_component_times
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.step.free_communication import (
    predict_isolated_kernels,
    predict_isolated_step,
)
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio, Seconds

STEP = "step"
NOISE: Ratio = 0.03
"""The assumed standard deviation of a step time, or of a kernel class's, between repeats."""

_WAIT_NOISE: Ratio = 0.08  # of collectives and of waits, which depend on the other ranks
_MIN_BUSY_SHARE: Ratio = 0.05
# Shares of the step that are added to both the measured and the predicted time. They keep the ratio
# of two small times from dominating a fit.
_OFFSETS: Mapping[str, Ratio] = {
    STEP: 0.0,
    "collectives": 0.03,
    "host": 0.1,
    "cpu_optimizer": 0.01,
    "host_copy": 0.01,
}
_KERNEL_OFFSET: Ratio = 0.002

_Times = Mapping[Any, Seconds]


class MeasuredTimes:
    """The step time of one run, and the times of its components or phases.

    Attributes:
        names: `STEP`, then the components or phases that the run measured.
        measured: Their measured times, without known waits and with `offsets` [s].
        offsets: The padding from `_OFFSETS` [s].
        noise: The standard deviation of the logarithm of each; infinite if it says nothing.
    """

    def __init__(self, measured: MeasuredPlan) -> None:
        """Choose the times to compare."""
        self.plan = measured.plan
        self.record = measured.record
        self._predictions: dict[str, _Times] = {}
        self._counted_as_elementwise: list[str] = []
        self.names: list[str] = [STEP]
        times = self._match_phases() if self.plan.source.rollout else self._match_components()
        shares = [_OFFSETS.get(name, _KERNEL_OFFSET) for name in self.names]
        self.offsets = times[STEP] * np.array(shares)
        self.measured = self._to_vector(times)
        self.noise = np.array([self._get_noise(name) for name in self.names])

    @cached_property
    def prediction(self) -> Prediction:
        """The prediction of the run's plan."""
        return predict_run(self.plan)

    def predict(self, changes: Mapping[str, Any] | None = None) -> FloatArray:
        """Return the predicted times with some dotted keys changed, and with `offsets` [s].

        Raises:
            RehearsalError: The changed plan is invalid.
        """
        return self._to_vector(self._predict(changes or {}))

    def _match_phases(self) -> _Times:
        phases = self.record.phases_s
        # The logged step also holds work that is not predicted, such as rewards.
        step_time = min(sum(phases.values()), self.record.step_time_s) or self.record.step_time_s
        # A wait is a difference of phases, which the step time shows as well.
        self.names += [name for name in phases if name != "generation_wait"]
        return {STEP: step_time, **phases}

    def _match_components(self) -> _Times:
        """A kernel class that is only measured, or only predicted, is counted as element-wise."""
        record = self.record
        waits = record.input_wait_s + record.rank_wait_s
        step_time = max(record.step_time_s - waits, _MIN_BUSY_SHARE * record.step_time_s)
        measured: _Times = {STEP: step_time, **record.components_s}
        if not record.components_s or self.plan.synchronization.spec.has_independent_workers:
            return {STEP: step_time}
        predicted = self._predict({})
        if "elementwise" in measured:
            self._counted_as_elementwise = [
                name
                for name in {**measured, **predicted}
                if name not in {*_OFFSETS, "elementwise"}
                and not (measured.get(name) and predicted.get(name))
            ]
        self.names += [
            name
            for name in record.components_s
            if name not in self._counted_as_elementwise and (name == "host" or predicted.get(name))
        ]
        return measured

    def _get_noise(self, name: str) -> Ratio:
        record = self.record
        is_slowed = name == "host" or (name == STEP and not record.is_whole_step)
        if record.is_profiled and is_slowed:  # the profiler slows the host
            return inf
        if name == STEP and {"generation", "sync_and_generation"} & {*self.names}:
            return inf  # it is the sum of the phases
        return _WAIT_NOISE if name in {"collectives", "host"} else NOISE

    def _to_vector(self, times: _Times) -> FloatArray:
        extra_times = {
            "elementwise": sum(times.get(name, 0.0) for name in self._counted_as_elementwise)
        }
        if "cpu_optimizer" not in self.names:
            extra_times["host"] = times.get("cpu_optimizer", 0.0)
        totals = [times.get(name, 0.0) + extra_times.get(name, 0.0) for name in self.names]
        return self.offsets + totals

    def _predict(self, changes: Mapping[str, Any]) -> _Times:
        key = repr(sorted(changes.items()))
        if key not in self._predictions:
            plan = vary_plan(self.plan, changes) if changes else self.plan
            self._predictions[key] = self._simulate(plan)
        return self._predictions[key]

    def _simulate(self, plan: ResolvedPlan) -> _Times:
        has_components = bool(self.record.components_s)
        if self.record.is_one_rank:
            kernels = predict_isolated_kernels(plan, plan.profile) if has_components else {}
            return {STEP: predict_isolated_step(plan, plan.profile), **kernels}
        result = self.prediction if plan is self.plan else predict_run(plan)
        parts: _Times = {}
        if result.rollout:
            parts = result.rollout.step.timers
        elif has_components and result.rounds:
            parts = predict_component_times(result.rounds)
        return {STEP: result.step_time_s, **parts}


def predict_step_time(plan: ResolvedPlan) -> Seconds:
    """Return the step time that `simulate` gives for a plan."""
    return predict_run(plan).step_time_s


def predict_run(plan: ResolvedPlan) -> Prediction:
    """Predict a plan as `simulate` does, with the cheapest engine that suffices."""
    # Both engines give the same step, unless it shares links or cores.
    needs_events = plan.cluster.has_graph or plan.cluster.shared_cores
    return predict(plan, engine="event" if needs_events else "analytical")
