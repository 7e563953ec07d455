"""Predictions of one plan with other seeds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.spread import figures
from rehearsal.simulator.prediction.sweeping.cores import Cores
from rehearsal.simulator.process.progress import Progress

_Task = tuple[Plan, int, Mapping[str, Any]]


def replicas(
    plan: Plan, seeds: Sequence[int], options: Mapping[str, Any]
) -> list[tuple[float, ...]]:
    """What differs between predictions with some seeds, in their order.

    Args:
        plan: to predict.
        seeds: of all noise.
        options: further ones of `simulate`.
    """
    tasks: list[_Task] = [(plan, seed, options) for seed in seeds]
    found = {}
    with Cores() as cores, Progress("trials", len(tasks)) as progress:
        for index, result in cores.each(_predicted, tasks):
            found[index] = result
            progress.show(len(found))
    return [found[index] for index in range(len(seeds))]


def _predicted(task: _Task) -> tuple[float, ...]:
    plan, seed, options = task
    return figures(predict(plan, seed=seed, **options))
