"""Recognize a job that has run on its GPUs with a measured peak, and so is known to fit."""

from __future__ import annotations

from math import isclose

from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.memory.oom_risk import FitVerdict, fit_verdict, peak_interval
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import has_varying_shapes
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    get_calibration_record,
    job_distance,
)
from rehearsal.simulator.prediction.peak_memory import find_worst_device
from rehearsal.units import Bytes, Ratio

_SAME_PEAK: Ratio = 0.001


def has_measured_fit(plan: ResolvedPlan) -> bool:
    """Return whether the profile has the measured peak of this very job.

    A job whose samples vary in length may not have met its worst batch yet, and the peak of a
    one-rank job is extrapolated.
    """
    calibration = get_calibration_record(plan.profile, plan.built_cluster.device)
    if (
        calibration is None
        or plan.simulates_workers
        or plan.source.rollout
        or has_varying_shapes(plan.batch)
    ):
        return False
    for measurement in calibration.runs:
        if (
            not measurement.fitted_bytes
            or measurement.is_one_rank
            or job_distance(plan, measurement)
        ):
            continue
        # Any other setting that costs memory shows in the predicted peak.
        (memory, *_), device = find_worst_device(plan)
        peak = memory.reserved if measurement.reserved_bytes else memory.total
        if (
            isclose(peak, measurement.fitted_bytes, rel_tol=_SAME_PEAK)
            and memory.total <= device.memory
        ):
            return True
    return False


def judge_peak(plan: ResolvedPlan, memory: MemoryBreakdown, capacity: Bytes) -> FitVerdict:
    """Return `fit_verdict`, but "yes" for a job that has run."""
    verdict = fit_verdict(memory, capacity)
    if verdict == "close" and has_measured_fit(plan):
        return "yes"
    return verdict


def bound_peak(plan: ResolvedPlan, memory: MemoryBreakdown, capacity: Bytes) -> tuple[Bytes, Bytes]:
    """Return `peak_interval`, which ends at the capacity for a job that has run [B]."""
    low, high = peak_interval(memory)
    if high > capacity and has_measured_fit(plan):
        return low, capacity
    return low, high
