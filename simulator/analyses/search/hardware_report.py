"""The rows and the report of a search over hardware."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from rehearsal.simulator.analyses.memory_limit import format_memory_limits
from rehearsal.simulator.analyses.point_columns import (
    COST_INTERVAL,
    DURATION_INTERVAL,
    FITS,
    INTERVAL_HEADING,
    RELATIVE_ERROR,
    RESCALED_STEP,
    SAMPLES_PER_S,
    STANDARD_ERROR,
    format_interval,
    list_run_table_columns,
    list_setting_columns,
    metric_column,
)
from rehearsal.simulator.analyses.ratio_range import RANGE_HEADING
from rehearsal.simulator.analyses.run_summary import (
    describe_run,
    format_run_notes,
)
from rehearsal.simulator.analyses.search.fabric_report import (
    FABRIC_HINT,
    build_fabric_row,
    format_fabric_check,
)
from rehearsal.simulator.analyses.search.hardware_data import (
    HardwareResult,
    HardwareSearchData,
    cluster_sort_key,
    list_shown_results,
)
from rehearsal.simulator.analyses.search.layout_columns import (
    MEMORY_GIB,
    NODES,
    SETTING_COLUMNS,
    STEP_TIME,
    build_layout_row,
)
from rehearsal.simulator.analyses.search.layout_formatting import (
    GENERATOR_LEGEND,
    describe_layout,
    format_gpu_count,
    format_step_time,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.report import OBJECTIVE_LABELS
from rehearsal.simulator.analyses.search.restriction_report import (
    build_restriction_row,
    format_gains,
    format_left_out,
)
from rehearsal.simulator.analyses.search.search_data import get_shown_layout
from rehearsal.simulator.analyses.search.training_budget import is_within_limits
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import format_speedup
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import (
    Column,
    Table,
    build_row,
    describe_groups,
    membership_column,
)
from rehearsal.simulator.output.table_report import TableReport
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    format_settings,
    get_run,
    short_names,
)
from rehearsal.topologies.units import format_duration

_INCOMPLETE_WARNING = "Incomplete search: better layouts may exist."
_MAX_LEADING_GAINS = 4  # more would bury the conclusion
_VERDICTS = {
    "time": "is {speedup}",
    "throughput": "has {gain:.1%} more throughput per GPU than",
    "devices": "needs fewer GPUs than",
    "days": "takes {saving:.1%} less time than",
    "money": "costs {saving:.1%} less than",
    "energy": "uses {saving:.1%} less energy than",
}
_STEP_INTERVAL = metric_column(
    None,
    INTERVAL_HEADING,
    lambda metrics: format_interval(metrics.interval_s, format_duration),
    priority=7,
)


def build_hardware_rows(search: HardwareSearchData) -> list[dict[str, Any]]:
    """Return the swept values, layout and verdicts of each configuration on which a layout fits."""
    columns: list[Column[HardwareResult]] = [
        membership_column("is_best", search.ranked[:1]),
        membership_column("is_equal_to_best", search.equal),
        membership_column("is_on_front", search.front),
        Column("excluded", None, lambda result: result.excluded),
        # A search's own points lack the error, which is estimated only for the one shown.
        Column(STANDARD_ERROR.key, None, lambda result: STANDARD_ERROR.get(_get_point(result))),
    ]
    return [
        {**result.settings, **build_layout_row(result.search, point), **build_row(columns, result)}
        | build_fabric_row(result.search.fabric)
        | build_restriction_row(result.search.restrictions)
        for result in search.results
        if result.search and (point := get_shown_layout(result.search))
    ]


def build_hardware_report(search: HardwareSearchData, *, has_energy: bool = False) -> TableReport:
    """Return the best cluster, and a table of each cluster's totals and layout."""
    results = list_shown_results(search)
    labels = [str(number) for number in range(1, len(results) + 1)]
    table = Table([])
    if results:
        table = Table.build([Column(None, "", str, role="label")], labels)
        table |= _build_table(search, results, has_energy=has_energy or search.shows_energy)
    return TableReport(
        title=format_hardware_title(search),
        conclusion=format_hardware_conclusion(search),
        table=table.hide_constants().fit(REPORT_WIDTH),
        notes=_format_legend(search, results, labels),
        details=format_hardware_details(search),
    )


