"""Add the standard error of the step time to sweep points whose workers are not in lockstep."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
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
    plans = {
        index: point.plan
        for index, point in enumerate(points)
        if point.plan and point.plan.is_run and point.measures
    }
    updated = list(points)
    for index, error in _iter_errors(plans, executor, engine, is_fresh=is_fresh) if plans else ():
        metrics = points[index].measures
        assert metrics
        updated[index] = replace(points[index], measures=replace(metrics, standard_error_s=error))
    return updated


def _iter_errors(
    plans: dict[int, Plan], executor: SweepExecutor, engine: Engine, *, is_fresh: bool
) -> Iterator[tuple[int, Seconds]]:
    hashes = {index: plan.content_hash for index, plan in plans.items()}
    cache = SweepCache(f"standard errors {engine} {hashes[min(hashes)]}", is_fresh=is_fresh)
    pending = [index for index in plans if cache.get(hashes[index]) is None]
    yield from ((index, cache.get(hashes[index])) for index in plans.keys() - pending)
    tasks = [(plans[index], engine) for index in pending]
    with Progress("standard errors", len(tasks)) as progress:
        for num_done, (position, error) in enumerate(executor.map_unordered(_estimate, tasks), 1):
            cache.put(hashes[pending[position]], error)
            progress.update(num_done)
            yield pending[position], error


def _estimate(task: tuple[Plan, Engine]) -> Seconds:
    from rehearsal.simulator.prediction.runs.standard_error import estimate_standard_error  # noqa: PLC0415 - NumPy

    plan, engine = task
    return estimate_standard_error(resolve_plan(plan), engine)
