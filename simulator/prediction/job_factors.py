"""Find the factor that only the job of a calibration run gets.

A fit changes the site's parameters only as far as the runs show them. What remains of a run, such
as a stalled data loader, recurs in its own job.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import exp, log, log2
from statistics import fmean
from typing import Any

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import COUNT_KEYS
from rehearsal.simulator.prediction.job_identity import SCALES, is_job_of, job_sizes
from rehearsal.simulator.prediction.stored_plans import (
    JobValues,
    describe_measured_plan,
    describe_plan,
    select_reading,
)
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.units import Ratio

LARGE_FACTOR: Ratio = 1.15
"""A larger factor has a cause of its own, and is not just noise and the model's error."""

_SCALE_KEYS = frozenset({*COUNT_KEYS, "batch.global", "parallelism.data"})


def weigh_own_runs(plan: ResolvedPlan) -> list[tuple[StoredMeasurement, float]]:
    """Return the runs of a plan's job that time its whole step, the nearest first, with weights.

    A run of this very plan has all the weight. A size beyond those of the runs counts as the
    nearest of them, since what is left of the largest run mostly recurs on more nodes.
    """
    calibration = plan.profile.calibration
    if calibration is None:
        return []
    runs = calibration.rl_runs if plan.source.rollout else calibration.runs
    runs = [select_reading(plan.source, run) for run in runs if not run.skip_reason]
    runs = [run for run in runs if run.is_whole_step and is_job_of(plan, run)]
    if len(runs) < 2:
        return [(run, 1.0) for run in runs]
    values = describe_plan(plan.source)
    counts = [len(_list_other_keys(values, describe_measured_plan(run))) for run in runs]
    sizes = _clip_to_runs(job_sizes(plan), runs)
    squares = []
    for run, count in zip(runs, counts, strict=True):
        doublings = (log2(size / run.sizes[name]) for name, size in sizes.items())
        squares.append(sum(each**2 for each in doublings) + count - min(counts))
    if min(squares) == 0:
        return [(run, 1.0) for run, square in zip(runs, squares, strict=True) if square == 0]
    weighted = [(run, 1 / square) for run, square in zip(runs, squares, strict=True)]
    return sorted(weighted, key=lambda pair: -pair[1])


def find_job_factor(plan: ResolvedPlan) -> Ratio:
    """Return the measured ÷ fitted step time of a plan's job; 1 if no run has measured it."""
    weighted = weigh_own_runs(plan)
    if not weighted:
        return 1.0
    logs = [log(run.factor) for run, _ in weighted]
    return exp(fmean(logs, [weight for _, weight in weighted]))


def list_measured_hardware(plan: ResolvedPlan) -> dict[str, Any]:
    """Return the overrides that give a measured job the `[cluster]` of its nearest run.

    Its size stays.
    """
    run, _ = weigh_own_runs(plan)[0]
    own = describe_plan(plan.source)
    measured = describe_measured_plan(run)
    return {
        key: measured.stated.get(key)
        for key in _list_other_keys(own, measured)
        if key.startswith("cluster.")
    }


def _clip_to_runs(
    sizes: Mapping[str, float], runs: Sequence[StoredMeasurement]
) -> dict[str, float]:
    clipped = {}
    for name in sizes.keys() & SCALES:
        measured = [run.sizes[name] for run in runs]
        clipped[name] = min(max(sizes[name], min(measured)), max(measured))
    return clipped


def _list_other_keys(first: JobValues, second: JobValues) -> list[str]:
    """Return the keys that either plan states, and in which they differ apart from their size."""
    keys = {*first.stated, *second.stated} - _SCALE_KEYS
    return sorted(key for key in keys if first.used.get(key) != second.used.get(key))