def format_hardware_title(search: HardwareSearchData) -> str:
    """Name the model, the swept keys and the objective."""
    keys = ", ".join(short_names(tuple(search.results[0].settings)).values())
    requests = [r.search.request for r in (*search.ranked, *search.results) if r.search]
    if not requests:
        return f"Search over {keys}"
    # The plan's title may name one of the clusters.
    models = ", ".join(dict.fromkeys(request.resolved.built_model.name for request in requests))
    return f"{models}: search over {keys}, by {OBJECTIVE_LABELS[requests[0].objective]}"


def _build_table(
    search: HardwareSearchData, results: Sequence[HardwareResult], *, has_energy: bool
) -> Table:
    """Return the swept values, the verdict, the totals and the layout of each configuration."""
    verdicts = {id(result): "equal" for result in search.equal}
    verdicts |= {id(result): "best" for result in search.ranked[:1]}

    def format_verdict(result: HardwareResult) -> str:
        return result.excluded or verdicts.get(id(result), "worse")

    assert results[0].search
    request, points = results[0].search.request, [*map(_get_point, results)]
    totals = [STEP_TIME, RESCALED_STEP, _STEP_INTERVAL, SAMPLES_PER_S]
    if get_run(points[0]):
        totals = [
            *list_run_table_columns(
                has_energy=has_energy or request.has_energy, is_by_cost=request.objective == "money"
            ),
            STEP_TIME,
            RESCALED_STEP,
        ]
    settings = [result.settings for result in results]
    nodes = [replace(NODES, is_redundant=None)] if len(request.nodes) > 1 else []
    swept_columns = list_setting_columns(settings)
    layout = [c for c in SETTING_COLUMNS if all(c.heading != s.heading for s in swept_columns)]
    return (
        Table.build(swept_columns, settings)
        | Table.build(nodes, points)
        | Table.build(
            [Column(None, "verdict", format_verdict, role="answer", is_text=True)], results
        )
        | Table.build([*totals, RELATIVE_ERROR, MEMORY_GIB, FITS, *layout], points)
    )


def _get_point(result: HardwareResult) -> SweepPoint:
    assert result.point
    return result.point


def _format_legend(
    search: HardwareSearchData, results: Sequence[HardwareResult], labels: Sequence[str]
) -> list[str]:
    points, front_ids = [*map(_get_point, results)], {*map(id, search.front)}
    groups = {
        "Pareto-optimal in duration and cost": [id(result) in front_ids for result in results],
        "No measured rates for the GPU or its links": [
            not (point.measures and point.measures.has_measured_rates) for point in points
        ],
    }
    has_generators = any(point.plan and point.plan.rollout for point in points)
    return [*[GENERATOR_LEGEND] * has_generators, *describe_groups(labels, groups)]


def format_hardware_conclusion(search: HardwareSearchData) -> list[str]:
    """Name the winner, its equals and the next best, then the configurations without a row."""
    points = [result.point for result in search.results if result.point]
    if search.ranked:
        lines = [*_format_winner(search.ranked[0], search), *_compare_with_winner(search)]
    else:
        lines = ["No cluster is within the limits."] if points else []
    # A search that stopped early may have missed a layout that fits.
    outcomes = [
        (result.settings, result.point is not None)
        for result in search.results
        if result.search and (result.point or result.search.is_complete)
    ]
    return [
        *([] if search.is_complete else [_INCOMPLETE_WARNING]),
        *format_memory_limits(outcomes),
        *lines,
        *format_restrictions(search),
        *(_format_shared_fabric(search) if search.ranked else ()),
        *format_run_notes(points),
        *(
            f"{format_settings(result.settings)}: {_explain_missing(result)}"
            for result in search.results
            if not result.point
        ),
    ]


def format_hardware_details(search: HardwareSearchData) -> list[str]:
    """Return what follows the table: further gains, a hint on fabrics, and notes on the plan."""
    plans = [result.point.plan for result in search.results if result.point and result.point.plan]
    return [
        *_list_gains(search)[_MAX_LEADING_GAINS:],
        *([FABRIC_HINT] if search.ranked and _format_shared_fabric(search) else []),
        *(f"Note: {line}." for line in (*search.notes, *describe_guesses(*plans))),
    ]


