"""Predict the alternative of each assumption, and rank the assumptions by their effect."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from math import log
from operator import attrgetter
from typing import Any
from weakref import WeakKeyDictionary

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.alternatives import iter_alternatives
from rehearsal.simulator.prediction.assumptions.listing import (
    list_assumptions,
)
from rehearsal.simulator.prediction.assumptions.ranges import (
    RANGED_KEYS,
    find_fit_limit,
    find_upper_end,
)
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.proposals import (
    list_fixed_choices,
    predict_proposal,
    resolve_proposal,
)
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_resolved_plan,
    is_out_of_memory,
)
from rehearsal.simulator.prediction.training_run.run_cost import estimate_run_cost
from rehearsal.simulator.prediction.verdict import find_verdict
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.units import Ratio

_MEMORY_WEIGHT: Ratio = 0.25  # memory matters less than time, as long as the verdict stays

_PREDICTED_BY_RESULT: WeakKeyDictionary[Prediction, dict[str, Assumption]] = WeakKeyDictionary()


@gc_disabled()
def rank_assumptions(
    result: Prediction, assumptions: Iterable[Assumption] | None = None
) -> list[Assumption]:
    """Return some or all of a prediction's assumptions with their effects, the largest first.

    Each assumption with an alternative takes one prediction, the first time that it is asked for.
    """
    predicted = _PREDICTED_BY_RESULT.setdefault(result, {})
    ranked = []
    with show_elapsed_time("predicting the effects of assumptions"):
        if assumptions is None:
            assumptions = list_assumptions(result)
        for assumption in assumptions:
            if assumption.key not in predicted:
                predicted[assumption.key] = _with_effect(result, assumption)
            ranked.append(predicted[assumption.key])
    return sorted(ranked, key=lambda assumption: -_measure_effect(result, assumption))


def changes_verdict(result: Prediction, assumption: Assumption) -> bool:
    """Return whether the memory verdict is another with an assumption's alternative."""
    return assumption.reverses_verdict or assumption.fits not in {None, result.fits}


def list_fit_limits(result: Prediction) -> dict[str, dict[str, Any]]:
    """Return `fits_up_to` of the assumptions in whose range the memory verdict turns, by key."""
    ranked = rank_assumptions(result, (a for a in list_assumptions(result) if a.key in RANGED_KEYS))
    return {each.key: each.fits_up_to for each in ranked if each.fits_up_to}


def _measure_effect(result: Prediction, assumption: Assumption) -> float:
    """Return the size of an effect as a logarithm; negative if it is unknown."""
    if assumption.time_ratio is None or assumption.memory_peak_bytes is None:
        return -1.0
    memory_change = abs(log(assumption.memory_peak_bytes / result.memory_peak_bytes))
    weight = _MEMORY_WEIGHT if assumption.fits == result.fits else 1.0
    cost_change = abs(log(find_cost_ratio(result, assumption) or 1))
    return max(abs(log(assumption.time_ratio)), weight * memory_change, cost_change)


def find_cost_ratio(result: Prediction, assumption: Assumption) -> Ratio | None:
    """Return the cost of the run with an alternative over the predicted one, if both are known."""
    cost = result.cost.money if assumption.cost_usd and result.cost else None
    return assumption.cost_usd / cost if assumption.cost_usd and cost else None


def iter_variants(
    result: Prediction, assumption: Assumption, first: dict[str, Any] | None = None
) -> Iterator[tuple[Variant, Plan]]:
    """Yield the alternatives that are valid and that the library can launch, with their plans."""
    plan = get_resolved_plan(result)
    is_oom = is_out_of_memory(result)
    for changes in chain(filter(None, [first]), iter_alternatives(plan, assumption, is_oom=is_oom)):
        variant = Variant(changes, is_correction=True)
        try:
            changed_plan = variant.apply(plan.source)
        except RehearsalError:
            continue
        if len(check_library_support(changed_plan)) <= len(check_library_support(plan.source)):
            yield variant, changed_plan


def _with_effect(result: Prediction, assumption: Assumption) -> Assumption:
    """Add the first alternative that can run, its effect, and where the verdict turns."""
    limit = find_fit_limit(result, assumption)
    upper_end = find_upper_end(get_resolved_plan(result), assumption)
    # Of a job that may not fit, users ask how much less would.
    for variant, _ in iter_variants(
        result, assumption, upper_end if result.fits == "yes" else limit
    ):
        with suppress(RehearsalError):
            overrides, plan = _settle_choices(result, variant)
            other, step_time, is_estimate = predict_proposal(result, plan)
            cost = estimate_run_cost(plan, step_time) if plan.has_run_budget else None
            steps_ratio = cost.steps / result.cost.steps if cost and result.cost else 1
            return replace(
                assumption,
                alternative=overrides,
                step_time_s=step_time,
                time_ratio=steps_ratio * step_time / result.step_time_s,
                memory_peak_bytes=other.memory_peak_bytes,
                fits=other.fits,
                reverses_verdict=(other.status == "completed") != (result.status == "completed"),
                cost_usd=cost.money if cost else None,
                is_estimate=is_estimate,
                fits_up_to=limit,
            )
    return replace(assumption, fits_up_to=limit)


def _settle_choices(result: Prediction, variant: Variant) -> tuple[dict[str, Any], ResolvedPlan]:
    """Return a variant's overrides and plan, with the automatic choices that must stay fixed.

    Other choices, such as a smaller micro-batch, could hide that this job no longer fits. And
    stating one choice would end the others, so that a sharded job is replicated again.
    """
    overrides = variant.overrides(result.plan)
    plan = resolve_proposal(result, overrides)
    choices = list_fixed_choices(get_resolved_plan(result))
    kept = {key: value for key, value in choices.items() if key not in overrides}
    if any(attrgetter(key)(plan) != value for key, value in kept.items()):
        with suppress(RehearsalError):
            fixed_plan = resolve_proposal(result, overrides | kept)
            if kept != choices or (result.fits == "yes" != find_verdict(fixed_plan)):
                return overrides | kept, fixed_plan
    return overrides, plan
