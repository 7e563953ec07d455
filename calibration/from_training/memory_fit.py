"""Fit the size of transient tensors and the allocator's share to measured peak memory."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.planning.sample_lengths import has_varying_shapes
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.stored_measurements import MeasuredPeak
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.units import Bytes, Ratio, format_memory

# A value beyond these bounds means that the plan does not describe the measured job.
_BOUNDS = {"transient_scale": (0.5, 2.0), "allocator_share": (0.0, 2.0)}
_TOLERANCE: Ratio = 0.03
_DECIMAL_PLACES = 4


class MemoryFit(NamedTuple):
    """The profile constants that reproduce the measured peaks.

    Fields:
        constants: `transient_scale` and `allocator_share`, each if a run determines it.
        peaks: Each run's fitted peak with the allocator's cache; None for a run without one.
        lines: A description of each measured peak of tensors, and of each peak that is not fitted.
    """

    constants: Mapping[str, Ratio]
    peaks: list[Bytes | None]
    lines: tuple[str, ...]


def fit_memory(measured_peaks: Sequence[MeasuredPeak]) -> MemoryFit:
    """Return the means of the constants that the runs' peaks imply.

    All memory beyond the predicted tensors counts as the allocator's, so that it grows with them.
    """
    constants: dict[str, Ratio] = {}
    lines = []
    for name, (low, high) in _BOUNDS.items():
        values = []
        for number, measured in enumerate(measured_peaks, start=1):
            value = _solve(measured, name, constants)
            if value is None:
                continue
            if has_varying_shapes(measured.plan.batch) and value < _get_usual_value(measured, name):
                reason = "its samples vary in length, so it may have missed the worst case"
            elif not low < value < high:
                reason = f"it would be {value:.3g}, and only {low:g} to {high:g} is plausible"
            else:
                values.append(value)
                continue
            lines.append(f"run {number}: its peak does not set {name}: {reason}")
        if values:
            constants[name] = round(fmean(values), _DECIMAL_PLACES)
    peaks = [
        _predict_peak(measured, constants) if _get_peak(measured) else None
        for measured in measured_peaks
    ]
    return MemoryFit(constants, peaks, (*_describe_tensors(measured_peaks, constants), *lines))


def _get_peak(measured: MeasuredPeak) -> Bytes | None:
    return measured.reserved_bytes or measured.used_bytes


def _get_usual_value(measured: MeasuredPeak, name: str) -> Ratio:
    """Return a constant of the device's own profile. The run's may have been fitted before."""
    return float(getattr(load_profile(measured.plan.built_cluster.device.profile), name))


def _solve(measured: MeasuredPeak, name: str, constants: Mapping[str, Ratio]) -> Ratio | None:
    """Return the value of a constant that gives the run's peak, or None if it measured none."""
    is_scale = name == "transient_scale"
    peak = measured.allocated_bytes if is_scale else _get_peak(measured)
    if not peak:
        return None
    at_zero, at_one = (
        _predict(measured, trial).allocated if is_scale else _predict_peak(measured, trial)
        for trial in ({**constants, name: 0.0}, {**constants, name: 1.0})
    )
    return (peak - at_zero) / (at_one - at_zero) if at_one > at_zero else None


def _describe_tensors(
    peaks: Sequence[MeasuredPeak], constants: Mapping[str, Ratio]
) -> Iterator[str]:
    for number, each in enumerate(peaks, start=1):
        if measured := each.allocated_bytes:
            before = _predict(each, {"transient_scale": 1}).allocated
            after = _predict(each, constants).allocated
            text = "tensors of {} measured, {} predicted, {} after calibration".format(
                *map(format_memory, (measured, before, after))
            )
            if abs(after / measured - 1) > _TOLERANCE and "transient_scale" in constants:
                text += ", as no one factor on activations and buffers explains the difference"
            yield f"run {number}: {text}"


def _predict_peak(measured: MeasuredPeak, constants: Mapping[str, Ratio]) -> Bytes:
    """Predict reserved or total memory, whichever the run measured [B]."""
    breakdown = _predict(measured, constants)
    return breakdown.reserved if measured.reserved_bytes else breakdown.total


def _predict(measured: MeasuredPeak, constants: Mapping[str, Any]) -> MemoryBreakdown:
    profile = replace(measured.plan.profile, **constants)
    return find_step_peak(partition_plan(measured.plan.with_profile(profile))).breakdown
