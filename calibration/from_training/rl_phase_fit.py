"""Fit the parameters of each phase of an RL step to that phase's measured time.

The parameters of one phase move by one factor. A measured phase determines its own factor and no
other. A step time alone cannot tell the phases apart, so it scales them all by the same factor.
Across sites, the bandwidth and latency of their link are two more factors, which all phases share.
The link takes the error of a step time only if it takes most of that step.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from math import exp, log
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from rehearsal.calibration.from_training.explanations import find_certain_fault, list_explanations
from rehearsal.calibration.from_training.phase_responses import list_times, predict_phases
from rehearsal.calibration.from_training.responses import STEP, calibrated_parameter_names
from rehearsal.calibration.from_training.result import CalibratedStep, ComponentTimes
from rehearsal.calibration.from_training.setting_inference import Inference
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.stored_measurements import MeasuredPlan
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS, WAN_PARAMETERS
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio, Seconds

# Log standard deviations of each phase's factor, and of a measured time.
_PHASE_SPREAD = 0.3
_NOISE = 0.005
_MIN_WAN_SHARE: Ratio = 0.5  # of the step
_WAN_SPREAD = 2.0  # wide, so that the link takes the error of whatever time it dominates
# The next four are logs of factors.
_MAX_MOVE = 3.0  # of a parameter from its prior value
_MAX_STEP = 1.0  # of a parameter in one iteration
_SLOPE_STEP = 0.1  # of the finite differences
_TOLERANCE = 0.003  # on the times, below which the fit stops
_MAX_ITERATIONS = 8
_MIN_WAIT_SHARE: Ratio = 0.05  # of the step; above it, generation is the bottleneck
_MAX_PLAUSIBLE_RATIO: Ratio = 2.0
_MAX_RESIDUAL_ERROR: Ratio = 0.1

_Times = dict[str, Seconds]


class PhaseFit(NamedTuple):
    """The fitted RL parameters, each run's times before and after, its record and caveats."""

    values: dict[str, float]
    steps: tuple[CalibratedStep, ...]
    records: list[StoredMeasurement]
    notes: list[list[str]]


def fit_rl_phases(
    inference: Inference,
    prior_values: ParameterValues,
    format_profile: Callable[[ParameterValues], str],
    known: Container[str] = (),
) -> PhaseFit:
    """Fit the RL parameters to runs with a `[rollout]`.

    Args:
        format_profile: Returns the profile with some values, as a text that is valid in any folder.
        known: The parameters that ordinary runs have determined.
    """
    measured_plans = inference.plans
    groups = [*PHASE_PARAMETERS.values()]
    has_phases = any(measured.record.phases_s for measured in measured_plans)
    is_wan_bound = _is_wan_bound(inference)
    if any(count_sites(measured.plan.cluster) > 1 for measured in measured_plans) and (
        has_phases or is_wan_bound
    ):
        groups += [(name,) for name in WAN_PARAMETERS if name not in known]

    def simulate(plans: Sequence[Plan], position: FloatArray) -> list[_Times]:
        return _predict_runs(plans, format_profile(_get_values(groups, position, prior_values)))

    start = np.zeros(len(groups))
    before = simulate([response.plan.source for response in inference.given.responses], start)
    targets = [_list_targets(measured.record) for measured in measured_plans]
    if not has_phases and len(groups) == len(PHASE_PARAMETERS):
        ratios = [
            measured.record.step_time_s / times[STEP]
            for measured, times in zip(measured_plans, before, strict=True)
        ]
        start += np.log(ratios).mean().clip(-_MAX_MOVE, _MAX_MOVE)
        for target, ratio, times in zip(targets, ratios, before, strict=True):
            target.update(
                {phase: ratio * times[phase] for phase in PHASE_PARAMETERS if times[phase]}
            )
    # A run is fitted with the plan keys of its fault, so that the parameters do not learn it.
    plans = [measured.plan.source for measured in measured_plans]
    faults = [""] * len(measured_plans)
    if has_phases and (fault := find_certain_fault(list_explanations(inference.posterior))):
        for number in fault.runs:
            plans[number - 1] = Variant(fault.plan_changes).apply(plans[number - 1])
            faults[number - 1] = fault.cause
    position = _solve(lambda point: simulate(plans, point), targets, start)
    after = simulate([measured.plan.source for measured in measured_plans], position)
    steps = tuple(map(_describe_run, measured_plans, before, after, faults))
    values = _get_values(groups, position, prior_values)
    records = list(map(_record_fit, measured_plans, steps))
    return PhaseFit(values, steps, records, [[*_iter_notes(step)] for step in steps])


def _is_wan_bound(inference: Inference) -> bool:
    is_wan = np.isin(calibrated_parameter_names(), WAN_PARAMETERS)
    origin = np.zeros(len(is_wan))
    return any(
        response.slopes(origin)[0] @ is_wan > _MIN_WAN_SHARE
        for response in inference.given.responses
    )


