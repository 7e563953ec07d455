"""Repeat a prediction with further seeds, and summarize step time, duration and cost."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.post_training.objectives import is_reinforcement_learning
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.results.trial_statistics import (
    get_trial_metrics,
    percentiles,
    summarize_trials,
)
from rehearsal.simulator.prediction.sweeping.monte_carlo_trials import run_trials
from rehearsal.simulator.prediction.training_run.run_cost import sample_run_duration
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.units import Seconds

_RANDOM_TRIAL_TIME: Seconds = 1e-3  # minimum CPU time
_DETERMINISTIC_TRIAL_TIME: Seconds = 1e-6


def check_num_trials(plan: Plan, num_trials: int, name: str) -> None:
    """Reject a number of trials that is invalid or too slow; errors call it `name`."""
    if type(num_trials) is not int or num_trials < 1:
        issue = PlanIssue(name, f"must be a positive integer, got {num_trials!r}")
        raise PlanError([issue], "the request")
    trial_time = _RANDOM_TRIAL_TIME if _is_random(plan) else _DETERMINISTIC_TRIAL_TIME
    cause = f"there are {num_trials:,} trials"
    check_limits([SimulationCost(num_trials * trial_time, name, cause, "use 1,000")])


def summarize_monte_carlo(
    first: Prediction, num_trials: int, seed: int, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Return percentiles over `first` and the trials with the following seeds.

    `options` are further keyword arguments of `predict`.
    """
    plan = get_resolved_plan(first)
    metrics = [get_trial_metrics(first)]
    if _is_random(plan.source):
        metrics += run_trials(plan, range(seed + 1, seed + num_trials), options)
    else:
        metrics *= num_trials
    statistics = summarize_trials(metrics)
    if cost := first.cost:
        run_times = [
            sample_run_duration(plan, step_time, seed + index)
            for index, (step_time, *_) in enumerate(metrics)
        ]
        statistics["run_time_s"] = percentiles(run_times)
        if cost.money is not None:
            cost_per_second = cost.money / cost.time_s
            statistics["run_money"] = percentiles([cost_per_second * time for time in run_times])
    return statistics


def _is_random(plan: Plan) -> bool:
    return (
        plan.simulates_workers or plan.cluster.has_graph or is_reinforcement_learning(plan.training)
    )
