"""Monte Carlo trials: predictions of one plan with different seeds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.trial_statistics import get_trial_metrics
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.process.progress import Progress

_Trial = tuple[ResolvedPlan, int, Mapping[str, Any]]


def run_trials(
    plan: Plan | ResolvedPlan, seeds: Sequence[int], options: Mapping[str, Any]
) -> list[tuple[float, ...]]:
    """Predict a plan once per seed; return each step time and throughput, in order.

    `options` are further keyword arguments of `simulate`.
    """
    resolved = resolve_plan(plan)
    tasks: list[_Trial] = [(resolved, seed, options) for seed in seeds]
    metrics_by_index = {}
    with SweepExecutor() as executor, Progress("trials", len(tasks)) as progress:
        for index, result in executor.map_unordered(_run_trial, tasks):
            metrics_by_index[index] = result
            progress.update(len(metrics_by_index))
    return [metrics_by_index[index] for index in range(len(seeds))]


def _run_trial(task: _Trial) -> tuple[float, ...]:
    plan, seed, options = task
    return get_trial_metrics(predict(plan, seed=seed, **options))
