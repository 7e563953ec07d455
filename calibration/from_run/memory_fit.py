"""Fit the size of transient tensors and the allocator's share to measured peak memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

from rehearsal.calibration.from_run.stored_runs import MeasuredRun
from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.step.job import partition_plan
from rehearsal.topologies.units import Bytes, Ratio, format_memory

# A value beyond these bounds means that the plan does not describe the measured job.
_SHARE_BOUNDS, _SCALE_BOUNDS = (0.0, 2.0), (0.5, 2.0)
_TOLERANCE: Ratio = 0.03
_DECIMAL_PLACES = 4


class MemoryFit(NamedTuple):
    """The profile constants that reproduce the measured peaks.

    Fields:
        constants: `transient_scale` and `allocator_share`, each if a run determines it.
        peaks: Each run's fitted peak with the allocator's cache; None for a run without one.
        lines: A description of each measured peak of tensors.
    """

    constants: Mapping[str, Ratio]
    peaks: list[Bytes | None]
    lines: tuple[str, ...]


def fit_memory(runs: Sequence[MeasuredRun]) -> MemoryFit:
    """Return the means of the constants that the runs' peaks imply.

    All memory beyond the predicted tensors counts as the allocator's, so that it grows with them.
    """
    constants: dict[str, Ratio] = {}
    if scales := [_solve_scale(run, peak) for run in runs if (peak := run.record.allocated_bytes)]:
        constants["transient_scale"] = round(fmean(scales), _DECIMAL_PLACES)
    measured = [(run, run.record.reserved_bytes or run.record.used_bytes) for run in runs]
    if shares := [_solve_share(run, peak, constants) for run, peak in measured if peak]:
        constants["allocator_share"] = round(fmean(shares), _DECIMAL_PLACES)
    peaks = [_predict_peak(run, constants) if peak else None for run, peak in measured]
    return MemoryFit(constants, peaks, tuple(_describe_tensors(runs, constants)))


def _solve_scale(run: MeasuredRun, peak: Bytes) -> Ratio:
    return _solve(lambda x: _predict(run, {"transient_scale": x}).allocated, peak, _SCALE_BOUNDS)


def _solve_share(run: MeasuredRun, peak: Bytes, constants: Mapping[str, Ratio]) -> Ratio:
    return _solve(
        lambda x: _predict_peak(run, {**constants, "allocator_share": x}), peak, _SHARE_BOUNDS
    )


def _solve(predict: Callable[[Ratio], Bytes], peak: Bytes, bounds: tuple[Ratio, Ratio]) -> Ratio:
    """Solve `predict(constant) = peak` within `bounds`; `predict` must be linear."""
    at_zero, at_one = predict(0.0), predict(1.0)
    solution = (peak - at_zero) / (at_one - at_zero) if at_one > at_zero else 1.0
    return min(max(solution, bounds[0]), bounds[1])


def _describe_tensors(runs: Sequence[MeasuredRun], constants: Mapping[str, Ratio]) -> Iterator[str]:
    for number, run in enumerate(runs, start=1):
        if measured := run.record.allocated_bytes:
            before, after = (
                _predict(run, c).allocated for c in ({"transient_scale": 1}, constants)
            )
            text = "tensors of {} measured, {} predicted, {} after calibration".format(
                *map(format_memory, (measured, before, after))
            )
            if abs(after / measured - 1) > _TOLERANCE:
                text += ", as no one factor on activations and buffers explains the difference"
            yield f"run {number}: {text}"


def _predict_peak(run: MeasuredRun, constants: Mapping[str, Ratio]) -> Bytes:
    """Predict reserved or total memory, whichever the run measured [B]."""
    breakdown = _predict(run, constants)
    return breakdown.reserved if run.record.reserved_bytes else breakdown.total


def _predict(run: MeasuredRun, constants: Mapping[str, Any]) -> MemoryBreakdown:
    profile = replace(run.plan.profile, **constants)
    return find_step_peak(partition_plan(run.plan.with_profile(profile))).breakdown
