"""Search for the best layout on each of several hardware configurations."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any

from rehearsal.simulator.analyses.limits import (
    canonical_metric,
    get_limited_figure,
    list_exceeded_limits,
)
from rehearsal.simulator.analyses.named_variants import expand_variant, list_point_overrides
from rehearsal.simulator.analyses.scaling.sweep import list_dropped_findings
from rehearsal.simulator.analyses.search.conclusion import name_settings
from rehearsal.simulator.analyses.search.hardware_data import (
    NO_PRICE,
    HardwareResult,
    rank_result,
)
from rehearsal.simulator.analyses.search.hardware_result import HardwareSearch
from rehearsal.simulator.analyses.search.layout_formatting import format_parallel_sizes
from rehearsal.simulator.analyses.search.layout_search import Prober, search_layouts
from rehearsal.simulator.analyses.search.model_sizes import TOO_LARGE, is_too_large
from rehearsal.simulator.analyses.search.obstacles import explain_failure
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY, Layout
from rehearsal.simulator.analyses.search.request import SearchOptions
from rehearsal.simulator.analyses.search.search_data import get_shown_layout
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.analyses.worker_caveats import is_imbalanced
from rehearsal.simulator.errors import Infeasible, PlanError, PlanIssue
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import GPUS_KEY, find_kept_nics, is_group_size_key
from rehearsal.simulator.prediction.sweeping.point_evaluation import describe_error, has_function
from rehearsal.simulator.prediction.sweeping.point_ranges import NOISE, complete_ranges, with_ranges
from rehearsal.simulator.prediction.sweeping.points import format_settings, get_run
from rehearsal.simulator.prediction.training_run.price_and_power import list_unpriced_devices
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import Seconds

_MIN_BUDGET: Seconds = 1e-3  # for a search that starts after the deadline


def search_hardware(
    question: Prober,
    all_settings: Sequence[Mapping[str, Any]],
    search_ahead: Callable[[int], None] | None = None,
) -> HardwareSearch:
    """Search the layouts of each row's plan with its swept values.

    The time budget covers all searches together. After Ctrl-C, the result has the finished rows.

    Args:
        search_ahead: Called before each row with its index, to have other processes search.

    Raises:
        PlanError: an invalid argument or plan.
    """
    start_time = time.monotonic()
    options = question.options
    bases = [*map(question.select, all_settings)]
    all_changes = [*map(expand_variant, all_settings)]
    if options.nodes is not None:
        _refuse_swept_sizes(all_changes)
    all_options = [*map(options.with_swept, all_changes)]
    variants = [*map(_apply_settings, bases, all_changes, all_options)]
    plans = [variant.plan for variant in variants if isinstance(variant, SearchInput)]
    tolerates_no_price = _tolerates_no_price(options, plans)
    if any(map(has_function, plans)):  # their searches are not cached
        search_ahead = None
    is_stopped = False
    results: list[HardwareResult] = []
    errors: list[Exception] = []
    with Progress("searching clusters", len(variants)) as progress:
        for num_done, (settings, variant) in enumerate(zip(all_settings, variants, strict=True)):
            progress.update(num_done, _describe_progress(results, settings))
            if isinstance(variant, str):
                results.append(HardwareResult(settings=settings, search=None, error=variant))
                continue
            if options.within and is_too_large(settings, _list_failed(results)):
                results.append(HardwareResult(settings=settings, search=None, excluded=TOO_LARGE))
                continue
            if search_ahead and not is_stopped:
                is_stopped = _is_interrupted(partial(search_ahead, num_done))
            budget = _share_budget(options.budget, start_time, len(all_settings) - num_done)
            lacks_price = tolerates_no_price and bool(list_unpriced_devices(variant.plan))
            own_options = replace(all_options[num_done], budget=budget, is_stopped=is_stopped)
            own_options = _without_cost(own_options) if lacks_price else own_options
            prober = Prober(variant, own_options, time.monotonic() + (budget or 0))
            base = bases[num_done]
            try:
                search = explain_failure(search_layouts(variant, own_options, base.series), prober)
            except KeyboardInterrupt:
                is_stopped = True  # a worker may still have finished a later row
                continue
            except (PlanError, Infeasible) as error:
                errors.append(error)
                results.append(
                    HardwareResult(settings=settings, search=None, error=describe_error(error))
                )
                continue
            result = build_result(settings, search, lacks_price=lacks_price)
            kept = find_kept_nics(base.search_input.plan, all_changes[num_done])
            results.append(replace(result, kept=kept))
            if results[-1].search and results[-1].search.is_interrupted:
                break
    if errors and not any(result.search for result in results):
        raise errors[0]  # such as an invalid argument
    clusters = HardwareSearch(
        results=_exclude_imbalanced(results),
        limits={k: v for r in results if r.search for k, v in r.search.request.limits.items()},
        unset_keys=_list_unset_keys(question, all_changes),
        offers=question.offers,
    )
    return cut_short(clusters, is_interrupted=True) if is_stopped else clusters


def _list_unset_keys(
    question: Prober, all_changes: Sequence[Mapping[str, Any]]
) -> tuple[Finding, ...]:
    inputs = question.offers.values() or [question.search_input]
    findings = chain(*(list_dropped_findings(each.plan, all_changes) for each in inputs))
    return tuple(merge_findings(findings))


def _tolerates_no_price(options: SearchOptions, plans: Sequence[Plan]) -> bool:
    """Return whether a cost is asked for, and some plan has a price; else a search asks for one."""
    needs_price = "money" in map(get_limited_figure, (options.objective, *options.within))
    return needs_price and any(plan.run and not list_unpriced_devices(plan) for plan in plans)


def _list_failed(results: Sequence[HardwareResult]) -> list[Mapping[str, Any]]:
    """Return the swept values of the rows that miss the limits or do not fit in memory."""

    def has_failed(result: HardwareResult) -> bool:
        if result.search and result.search.closest:
            return True
        return bool(result.obstacle and result.obstacle.is_about_memory)

    return [result.settings for result in results if has_failed(result)]


def _refuse_swept_sizes(all_changes: Sequence[Mapping[str, Any]]) -> None:
    """Raise `PlanError` if a row sets the size of a job whose node count is searched."""
    if any(NODES_KEY in changes for changes in all_changes):
        issue = PlanIssue("nodes", "cannot be both searched and swept", "remove one of the two")
        raise PlanError([issue], "the request")
    for key in chain(*all_changes):
        if key == GPUS_KEY or is_group_size_key(key):
            issue = PlanIssue("nodes", f"cannot be searched while {key} is swept", "remove one")
            raise PlanError([issue], "the request")


def _is_interrupted(work: Callable[[], None]) -> bool:
    try:
        work()
    except KeyboardInterrupt:
        return True
    return False


def cut_short(clusters: HardwareSearch, *, is_interrupted: bool) -> HardwareSearch:
    """Mark a search as incomplete.

    Raises:
        KeyboardInterrupt: No row has been searched, so there is nothing to show.
    """
    first = next((each.search for each in clusters.results if each.search), None)
    if first is None:
        raise KeyboardInterrupt
    cut = replace(first, is_complete=False, is_interrupted=is_interrupted)
    results = (replace(r, search=cut) if r.search is first else r for r in clusters.results)
    return replace(clusters, results=(*results,))


def _share_budget(budget: Seconds | None, start_time: Seconds, num_left: int) -> Seconds | None:
    """Return the next row's budget. Time that earlier rows did not use goes to the others."""
    if budget is None or budget <= 0:
        return budget
    return max((budget - (time.monotonic() - start_time)) / num_left, _MIN_BUDGET)