def _explain_missing(result: HardwareResult) -> str:
    """Say why a configuration has no row, and the first change with which a layout would fit."""
    hints = result.search.relaxations[:1] if result.search else ()
    return result.error or "; ".join(["no layout fits", *hints])


def _list_gains(search: HardwareSearchData) -> list[str]:
    return [
        f"{format_settings(result.settings)}: {line}"
        for result in list_shown_results(search)
        if result.search
        for line in format_gains(result.search)
    ]


def format_restrictions(search: HardwareSearchData) -> list[str]:
    """Say what was left out, what it would gain on each cluster, and if the winner would change."""
    lines = format_left_out([result.search for result in search.results if result.search])
    gains = _list_gains(search)
    lines += gains[:_MAX_LEADING_GAINS]
    if len(gains) > _MAX_LEADING_GAINS:
        lines.append("The report lists further gains after its table.")
    lifted = [
        replace(result, point=item.better)
        for result in search.results
        if result.search and result.excluded != "no price"
        for item in result.search.restrictions
        if item.better and is_within_limits(item.better, search.limits)
    ]
    best = min([*search.ranked, *lifted], key=cluster_sort_key, default=None)
    if best and all(best.settings != winner.settings for winner in search.ranked[:1]):
        lines.append(f"With those layouts, {format_settings(best.settings)} would be the best.")
    return lines


def _format_winner(winner: HardwareResult, search: HardwareSearchData) -> list[str]:
    assert winner.point and winner.best  # noqa: PT018 - narrows types
    run = get_run(winner.point)
    totals = (
        f": {describe_run(winner.point)}" if run else f": {format_step_time(winner.best)} per step"
    )
    layout = describe_layout(Layout.from_point(winner.point))
    lines = [
        f"Best: {format_settings(winner.settings)}{totals}.",
        f"Layout on {format_gpu_count(winner.best.devices)}: {layout}.",
    ]
    if interval := COST_INTERVAL.format_cell(winner.point, ""):
        duration = DURATION_INTERVAL.format_cell(winner.point)
        lines.append(f"90 % interval of its cost: {interval}; of its duration: {duration}.")
    upper_bounds = {
        "deadline": (run and run.duration_high_s, search.limits.get("days")),
        "budget": (run and run.cost_high_usd, search.limits.get("money")),
    }
    if at_risk := [
        name for name, (high, limit) in upper_bounds.items() if high and limit and high > limit
    ]:
        lines.append(f"Its interval extends beyond the {' and the '.join(at_risk)}.")
    return lines


def _format_shared_fabric(search: HardwareSearchData) -> list[str]:
    """Say if the winner's layout, or the choice of its cluster, depends on a tuned fabric."""
    winner, other = search.ranked[0], search.best_if_shared
    check = winner.search.fabric if winner.search else None
    lines = format_fabric_check(check)
    if lines and other and other.point and other.best and other.settings != winner.settings:
        layout = describe_layout(Layout.from_point(other.point))
        lines.append(
            f"On a shared fabric, {format_settings(other.settings)} is the best cluster, with"
            f" {format_step_time(other.best)} per step: {layout}."
        )
    return lines


def _compare_with_winner(search: HardwareSearchData) -> list[str]:
    (winner, *others), equal = search.ranked, search.equal
    assert winner.search and winner.point  # noqa: PT018 - narrows types
    request, lines = winner.search.request, []
    if equal:
        names = " | ".join(format_settings(result.settings) for result in equal)
        reason = f" within the {RANGE_HEADING} of their ratio to the best, so worth measuring too"
        lines.append(f"Equal{reason * (request.objective != 'devices')}: {names}.")
    equal_ids = {*map(id, equal)}
    worse = next((result for result in others if id(result) not in equal_ids), None)
    if worse and worse.point:
        lowest, value = (cluster_sort_key(result)[0] for result in (winner, worse))
        gain = value / (lowest or value) - 1
        verdict = _VERDICTS[request.objective].format(
            gain=gain, speedup=format_speedup(gain), saving=1 - lowest / value
        )
        restrictions = [item for r in (winner, worse) if r.search for item in r.search.restrictions]
        is_restricted = any(item.kept or item.better for item in restrictions)
        scope = "among the layouts searched" if is_restricted else "each with its best layout"
        lines.append(f"It {verdict} {format_settings(worse.settings)}, {scope}.")
    return lines
