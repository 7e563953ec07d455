"""How the phases of an RL step respond to each parameter."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property

import numpy as np
from typing_extensions import override

from rehearsal.calibration.from_training.responses import (
    STEP,
    Curve,
    Response,
    calibrated_parameter_names,
)
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import (
    link_parameters,
    profile_with_parameters,
)
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.phased_step import PhasedStep
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS, WAN_PARAMETERS, RlPhase
from rehearsal.simulator.timing.generation import get_parameter
from rehearsal.units import Ratio, Seconds

_OFFSET: Ratio = 0.01  # of the step; it keeps a tiny phase from deciding the diagnosis
_SIMULATED_FACTOR: Ratio = 3.0
_KNOTS = np.array([1.0, 1.3, 2.0, 4.0, 8.0])


def predict_phases(plan: ResolvedPlan) -> PhasedStep:
    """Predict the step of a plan with `[rollout]`."""
    record = predict(plan, engine="analytical").rollout
    assert record is not None
    return record.step


def list_times(step: PhasedStep) -> dict[str, Seconds]:
    """Return the step time and all timers, by quantity."""
    return {STEP: step.step_time} | {str(name): time for name, time in step.timers.items()}


class PhaseResponse(Response):
    """The response of an RL run, whose components are its measured phases.

    Each phase is taken to be linear in a parameter, so one simulation gives a curve.
    """

    @override
    def _match_components(self, measurement: StoredMeasurement) -> None:
        phases = {str(name): time for name, time in measurement.phases_s.items()}
        # The logged step also holds work that is not predicted, such as rewards.
        step_time = min(sum(phases.values()), measurement.step_time_s) or measurement.step_time_s
        # A wait is a difference of phases, which the step time shows as well.
        self.quantities += [name for name in phases if name != "generation_wait"]
        self.offsets = _OFFSET * step_time * np.array([name != STEP for name in self.quantities])
        self.measured = self._to_vector({STEP: step_time, **phases})

    @override
    def _predict(
        self, plan: ResolvedPlan, values: ParameterValues, *, has_components: bool
    ) -> dict[str, Seconds]:
        step = self._own_step if plan is self.plan else predict_phases(plan)
        return list_times(self._apply_parameters(step, values))

    @override
    def _iter_curves(self) -> Iterator[tuple[int, Curve]]:
        index = calibrated_parameter_names().index
        for phase, (name, *_) in PHASE_PARAMETERS.items():
            yield index(name), self._build_curve({phase: 1.0})
        names = ["site.compute", "site.host", *sorted(link_parameters(self.plan.built_cluster))]
        if count_sites(self.plan.cluster) > 1:
            names += WAN_PARAMETERS
        usual = self._predict_site({})
        for name in names:
            slow = self._predict_site({name: _SIMULATED_FACTOR * self.prior_values[name]})
            shares = {
                phase: (slow[phase] / time - 1) / (_SIMULATED_FACTOR - 1)
                for phase, time in usual.items()
                if time
            }
            yield index(name), self._build_curve(shares)

    @cached_property
    def _own_step(self) -> PhasedStep:
        assert self.prediction.rollout is not None
        return self.prediction.rollout.step

    def _apply_parameters(self, step: PhasedStep, values: ParameterValues) -> PhasedStep:
        """Return a step with the phase parameters of `values`, not those of the plan's profile."""
        factors = {
            phase: values[name] / own_value
            for phase, (name, *_) in PHASE_PARAMETERS.items()
            if (own_value := get_parameter(self.plan.profile, name))
        }
        return step.scale(factors)

    def _predict_site(self, values: ParameterValues) -> Mapping[RlPhase, Seconds]:
        """Predict the phases at another site. Generators then share the trainer's profile."""
        profile = profile_with_parameters(self.plan, values)
        return predict_phases(self.plan.with_profile(profile)).times

    def _build_curve(self, shares: Mapping[RlPhase, Ratio]) -> Curve:
        """Return the curve of a parameter that scales a share of each phase."""
        step = self._apply_parameters(self._own_step, self.prior_values)
        steps = (
            step.scale({phase: 1 + share * (knot - 1) for phase, share in shares.items()})
            for knot in _KNOTS
        )
        return Curve(_KNOTS, np.array([self._to_vector(list_times(s)) for s in steps]) / self.times)
