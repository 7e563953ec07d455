"""Fit the parameters of each phase of an RL step to that phase's measured time.

The parameters of one phase move by one factor. A measured phase determines its own factor and no
other. A step time alone cannot tell the phases apart, so the prior moves them nearly together.
Across sites, the bandwidth and latency of their link are two more factors, which all phases share.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from math import exp, log
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np

from rehearsal.calibration.from_run.responses import STEP
from rehearsal.calibration.from_run.result import CalibratedStep, ComponentTimes
from rehearsal.calibration.from_run.stored_runs import MeasuredRun
from rehearsal.simulator.planning.sites import count_sites
from rehearsal.simulator.prediction.predict import predict
from rehearsal.topologies.calibrated_runs import CalibratedRun
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.layers import ParameterValues
from rehearsal.topologies.step_components import WAN_PARAMETERS
from rehearsal.topologies.units import Ratio, Seconds

_PARAMETERS_BY_PHASE = {
    "generation": ("software.rl_generation", "software.decode_host", "software.sequence_host"),
    "logprob": ("software.rl_scoring",),
    "update": ("software.rl_update", "software.rl_update_host"),
    "weight_sync": (
        "software.weight_sync_host",
        "software.generator_wake",
        "software.weight_handover",
    ),
}
# Log standard deviations: of each phase's factor, of what they share, and of a measured time.
_PHASE_SPREAD, _SHARED_SPREAD, _NOISE = 0.3, 0.6, 0.005
_WAN_SPREAD = 2.0  # wide, so that the link takes the error of whatever time it dominates
_MAX_MOVE, _MAX_STEP, _SLOPE_STEP, _TOLERANCE = 3.0, 1.0, 0.1, 0.003  # in log factor
_MAX_ITERATIONS = 8
_MIN_WAIT_SHARE: Ratio = 0.05  # of the step; above it, generation is the bottleneck
_MAX_PLAUSIBLE_RATIO: Ratio = 2.0
_MAX_RESIDUAL_ERROR: Ratio = 0.1

_Times = dict[str, Seconds]


class PhaseFit(NamedTuple):
    """The fitted RL parameters, each run's times before and after, and caveats by run."""

    values: dict[str, float]
    steps: tuple[CalibratedStep, ...]
    notes: list[list[str]]


def fit_rl_phases(
    runs: Sequence[MeasuredRun],
    prior_values: ParameterValues,
    format_profile: Callable[[ParameterValues], str],
    known: Container[str] = (),
) -> PhaseFit:
    """Fit the RL parameters to runs with a `[rollout]`.

    Args:
        format_profile: Returns the profile with some values, as a text that is valid in any folder.
        known: The parameters that ordinary runs have determined.
    """
    targets = [_list_targets(run.record) for run in runs]
    measured = np.log([time for times in targets for time in times.values()])
    groups: list[tuple[str, ...]] = [*_PARAMETERS_BY_PHASE.values()]
    num_phases = len(groups)
    if any(count_sites(run.plan.cluster) > 1 for run in runs):
        groups += [(name,) for name in WAN_PARAMETERS if name not in known]
    spreads = np.where(np.arange(len(groups)) < num_phases, _PHASE_SPREAD, _WAN_SPREAD)
    covariance = np.diag(spreads**2)
    if not any(run.record.phases_s for run in runs):
        covariance[:num_phases, :num_phases] += _SHARED_SPREAD**2

    def simulate(position: FloatArray) -> list[_Times]:
        return _predict_runs(runs, format_profile(_get_values(groups, position, prior_values)))

    def select(predictions: Sequence[_Times]) -> FloatArray:
        pairs = zip(predictions, targets, strict=True)
        return np.log([times[name] for times, names in pairs for name in names])

    position = np.zeros(len(covariance))
    before = after = simulate(position)
    for iteration in range(_MAX_ITERATIONS):
        current = select(after)
        neighbours = position + _SLOPE_STEP * np.eye(len(position))
        slopes = (
            np.array([select(simulate(point)) - current for point in neighbours]).T / _SLOPE_STEP
        )
        gain = covariance @ slopes.T
        variances = slopes @ gain + _NOISE**2 * np.eye(len(measured))
        mode = gain @ np.linalg.solve(variances, measured - current + slopes @ position)
        step = (mode.clip(-_MAX_MOVE, _MAX_MOVE) - position).clip(-_MAX_STEP, _MAX_STEP)
        if np.abs(slopes @ step).max() < _TOLERANCE:
            break
        # Later steps shrink, as the longer of two overlapped phases can change.
        position = position + min(1, 2 * (1 - iteration / _MAX_ITERATIONS)) * step
        after = simulate(position)
        if np.abs(select(after) - measured).max() < _TOLERANCE:
            break
    steps = tuple(map(_describe_run, runs, before, after))
    values = _get_values(groups, position, prior_values)
    return PhaseFit(values, steps, [[*_iter_notes(s)] for s in steps])


def _list_targets(run: CalibratedRun) -> _Times:
    """Return the times that the fit should reproduce.

    If phases were measured, the step time is not used, because it includes unmodelled work.
    """
    times: _Times = {str(name): time for name, time in run.phases_s.items()}
    total, wait = sum(times.values()), times.pop("generation_wait", 0.0)
    # A trainer that hardly waits shows only that the generators are faster than it.
    if wait > _MIN_WAIT_SHARE * total:
        times[STEP] = total
    return times or {STEP: run.step_time_s}


def _get_values(
    groups: Sequence[Sequence[str]], position: FloatArray, prior_values: ParameterValues
) -> dict[str, float]:
    return {
        name: float(f"{prior_values[name] * exp(offset):.4g}")
        for names, offset in zip(groups, position, strict=True)
        for name in names
    }


def _predict_runs(runs: Sequence[MeasuredRun], profile_text: str) -> list[_Times]:
    """Predict the step and phase times of each run.

    The profile must be a file, because the trainer and the generators each load their own copy.
    """
    predictions = []
    with TemporaryDirectory() as folder:
        path = Path(folder, "profile.toml")
        path.write_text(profile_text, encoding="utf-8")
        for run in runs:
            plan = run.plan.source.replace({"cluster.profile": str(path)})
            result = predict(plan, engine="analytical")
            assert result.rollout is not None
            times = dict(zip(_PARAMETERS_BY_PHASE, result.rollout.phases, strict=True))
            trainer_time = times["logprob"] + times["update"] + times["weight_sync"]
            times["sync_and_generation"] = times["weight_sync"] + times["generation"]
            times["generation_wait"] = max(result.step_time_s - trainer_time, 0.0)
            predictions.append({STEP: result.step_time_s, **times})
    return predictions


def _describe_run(run: MeasuredRun, before: _Times, after: _Times) -> CalibratedStep:
    record = run.record
    return CalibratedStep(
        gpus=run.plan.cluster.num_devices,
        origin=record.origin,
        measured_s=record.step_time_s,
        before_s=before[STEP],
        after_s=after[STEP],
        causes=(),
        fault="",
        components={
            name: ComponentTimes(time, before[name], after[name])
            for name, time in record.phases_s.items()
        },
    )


def _iter_notes(step: CalibratedStep) -> Iterator[str]:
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
