"""`learn`: train a small model with real gradients under each plan's simulated timing."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any

from rehearsal.simulator.analyses.learning.batch_sampler import BatchSampler
from rehearsal.simulator.analyses.learning.learning_result import Learning, TrainingResult
from rehearsal.simulator.analyses.learning.loss_curve import LossCurve
from rehearsal.simulator.analyses.learning.problems.problem_protocol import Problem
from rehearsal.simulator.analyses.learning.problems.registry import PROBLEMS
from rehearsal.simulator.analyses.learning.replay import replay_variants
from rehearsal.simulator.analyses.learning.schemes.registry import (
    ALGORITHMS,
    iter_unsupported_settings,
)
from rehearsal.simulator.analyses.learning.training_task import (
    Hyperparameters,
    TrainingTask,
)
from rehearsal.simulator.analyses.scaling.sweep import MIN_ANALYSIS_TIME, expand_sweep
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, list_sources, to_plan
from rehearsal.simulator.planning.sections.scheme_function_keys import bind_functions
from rehearsal.simulator.planning.sections.short_keys import ARGUMENTS_KEY
from rehearsal.simulator.planning.sections.synchronization_schemes import OUTER_MOMENTUM
from rehearsal.simulator.planning.text.bare_key_names import (
    list_changed_schemes,
    list_swept_schemes,
    resolve_key,
    resolve_swept_keys,
)
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.overrides import Overrides, parse_override
from rehearsal.simulator.planning.text.swept_values import parse_swept_values
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.gossip_graphs import spectral_gap
from rehearsal.simulator.prediction.workers.parameter_history import ParameterHistory
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES
from rehearsal.simulator.prediction.workers.workers_prediction import (
    build_simulation_context,
    with_merged_domains,
)
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction

_LR_MULTIPLIERS = (1.0, 0.3, 0.1, 0.03)  # applied to the problem's default rate
_FURTHER_MULTIPLIERS = (3.0, 10.0, 30.0)  # tried in turn while the largest rate is the best
MAX_GRADIENTS = 1_048_576  # per run; takes a few minutes
_DEFAULT_HYPERPARAMETERS = Hyperparameters()

_Trials = tuple[tuple[float, LossCurve], ...]


def learn(  # noqa: PLR0913 - public API
    plans: PlanSource | Iterable[PlanSource],
    *,
    overrides: Overrides | None = None,
    schemes: Sequence[str | Callable[..., Any]] = (),
    over: Mapping[str, Sequence[Any]] | None = None,
    problem: str | Problem = "digits",
    target: float | None = None,
    rates: Sequence[float] = (),
    by_staleness: bool = False,
    outer_momentum: float = OUTER_MOMENTUM,
    others: Hyperparameters = _DEFAULT_HYPERPARAMETERS,
    batches: int = 300,
    batch: int | None = None,
    seed: int = 0,
) -> Learning:
    """Train a small task under each plan, and return loss against simulated time.

    Step and communication times come from the plan's model and cluster. Gradients are
    real: each worker computes them on the small task, with the possibly stale
    parameters that it holds at that simulated time.

    Args:
        plans: one plan or several to compare.
        overrides: as for `simulate`; they apply to every plan.
        schemes: synchronization schemes with their keys, such as `"local-sgd period=16"`,
            or functions. Each plan is trained with each of them in place of its own.
        over: maps keys to values; the comparison is repeated for each.
        problem: `digits`, `quadratic`, `logistic`, `completion` or a custom `Problem`
            (see `calibration.backend.models.problem`).
        target: target loss. Default: the problem's target.
        rates: learning rates to try; each plan is reported at its best one. Default: the
            problem's rate and three smaller ones, and up to three larger ones while those help.
        by_staleness: divide the learning rate by each gradient's staleness.
        outer_momentum: momentum of DiLoCo's outer optimizer.
        others: further hyperparameters of the schemes.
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
    loaded_plans = [
        variant
        for source in list_sources(plans)
        for variant in vary_scheme(to_plan(source, overrides), schemes)
    ]
    target, rates, batches, batch, seed = to_builtin_types((target, rates, batches, batch, seed))
    size: dict[str, Any] = {"num_plans": len(loaded_plans), "point_time": MIN_ANALYSIS_TIME}
    over = parse_swept_values(over)
    all_schemes = list_swept_schemes(over) or [plan.synchronization.scheme for plan in loaded_plans]
    settings = expand_sweep(resolve_swept_keys(over, all_schemes), **size) if over else [{}]
    if by_staleness:
        others = replace(others, is_divided=True)
    if outer_momentum != OUTER_MOMENTUM:
        others = replace(others, outer_momentum=outer_momentum)
    issues = [issue for plan in loaded_plans for issue in iter_unsupported_settings(plan)]
    if issues:
        raise PlanError(issues)
    problem_instance = PROBLEMS[problem](seed) if isinstance(problem, str) else problem
    learning_rates = rates or [problem_instance.rate * multiplier for multiplier in _LR_MULTIPLIERS]
    target_loss = problem_instance.target if target is None else target

    def train(plan: Plan, changes: Mapping[str, Any]) -> TrainingResult:
        plan = plan.replace(_without_rival_arguments(plan, changes, all_schemes))
        # Timing does not depend on the learning rate, so one recording serves all rates.
        context = record_history(plan, batches, seed)
        batch_size = batch or min(plan.batch.global_, problem_instance.samples)
        sampler = BatchSampler(problem_instance.samples, batch_size, context.steps_per_batch, seed)
        task = TrainingTask(context, problem_instance, sampler, learning_rates[0], others)
        trials = _try_rates(task, learning_rates, target_loss)
        for multiplier in () if rates else _FURTHER_MULTIPLIERS:
            # A scheme whose best rate lies beyond those tried would be ranked too low.
            if not _is_largest_best(trials, target_loss):
                break
            larger = _try_rates(task, [problem_instance.rate * multiplier], target_loss)
            trials = (*larger, *trials)
        lr, curve = _select_best(trials, target_loss)
        neighbors = SCHEMES[context.sync.implementation](context).neighbors
        return TrainingResult(
            plan=plan,
            settings=changes,
            workers=context.workers.num_workers,
            lr=lr,
            curve=curve,
            lr_trials=trials,
            spectral_gap=spectral_gap(neighbors) if neighbors else None,
        )

    results = tuple(train(plan, changes) for changes in settings for plan in loaded_plans)
    return Learning(problem=problem_instance.name, target=target_loss, plans=results)