def _solve(
    simulate: Callable[[FloatArray], list[_Times]], targets: Sequence[_Times], start: FloatArray
) -> FloatArray:
    """Return the log factors nearest to `start` that give the target times, by Gauss-Newton."""
    measured = np.log([time for times in targets for time in times.values()])
    is_phase = np.arange(len(start)) < len(PHASE_PARAMETERS)
    covariance = np.diag(np.where(is_phase, _PHASE_SPREAD, _WAN_SPREAD) ** 2)

    def select(predictions: Sequence[_Times]) -> FloatArray:
        pairs = zip(predictions, targets, strict=True)
        return np.log([times[name] for times, names in pairs for name in names])

    position = start
    for iteration in range(_MAX_ITERATIONS):
        current = select(simulate(position))
        if np.abs(current - measured).max() < _TOLERANCE:
            break
        neighbours = position + _SLOPE_STEP * np.eye(len(position))
        slopes = (
            np.array([select(simulate(point)) - current for point in neighbours]).T / _SLOPE_STEP
        )
        gain = covariance @ slopes.T
        variances = slopes @ gain + _NOISE**2 * np.eye(len(measured))
        errors = measured - current + slopes @ (position - start)
        mode = start + gain @ np.linalg.solve(variances, errors)
        step = (mode.clip(-_MAX_MOVE, _MAX_MOVE) - position).clip(-_MAX_STEP, _MAX_STEP)
        if np.abs(slopes @ step).max() < _TOLERANCE:
            break
        # Later steps shrink, as the longer of two overlapped phases can change.
        position = position + min(1, 2 * (1 - iteration / _MAX_ITERATIONS)) * step
    return position


def _list_targets(measurement: StoredMeasurement) -> _Times:
    """Return the times that the fit should reproduce.

    If phases were measured, the step time is not used, because it includes unmodelled work.
    """
    times: _Times = {str(name): time for name, time in measurement.phases_s.items()}
    total = sum(times.values())
    wait = times.pop("generation_wait", 0.0)
    # A trainer that hardly waits shows only that the generators are faster than it.
    if wait > _MIN_WAIT_SHARE * total:
        times[STEP] = total
    return times or {STEP: measurement.step_time_s}


def _get_values(
    groups: Sequence[Sequence[str]], position: FloatArray, prior_values: ParameterValues
) -> dict[str, float]:
    return {
        name: float(f"{prior_values[name] * exp(offset):.4g}")
        for names, offset in zip(groups, position, strict=True)
        for name in names
    }


def _predict_runs(plans: Sequence[Plan], profile_text: str) -> list[_Times]:
    """Predict the step and phase times of each run.

    The profile must be a file, because the trainer and the generators each load their own copy.
    """
    with TemporaryDirectory() as folder:
        path = Path(folder, "profile.toml")
        path.write_text(profile_text, encoding="utf-8")
        calibrated = (plan.replace({"cluster.profile": str(path)}) for plan in plans)
        return [list_times(predict_phases(resolve_plan(plan))) for plan in calibrated]


def _record_fit(measured: MeasuredPlan, step: CalibratedStep) -> StoredMeasurement:
    fit = {"fitted_time_s": float(f"{step.after_s:.4g}"), "fault": step.fault}
    return measured.record.model_copy(update=fit | {"is_fault_certain": bool(step.fault)})


def _describe_run(
    measured: MeasuredPlan, before: _Times, after: _Times, fault: str
) -> CalibratedStep:
    record = measured.record
    return CalibratedStep(
        gpus=measured.plan.cluster.num_devices,
        origin=record.origin,
        measured_s=record.step_time_s,
        before_s=before[STEP],
        after_s=after[STEP],
        causes=(),
        fault=fault,
        is_rl=True,
        components={
            name: ComponentTimes(time, before[name], after[name])
            for name, time in record.phases_s.items()
        },
    )


def _iter_notes(step: CalibratedStep) -> Iterator[str]:
    if step.fault:
        yield f"predictions exclude its fault ({step.fault}); --trust-runs includes it"
        return
    if not step.components:
        yield (
            "a step time does not show which phase differs, so all move together; check"
            " rollout.response_length, and pass verl's log to fit each phase"
        )
    step_only = {STEP: ComponentTimes(step.measured_s, step.before_s, step.after_s)}
    for name, (measured, before, after) in (step.components or step_only).items():
        if name == "generation_wait":
            continue
        if abs(log(measured / before)) > log(_MAX_PLAUSIBLE_RATIO):
            ratio = measured / before
            yield f"{name} takes {ratio:.2g} times its prediction; check that the plan describes it"
        if step.components and abs(error := after / measured - 1) > _MAX_RESIDUAL_ERROR:
            yield f"the parameters cannot explain {name} ({error:+.0%} after calibration)"
