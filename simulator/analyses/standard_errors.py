"""Add the standard error of the step time to sweep points whose workers are not in lockstep."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.cache import SweepCache
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.units import Seconds


def add_standard_errors(
    points: Sequence[SweepPoint],
    executor: SweepExecutor,
    *,
    engine: Engine = "event",
    is_fresh: bool = False,
) -> list[SweepPoint]:
    """Return the points, with `standard_error_s` in those that are simulated runs."""
    runs = {
        index: (point.plan, point.measures.step_time_s)
        for index, point in enumerate(points)
        if point.plan and point.plan.is_run and point.measures
    }
    if not runs:
        return list(points)
    hashes = {index: plan.content_hash for index, (plan, _) in runs.items()}
    cache = SweepCache(f"standard errors {engine} {hashes[min(hashes)]}", is_fresh=is_fresh)
    errors = {index: cache.get(plan_hash) for index, plan_hash in hashes.items()}
    pending = [index for index, error in errors.items() if error is None]
    tasks = [(*runs[index], engine) for index in pending]
    with Progress("standard errors", len(tasks)) as progress:
        for num_done, (position, error) in enumerate(executor.map_unordered(_estimate, tasks), 1):
            errors[pending[position]] = error
            cache.put(hashes[pending[position]], error)
            progress.update(num_done)
    return [
        replace(point, measures=replace(point.measures, standard_error_s=errors[index]))
        if point.measures and index in errors
        else point
        for index, point in enumerate(points)
    ]


def _estimate(task: tuple[Plan, Seconds, Engine]) -> Seconds:
    from rehearsal.simulator.prediction.runs.standard_error import estimate_standard_error  # noqa: PLC0415 - NumPy

    plan, step_time, engine = task
    return estimate_standard_error(resolve_plan(plan), step_time, engine)