def _describe_progress(results: list[HardwareResult], settings: Mapping[str, Any]) -> str:
    """Name the best finished row, and the one that is being searched."""
    best = min((each for each in results if each.best), key=rank_result, default=None)
    if best is None:
        return format_settings(settings)
    assert best.point
    sizes = format_parallel_sizes(Layout.from_point(best.point))
    return f"best so far {name_settings(best.settings)}, {sizes}; now {format_settings(settings)}"


def _exclude_imbalanced(results: list[HardwareResult]) -> tuple[HardwareResult, ...]:
    """Keep the rows in which a few workers take most steps from winning, unless all are such."""
    if all(is_imbalanced(each.point) for each in results if each.best):
        return tuple(results)
    return tuple(
        replace(each, excluded="few workers") if each.best and is_imbalanced(each.point) else each
        for each in results
    )


def _apply_settings(
    base: Prober, settings: Mapping[str, Any], options: SearchOptions
) -> SearchInput | str:
    """Return the input with the swept values, or why they make it invalid."""
    search_input = base.search_input
    try:
        return search_input.replace(list_point_overrides(search_input.plan, settings), options.keep)
    except PlanError as error:
        return describe_error(error)


def _without_cost(options: SearchOptions) -> SearchOptions:
    """Return the options with an objective and limits that need no price."""
    limits = {
        name: limit for name, limit in options.within.items() if get_limited_figure(name) != "money"
    }
    objective = "days" if canonical_metric(options.objective) == "money" else options.objective
    return replace(options, objective=objective, within=limits)


def _name_excess(exceeded: Sequence[str]) -> str:
    """Name the limits that a row misses, such as `over days, cost`."""
    first, *others = exceeded
    return ", ".join(["too slow" if first == "throughput" else f"over {first}", *others])


def build_result(
    settings: Mapping[str, Any], search: Search, *, lacks_price: bool = False
) -> HardwareResult:
    """Return the row of a search, with the standard error of its layout."""
    point = get_shown_layout(search)
    if point is None:
        return HardwareResult(settings=settings, search=search)
    excluded = ""
    run = get_run(point)
    if run and run.duration_s is None:
        excluded = "endless"
    elif lacks_price:
        excluded = NO_PRICE
    elif exceeded := list_exceeded_limits(point, search.request.limits):
        excluded = _name_excess(exceeded)
    if not search.is_interrupted:
        point = with_ranges(point, [NOISE])
        try:
            complete_ranges([point], [NOISE])
        except KeyboardInterrupt:
            point = get_shown_layout(search)
            search = replace(search, is_interrupted=True)
    return HardwareResult(settings=settings, search=search, point=point, excluded=excluded)
