"""Predict the alternative of each assumption, and rank the assumptions by their effect.

Each alternative is applied alone to the job that was predicted. Automatic choices stay as they
are, or a smaller micro-batch would hide that this job no longer fits.

On a large topology graph, a simulation takes seconds. There, an effect is the ratio of two
estimates that time each collective alone on the network.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from math import inf, log
from weakref import WeakKeyDictionary

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.calibrated_settings import get_calibrated_settings
from rehearsal.simulator.planning.libraries.application import check_library_support
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.alternatives import iter_alternatives
from rehearsal.simulator.prediction.assumptions.listing import COMPRESSION_KEY, list_assumptions
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.budget.run_cost import count_run_steps
from rehearsal.simulator.prediction.predict import estimate_if_large, predict_like
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.topologies.units import Ratio

NUM_LEADING = 3
MIN_CHANGE: Ratio = 0.005
"""Smaller changes of time and memory round to 0 %."""
_MEMORY_WEIGHT: Ratio = 0.25  # memory matters less than time, as long as the verdict stays

_ASSUMPTIONS_BY_RESULT: WeakKeyDictionary[Prediction, list[Assumption]] = WeakKeyDictionary()


@gc_disabled()
def rank_assumptions(result: Prediction) -> list[Assumption]:
    """Return a prediction's assumptions with their effects, the largest first.

    The first call for a result takes one prediction for each assumption that has an alternative.
    """
    if result not in _ASSUMPTIONS_BY_RESULT:
        with show_elapsed_time("predicting the effects of assumptions"):
            baseline = estimate_if_large(get_resolved_plan(result), max_overlap=inf) or result
            assumptions = [
                _with_effect(result, baseline, each) for each in list_assumptions(result)
            ]
        assumptions.sort(key=lambda assumption: -_measure_effect(result, assumption))
        _ASSUMPTIONS_BY_RESULT[result] = assumptions
    return list(_ASSUMPTIONS_BY_RESULT[result])


def select_leading(result: Prediction) -> list[Assumption]:
    """Return the assumptions that matter most, with one that changes the verdict if any does."""
    ranked = rank_assumptions(result)
    leading = [each for each in ranked[:NUM_LEADING] if _measure_effect(result, each) >= MIN_CHANGE]
    decisive = [each for each in ranked if each.reverses_verdict]
    decisive = decisive or [each for each in ranked if each.fits not in {None, result.fits}]
    # An automatic choice was made to fit, so its alternative is the least surprising OOM.
    decisive.sort(key=lambda assumption: assumption.origin == "automatic")
    if decisive and decisive[0] not in leading:
        leading = [*leading[: NUM_LEADING - 1], decisive[0]]
    # No key selects another implementation of compression, so its effect cannot be ranked.
    return leading + [each for each in ranked if each.key == COMPRESSION_KEY]


def _measure_effect(result: Prediction, assumption: Assumption) -> float:
    """Return the size of an effect on a log scale, on which halving and doubling are equal."""
    if assumption.time_ratio is None or assumption.memory_peak_bytes is None:
        return -1.0
    memory_change = abs(log(assumption.memory_peak_bytes / result.memory_peak_bytes))
    weight = _MEMORY_WEIGHT if assumption.fits == result.fits else 1.0
    return max(abs(log(assumption.time_ratio)), weight * memory_change)


def iter_variants(result: Prediction, assumption: Assumption) -> Iterator[tuple[Variant, Plan]]:
    """Yield the alternatives that are valid and that the library can launch, with their plans."""
    plan, is_oom = get_resolved_plan(result), result.status == "out_of_memory"
    kept = get_calibrated_settings(dict(plan.source))  # another GPU drops the profile
    for variant in map(Variant, iter_alternatives(plan, assumption, is_oom=is_oom)):
        try:
            changed_plan = Variant({**kept, **variant.changes}).apply(with_fixed_choices(result))
        except RehearsalError:
            continue
        if len(check_library_support(changed_plan)) <= len(check_library_support(plan.source)):
            yield variant, changed_plan


def _with_effect(result: Prediction, baseline: Prediction, assumption: Assumption) -> Assumption:
    """Add the first alternative that can run, and its effect relative to `baseline`."""
    profile = get_resolved_plan(result).explicit_profile
    for variant, plan in iter_variants(result, assumption):
        with suppress(RehearsalError):
            check_simulation_cost(plan)
            resolved = resolve_plan(plan, profile)
            other = estimate_if_large(resolved, max_overlap=inf) or predict_like(result, resolved)
            step_ratio = other.step_time_s / baseline.step_time_s
            return replace(
                assumption,
                alternative=dict(variant.changes),
                step_time_s=step_ratio * result.step_time_s,
                time_ratio=step_ratio * _count_steps(other) / _count_steps(result),
                memory_peak_bytes=other.memory_peak_bytes,
                fits=other.fits,
                reverses_verdict=other.status != result.status,
            )
    return assumption


def with_fixed_choices(result: Prediction) -> Plan:
    """Return the plan of a prediction with its automatic choices written out, if it can be."""
    plan = get_resolved_plan(result)
    if plan.synchronization.spec.has_independent_workers:
        return plan.source  # each worker makes its own choices
    if result.rollout and not plan.source.is_written("batch.micro"):
        return plan.source  # a stated size would count samples instead of packed sequences
    choices = automatic_values(plan)
    if "parallelism.recompute" in plan.source.automatic_keys:
        choices["parallelism.recompute"] = plan.parallelism.recompute
    return plan.source.replace(choices)


def _count_steps(result: Prediction) -> int:
    return count_run_steps(get_resolved_plan(result)) if result.plan.run else 1
