"""Plans that learn a small problem: one call."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import product
from math import inf
from typing import Any

from rehearsal.simulator.analyses.learning.batches import Batches
from rehearsal.simulator.analyses.learning.comparison import Learning, Learnt
from rehearsal.simulator.analyses.learning.curve import Curve
from rehearsal.simulator.analyses.learning.problems.problem import Problem
from rehearsal.simulator.analyses.learning.problems.table import PROBLEMS
from rehearsal.simulator.analyses.learning.replay import race
from rehearsal.simulator.analyses.learning.schemes.table import ALGORITHMS, uncovered
from rehearsal.simulator.analyses.learning.task import Hyperparameters, Task
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.effort import check_effort
from rehearsal.simulator.prediction.runs.history import History
from rehearsal.simulator.prediction.runs.schemes.table import SCHEMES
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.simulate import setting_of

_TRIED = (1.0, 0.3, 0.1, 0.03)  # of a problem's rate
MAX_GRADIENTS = 1_048_576  # of a run, which is some minutes
_USUAL = Hyperparameters()


def learn(  # noqa: PLR0913 - plans, and what they learn
    plans: Plan | str | os.PathLike[str] | Iterable[Plan | str | os.PathLike[str]],
    *,
    over: Mapping[str, Sequence[Any]] | None = None,
    problem: str | Problem = "digits",
    target: float | None = None,
    rates: Sequence[float] = (),
    others: Hyperparameters = _USUAL,
    batches: int = 300,
    batch: int | None = None,
    seed: int = 0,
) -> Learning:
    """Train a small task under each plan, and return loss against simulated time.

    Step and communication times come from the plan's model and cluster. Gradients are
    real: each worker computes them on the small task, with the possibly stale
    parameters that it holds at that simulated time.

    Args:
        plans: the plans to compare, or paths to plan files.
        over: maps dotted keys to values; the comparison is repeated for each.
        problem: `digits`, `quadratic`, `logistic`, `completion` or a custom `Problem`
            (see `calibration.modules.problem`).
        target: target loss. Default: the problem's target.
        rates: learning rates to try; each plan is reported at its best one. Default: a
            range around the problem's default.
        others: scheme-specific hyperparameters, such as DiLoCo's outer momentum.
        batches: number of global batches to train on.
        batch: samples per global batch. Default: the plan's global batch size, at most
            the size of the dataset.
        seed: random seed.

    Raises:
        PlanError: a plan uses an unsupported optimizer or gradient compression.
        ValueError: the problem name is unknown.
    """
    if isinstance(problem, str) and problem not in PROBLEMS:
        raise ValueError(f"unknown problem '{problem}'; available: {', '.join(PROBLEMS)}")
    if isinstance(plans, Plan | str | os.PathLike):
        plans = [plans]
    loaded = [each if isinstance(each, Plan) else Plan.load(each) for each in plans]
    keys = builtin(over) or {}
    target, rates, batches, batch, seed = builtin((target, rates, batches, batch, seed))
    settings = [dict(zip(keys, each, strict=True)) for each in product(*keys.values())]
    faults = [fault for plan in loaded for fault in uncovered(plan)]
    if faults:
        raise PlanError(faults)
    chosen = PROBLEMS[problem](seed) if isinstance(problem, str) else problem
    tried = rates or [chosen.rate * part for part in _TRIED]
    goal = chosen.target if target is None else target
    return Learning(
        problem=chosen.name,
        target=goal,
        plans=tuple(
            _learnt(plan, each, chosen, tried, others, goal, batches, batch, seed)
            for each in settings
            for plan in loaded
        ),
    )


def _learnt(  # noqa: PLR0913, PLR0917 - those of `learn`
    plan: Plan,
    settings: Mapping[str, Any],
    problem: Problem,
    tried: Sequence[float],
    others: Hyperparameters,
    target: float,
    batches: int,
    batch: int | None,
    seed: int,
) -> Learnt:
    """What a plan learns at the best of some rates."""
    plan = plan.replace(settings)
    setting = recorded(plan, batches, seed)
    workers = setting.workers.count
    size = batch or min(plan.batch.global_, problem.samples)
    parts = Batches(problem.samples, size, setting.steps_per_batch, seed)
    tasks = [Task(setting, problem, parts, rate, others) for rate in tried]
    algorithm = ALGORITHMS[setting.keys.scheme]
    assert setting.history is not None
    curves = race(setting.history, [(algorithm(task), task) for task in tasks], target)
    best = min(range(len(tried)), key=lambda number: _merit(curves[number], target))
    return Learnt(
        plan=plan,
        settings=settings,
        workers=workers,
        rate=tried[best],
        curve=curves[best],
        others=tuple(zip(tried, curves, strict=True)),
    )


def recorded(plan: Plan, batches: int, seed: int) -> Setting:
    """A plan's run with its history.

    Args:
        plan: of the run.
        batches: global batches that its workers do [1].
        seed: of unlike times.

    Raises:
        PlanError: that would be too many gradients.
    """
    check_effort(plan)
    plan = with_micro_batches(plan)
    setting = setting_of(plan, engine="event", seed=seed, profile=None)
    steps = batches * setting.steps_per_batch
    if steps > MAX_GRADIENTS:
        problem = (
            f"{batches:,} batches need {steps:,} gradient computations, which exceeds the limit"
        )
        remedy = f"use at most {MAX_GRADIENTS // setting.steps_per_batch:,} batches"
        raise PlanError([Fault("batches", problem, remedy)])
    history = History(setting.workers.count, steps)
    setting = replace(setting, history=history)
    SCHEMES[setting.keys.scheme](setting).simulate()
    if (done := history.totals[-1]) > steps + MAX_GRADIENTS:
        problem = (
            f"completing a period between exchanges needs {done:,} gradient"
            f" computations, but the limit is {MAX_GRADIENTS:,}"
        )
        remedy = "use a shorter period or fewer workers"
        raise PlanError([Fault("synchronization", problem, remedy)])
    return setting


def _merit(curve: Curve, target: float) -> tuple[float, float]:
    """What a rate is chosen by: time to the target, then the loss in the end.

    A run whose loss has risen again by its end has not reached anything.
    """
    if curve.diverged_at is not None:
        return inf, inf
    reached = curve.reaches(target) if curve.holds(target) else None
    return inf if reached is None else reached.time, curve.final_loss