def _try_rates(task: TrainingTask, rates: Sequence[float], target: float) -> _Trials:
    """Train a task at each of some learning rates."""
    context = task.context
    assert context.history is not None
    tasks = [replace(task, lr=lr) for lr in rates]
    variants = [(ALGORITHMS[context.sync.implementation](each), each) for each in tasks]
    return tuple(zip(rates, replay_variants(context.history, variants, target), strict=True))


def _select_best(trials: _Trials, target: float) -> tuple[float, LossCurve]:
    return min(trials, key=lambda trial: _curve_sort_key(trial[1], target))


def _is_largest_best(trials: _Trials, target: float) -> bool:
    lr, curve = _select_best(trials, target)
    return curve.diverged_at is None and lr == max(rate for rate, _ in trials)


def _without_rival_arguments(
    plan: Plan, changes: Mapping[str, Any], schemes: Sequence[object]
) -> dict[str, Any]:
    """Return a plan's changes without the arguments that only the other compared schemes have."""
    (own_scheme,) = list_changed_schemes(changes, [plan.synchronization.scheme])
    names = {name for scheme in schemes for name in getattr(scheme, "parameters", ())}
    names.difference_update(getattr(own_scheme, "parameters", ()))
    rival_keys = {f"{ARGUMENTS_KEY}.{name}" for name in names}
    return {key: value for key, value in changes.items() if key not in rival_keys}


def vary_scheme(
    plan: Plan, schemes: Sequence[str | Callable[..., Any]], option: str = "scheme"
) -> list[Plan]:
    """Return one variant of `plan` per scheme, or `[plan]`; errors call a scheme `option`."""
    variants = []
    given = [schemes] if isinstance(schemes, str) or callable(schemes) else schemes
    bound = bind_functions("synchronization.scheme", given)
    # A text may name the plan's function, or one that is in the list.
    known = (plan.synchronization.scheme, *bound)
    functions = {str(each): each for each in known if isinstance(each, SchemeFunction)}
    for text in bound:
        origin = f"{option} {getattr(text, '__name__', text)}"
        is_function = isinstance(text, SchemeFunction) or callable(text)
        try:
            name, *assignments = [text] if is_function else shlex.split(text)
        except ValueError:
            hint = f"use e.g. {option} 'local-sgd period=16'"
            issue = PlanIssue("", "does not name a scheme", hint, override=f"{option} {text!r}")
            raise PlanError([issue], "the request") from None
        changes = [parse_override(assignment, option) for assignment in assignments]
        (scheme,) = bind_functions("synchronization.scheme", [functions.get(str(name), name)])
        try:
            keys = {}
            for change in changes:
                key = resolve_key(change.raw_key, [scheme], f"synchronization.{change.raw_key}")
                keys[str(key)] = change.value
            tables = {"title": str(text), "synchronization": {"scheme": scheme}}
            variants.append(plan.replace(tables | keys))
        except PlanError as error:
            issues = [replace(issue, override=origin) for issue in error.faults]
            raise PlanError(issues, "the request") from None
    return variants or [plan]


def record_history(plan: Plan, num_batches: int, seed: int) -> SimulationContext:
    """Simulate `num_batches` global batches, recording each parameter read and update.

    Raises:
        PlanError: the run needs too many gradient computations.
    """
    check_simulation_cost(plan)
    resolved = with_merged_domains(resolve_plan(plan))
    context = build_simulation_context(resolved, engine="event", seed=seed)
    num_gradients = num_batches * context.steps_per_batch
    if num_gradients > MAX_GRADIENTS:
        problem = (
            f"{num_batches:,} batches need {num_gradients:,} gradient computations, which exceeds"
            " the limit"
        )
        hint = f"use at most {MAX_GRADIENTS // context.steps_per_batch:,} batches"
        raise PlanError([PlanIssue("batches", problem, hint)])
    history = ParameterHistory(context.workers.num_workers, num_gradients)
    context = replace(context, history=history)
    SCHEMES[context.sync.implementation](context).simulate()
    # Workers always finish their period, so a long period can overshoot the request.
    if (num_recorded := history.cumulative_steps[-1]) > num_gradients + MAX_GRADIENTS:
        problem = (
            f"completing a period between exchanges needs {num_recorded:,} gradient"
            f" computations, but the limit is {MAX_GRADIENTS:,}"
        )
        hint = "use a shorter period or fewer workers"
        raise PlanError([PlanIssue("synchronization", problem, hint)])
    return context


def _curve_sort_key(curve: LossCurve, target: float) -> tuple[float, float]:
    """Rank curves by time to the target, then by final loss.

    A run whose loss has risen above the target again does not count as reaching it.
    """
    if curve.diverged_at is not None:
        return inf, inf
    target_point = curve.reaches(target) if curve.has_converged(target) else None
    return inf if target_point is None else target_point.time, curve.final_loss
