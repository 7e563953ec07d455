"""Summarize a layout search in words: the best layout, its alternatives and what was pruned."""

from __future__ import annotations

from math import isclose

from rehearsal.simulator.analyses.point_columns import list_retry_warnings
from rehearsal.simulator.analyses.run_summary import describe_run_interval, format_run_notes
from rehearsal.simulator.analyses.scaling.scaling_limit import TIME_COMPONENTS, find_bottleneck
from rehearsal.simulator.analyses.scaling.scaling_summary import COMPONENT_NAMES
from rehearsal.simulator.analyses.search.fabric_report import FABRIC_HINT, format_fabric_check
from rehearsal.simulator.analyses.search.layout_evaluation import (
    fits_memory,
    fits_with_error_margin,
    is_launchable,
    objective_sort_key,
)
from rehearsal.simulator.analyses.search.layout_formatting import (
    describe_layout,
    format_gpu_count,
    format_step_time,
    get_layers_per_stage,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout, get_resolved_point_plan
from rehearsal.simulator.analyses.search.restriction_report import (
    format_gains,
    format_left_out,
)
from rehearsal.simulator.analyses.search.search_data import SearchData, get_rank, list_tool_options
from rehearsal.simulator.analyses.search.training_budget import describe_run_totals
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import format_stage_sizes, pluralize
from rehearsal.simulator.output.reporting.oom_advice import list_plan_advice
from rehearsal.simulator.output.reporting.table_formatting import format_rate
from rehearsal.simulator.planning.libraries.application import check_library_support
from rehearsal.simulator.planning.libraries.memory_options import join_options
from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, format_settings
from rehearsal.topologies.units import Ratio, format_memory, format_quantity

_TIE_TOLERANCE: Ratio = 5e-4  # below the precision of the table
_RETRY_SLOWDOWN: Ratio = 2  # of a step near OOM, from allocator retries
_SHORT_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "comm.",
    "bubble_s": "bubble",
    "synchronization_s": "sync.",
    "host_s": "host",
    "cpu_optimizer_s": "CPU opt.",
    "host_copies_s": "offload",
    "other_s": "other",
}


def format_incomplete_warning(search: SearchData) -> list[str]:
    """Return a warning line if the search stopped early."""
    if search.is_interrupted:
        reason = "interrupted"
    elif search.is_complete:
        return []
    elif search.request.budget:
        reason = "the time budget ran out"
    else:
        reason = "work limit reached (--budget lifts it)"
    return [f"Incomplete search: {reason}. Better layouts may exist."]


def format_conclusion(search: SearchData) -> list[str]:
    """Return what precedes the table: the best layout, what it depends on, and the user's own."""
    return [
        *format_incomplete_warning(search),
        *_format_worthwhile_risk(search),
        *(_format_best_layout(search) if search.ranked else _format_no_result(search)),
        *_format_user_layout(search),
        *format_left_out([search]),
        *_format_other_backends(search),
        *format_gains(search),
        *format_fabric_check(search.fabric),
    ]


def _format_other_backends(search: SearchData) -> list[str]:
    """Name the libraries with which the plan's tool could shard the model."""
    tool = search.request.plan.training.tool
    backend = find_backend(search.request.library, tool)
    if not (backend and backend.alternatives):
        return []
    names = " or ".join(backend.alternatives)
    return [f"For the sharded layouts of {tool}, search with --set training.library={names}."]


def format_details(search: SearchData) -> list[str]:
    """Return what follows the table: alternatives, pruning counts and an import's guesses."""
    return [
        *_format_alternatives(search),
        *_format_near_oom(search),
        *([FABRIC_HINT] if search.fabric and search.fabric.needs_tuned_fabric else []),
        *_format_pruning_counts(search),
        *(f"Note: {line}." for line in describe_guesses(search.request.plan)),
    ]


def format_rank(search: SearchData, point: SweepPoint) -> str:
    """Return the label of a layout's row."""
    return "yours" if point is search.own else str(get_rank(search, point))


def _describe_point(search: SearchData, point: SweepPoint) -> str:
    """Describe all that the search chose for a point."""
    layout = Layout.from_point(point)
    text = describe_layout(layout)
    if len(search.request.nodes) > 1 and point.devices:
        text = f"{format_gpu_count(point.devices)}, {text}"
    if layout.pipeline > 1:
        text += f"; layers per stage: {format_stage_sizes(get_layers_per_stage(point) or [])}"
    return text


def _format_list_item(search: SearchData, point: SweepPoint, bullet: str) -> str:
    assert point.measures
    time, memory = format_step_time(point.measures), format_memory(point.measures.memory_peak_bytes)
    return f"  {bullet} {time}, {memory}: {_describe_point(search, point)}"


def _format_alternatives(search: SearchData) -> list[str]:
    items = [_format_list_item(search, p, f"{get_rank(search, p)}.") for p in search.to_try[1:]]
    return items and ["Other layouts to try, since prediction error can change the order:", *items]


def _format_near_oom(search: SearchData) -> list[str]:
    if not search.risky:
        return []
    heading = "Faster, but close to OOM:" if search.ranked else "Close to OOM:"
    items = (_format_list_item(search, point, " -") for point in search.risky)
    return [heading, *items, *list_retry_warnings(search.risky)]


def _format_tool_options(search: SearchData, point: SweepPoint) -> list[str]:
    options = join_options(*list_tool_options(search, point))
    return [f"In {search.request.plan.training.tool}: {options}"] if options else []


