"""The factor that a profile has measured for another job, and that may recur in this one."""

from __future__ import annotations

from math import log
from statistics import geometric_mean

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    job_distance,
    list_measurements,
)
from rehearsal.simulator.prediction.job_factors import LARGE_FACTOR
from rehearsal.simulator.prediction.job_identity import is_job_of
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.units import Ratio


def find_unexplained_ratio(plan: ResolvedPlan) -> Ratio | None:
    """Return the factor of the most similar runs, if it is large and they are of another job."""
    if any(run.is_whole_step and is_job_of(plan, run) for run in list_measurements(plan)):
        return None
    factor = geometric_mean([run.factor for run in list_nearest_runs(plan)] or [1.0])
    return factor if is_large_factor(factor) else None


def list_nearest_runs(plan: ResolvedPlan) -> list[StoredMeasurement]:
    """Return the runs with a whole step's time that resemble a plan most; several if they tie."""
    runs = [run for run in list_measurements(plan) if run.is_whole_step]
    distances = [job_distance(plan, run) for run in runs]
    least = min(distances, default=0.0)
    return [run for run, distance in zip(runs, distances, strict=True) if distance == least]


def is_large_factor(factor: Ratio) -> bool:
    """Return whether a factor on a step time is so far from 1 that reports must state it."""
    return abs(log(factor)) > log(LARGE_FACTOR)
