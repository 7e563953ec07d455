"""Fit the allocator's memory overhead to measured peaks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from rehearsal.calibration.from_run.posterior import MeasuredRun
from rehearsal.simulator.prediction.memory.peak import find_step_peak
from rehearsal.simulator.prediction.step.job import partition_plan, resolve_plan_profile
from rehearsal.topologies.units import Bytes, Ratio, format_quantity

_MAX_ALLOCATOR_OVERHEAD: Ratio = 0.25  # more cannot be fragmentation
_TOLERANCE: Ratio = 0.05


class MemoryFit(NamedTuple):
    """The profile's `allocator_share`, and a line of the report for each peak."""

    allocator_share: Ratio
    report_lines: tuple[str, ...]


def fit_memory(runs: Sequence[MeasuredRun]) -> MemoryFit | None:
    """Fit the overhead to the runs' peaks. Return None if no run has a peak."""
    peaks = [
        (run_number, measured, _predict_peak(run, 0.0), _predict_peak(run, _MAX_ALLOCATOR_OVERHEAD))
        for run_number, run in enumerate(runs, start=1)
        if (measured := run.record.reserved_bytes or run.record.used_bytes)
    ]
    if not peaks:
        return None
    # Interpolate between the peaks predicted without and with the maximum overhead.
    mean_position = fmean((peak - low) / (high - low) for _, peak, low, high in peaks)
    position = min(max(mean_position, 0.0), 1.0)
    lines = []
    for run_number, peak, low, high in peaks:
        fitted = low + position * (high - low)
        line = (
            f"run {run_number}: {format_quantity(peak, 'B')} measured,"
            f" {format_quantity(fitted, 'B')} after calibration"
        )
        if abs(fitted / peak - 1) > _TOLERANCE:
            line += (
                "; the allocator cannot explain the rest, so check the plan's"
                " recomputation, ZeRO stage and precision"
            )
        lines.append(line)
    return MemoryFit(round(position * _MAX_ALLOCATOR_OVERHEAD, 4), tuple(lines))


def _predict_peak(run: MeasuredRun, allocator_share: Ratio) -> Bytes:
    """Predict reserved or total memory, whichever the run measured [B]."""
    profile = resolve_plan_profile(run.plan, run.plan.build_cluster())
    breakdown = find_step_peak(
        partition_plan(run.plan, replace(profile, allocator_share=allocator_share))
    ).breakdown
    return breakdown.reserved if run.record.reserved_bytes else breakdown.total