def _format_worthwhile_risk(search: SearchData) -> list[str]:
    """Describe a layout near OOM that beats the best safe one even with allocator retries."""
    if not (search.risky and search.ranked):
        return []
    point = search.risky[0]
    risky, safe = (objective_sort_key(p, search.request)[0] for p in (point, search.ranked[0]))
    if _RETRY_SLOWDOWN * risky >= safe:
        return []
    return [
        "Try this first. It is close to OOM, but far ahead of the best safe layout:",
        _format_list_item(search, point, " -"),
        *(f"     {line}" for line in _format_tool_options(search, point)),
        *(f"     {line}" for line in list_plan_advice(get_resolved_point_plan(point))),
    ]


def _format_best_layout(search: SearchData) -> list[str]:
    best = search.ranked[0].measures
    assert best
    largest_components = sorted(TIME_COMPONENTS, key=best.share, reverse=True)[:2]
    breakdown_text = ", ".join(
        f"{COMPONENT_NAMES[component]} {best.share(component):.0%}"
        for component in largest_components
    )
    summary = (
        f"{format_step_time(best)} per step, {format_rate(best.samples_per_s)} samples/s on"
        f" {format_gpu_count(best.devices)}, MFU {best.mfu:.1%}. Step time: {breakdown_text}."
        f" Peak memory per GPU: {format_memory(best.memory_peak_bytes)} of"
        f" {format_memory(best.memory_capacity_bytes)}."
    )
    lines = [f"Best layout: {_describe_point(search, search.ranked[0])}.", summary]
    lines += _format_tool_options(search, search.ranked[0])
    if best.run and best.run.goodput:
        totals = describe_run_totals(search.ranked[0])
        interval = describe_run_interval(
            search.ranked[0], of_cost=search.request.objective == "money"
        )
        lines.append(f"The whole run {totals} ({interval}). Goodput: {best.run.goodput:.1%}.")
    return [*lines, *format_run_notes(search.ranked[:1])]


def _format_user_layout(search: SearchData) -> list[str]:
    """Compare the user's layout with the best one, and suggest a first change."""
    user_point, request = search.own, search.request
    if user_point.measures is None:
        return [f"Your layout cannot run: {user_point.reason}"]
    if user_point.plan and not is_launchable(user_point, request):
        issue = check_library_support(user_point.plan)[0]
        return [f"Your layout cannot be launched: {issue.problem}."]
    if not search.ranked:
        return []
    if search.ranked[0] is user_point:
        return ["Your layout is the best that was found."]
    best = search.ranked[0].measures
    assert best
    relative_throughput = user_point.measures.samples_per_s / user_point.measures.devices
    relative_throughput *= best.devices / best.samples_per_s
    text = f"Your layout reaches {relative_throughput:.1%} of that throughput per GPU"
    if not fits_with_error_margin(user_point, request):
        text += f", and is {'close to OOM' if user_point.is_feasible else 'out of memory'}"
    elif relative_throughput < 1 - _TIE_TOLERANCE:
        component = find_bottleneck(best, user_point.measures)
        text += f"; it loses most to {COMPONENT_NAMES[component]}"
    lines, change = [f"{text}."], search.first_change
    if change and change.measures and not _is_tie(change.measures, user_point.measures):
        time = format_quantity(change.measures.step_time_s, "s")
        lines.append(f"First change to try: {format_settings(change.settings)} ({time} per step).")
    return lines


def _format_no_result(search: SearchData) -> list[str]:
    if format_incomplete_warning(search):
        return ["No layout has been found so far."]
    if search.nearest:
        return [f"No run is within the limits. The closest {search.nearest}."]
    verdict = "No layout fits safely." if search.risky else "No layout fits."
    if search.relaxations:
        return [f"{verdict} What would help:", *(f"  {hint}" for hint in search.relaxations)]
    return [f"{verdict} Dropping a kept key or using 32 times the nodes does not help."]


def _format_pruning_counts(search: SearchData) -> list[str]:
    text = f"Predicted {pluralize(search.num_priced, 'layout')}."
    reasons = sorted(search.left_out.items(), key=lambda pair: -pair[1])
    pruned = "; ".join(f"{num_pruned:,} {reason}" for reason, num_pruned in reasons)
    return [f"{text} Pruned: {pruned}." if pruned else text]


def bottleneck_label(search: SearchData, point: SweepPoint) -> str:
    """Name the time component where a layout loses most to the best, or why it is unranked."""
    metrics, request = point.measures, search.request
    if metrics is None:
        return point.status
    if not get_rank(search, point):
        if not fits_with_error_margin(point, request):
            return "near OOM" if point.is_feasible else "OOM"
        if not is_launchable(point, request):
            return "library"
        is_searched = (
            fits_memory(point, request) and Layout.from_point(point).nodes in request.nodes
        )
        return "limits" if is_searched else "nodes"
    best = search.ranked[0].measures
    if point is search.ranked[0] or best is None:
        return ""
    return "equal" if _is_tie(metrics, best) else _SHORT_NAMES[find_bottleneck(best, metrics)]


def _is_tie(first: PointMetrics, second: PointMetrics) -> bool:
    is_close = isclose(first.step_time_s, second.step_time_s, rel_tol=_TIE_TOLERANCE)
    return is_close and first.devices == second.devices
