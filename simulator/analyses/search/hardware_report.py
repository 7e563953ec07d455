"""Format a search over hardware as rows of data, text or HTML."""

from __future__ import annotations

from itertools import starmap
from textwrap import wrap
from typing import Any

from rehearsal.simulator.analyses.memory_limit import format_memory_limits
from rehearsal.simulator.analyses.point_columns import (
    FITS,
    INTERVAL_HEADING,
    RELATIVE_ERROR,
    SAMPLES_PER_S,
    STANDARD_ERROR,
    format_interval,
    list_run_table_columns,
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
    LAYOUT_COLUMNS,
    NODES,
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
from rehearsal.simulator.analyses.search.search_data import get_shown_layout
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import format_speedup
from rehearsal.simulator.output.table import (
    REPORT_WIDTH,
    Column,
    Table,
    build_row,
    membership_column,
)
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    format_settings,
    get_run,
    short_names,
)
from rehearsal.topologies.units import format_dollars, format_duration

_INCOMPLETE_WARNING = "Incomplete search: better layouts may exist."
_VERDICTS = {
    "time": "is {speedup}",
    "throughput": "has {gain:.1%} more throughput per GPU than",
    "devices": "needs fewer GPUs than",
    "days": "takes {saving:.1%} less time than",
    "money": "costs {saving:.1%} less than",
    "energy": "uses {saving:.1%} less energy than",
}
_STEP_COLUMNS = (  # for a plan without `[run]`
    STEP_TIME,
    FITS,
    metric_column(
        None, INTERVAL_HEADING, lambda metrics: format_interval(metrics.interval_s, format_duration)
    ),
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
        for result in search.results
        if result.search and (point := get_shown_layout(result.search))
    ]


def format_hardware_search(search: HardwareSearchData, *, energy: bool) -> str:
    """Format the table of whole runs, the table of layouts, the legend and the conclusion."""
    summaries, layouts = _build_tables(search, energy=energy)
    paragraphs = [
        [] if search.is_complete else [_INCOMPLETE_WARNING],
        summaries.wrap(REPORT_WIDTH),
        layouts.fit(REPORT_WIDTH),
        *(
            [line for sentence in sentences for line in wrap(sentence, REPORT_WIDTH)]
            for sentences in (_format_legend(search), format_hardware_conclusion(search))
        ),
    ]
    return "\n\n".join("\n".join(lines) for lines in paragraphs if lines)


def format_hardware_html(search: HardwareSearchData) -> str:
    """Format the search as one HTML table with all columns, and its conclusion."""
    summaries, layouts = _build_tables(search, energy=False)
    captions = [] if search.is_complete else [_INCOMPLETE_WARNING]
    captions += [*_format_legend(search), *format_hardware_conclusion(search)]
    return (summaries | layouts).to_html("The best layout on each cluster", captions)


def _build_tables(search: HardwareSearchData, *, energy: bool) -> tuple[Table, Table]:
    """Return the table of verdicts and totals, and the table of layouts."""
    results = list_shown_results(search)
    if not results:
        return Table([]), Table([])
    points, front_ids = [*map(_get_point, results)], {*map(id, search.front)}
    verdicts = {id(result): "equal" for result in search.equal}
    verdicts |= {id(result): "best" for result in search.ranked[:1]}

    def format_label(result: HardwareResult) -> str:
        number = next(number for number, other in enumerate(results, 1) if other is result)
        metrics = _get_point(result).measures
        assert metrics
        return f"{number}{'*' * (id(result) in front_ids)}{'!' * (not metrics.has_measured_rates)}"

    def format_verdict(result: HardwareResult) -> str:
        return result.excluded or verdicts.get(id(result), "")

    assert results[0].search
    request, names = results[0].search.request, short_names(tuple(results[0].settings))
    labels = Table.build([Column(None, "", format_label)], results)
    summaries = labels | Table.build(starmap(_setting_column, names.items()), results)
    if len(request.nodes) > 1:
        summaries |= Table.build([NODES], points)
    summaries |= Table.build([Column(None, "verdict", format_verdict)], results)
    run_columns = list_run_table_columns(has_energy=energy or request.has_energy)
    totals = run_columns if get_run(points[0]) else _STEP_COLUMNS
    summaries |= Table.build([*totals, RELATIVE_ERROR], points)
    return summaries, labels | Table.build([*LAYOUT_COLUMNS, SAMPLES_PER_S], points)


def _setting_column(key: str, heading: str) -> Column[HardwareResult]:
    return Column(key, heading, lambda result: str(result.settings[key]))


def _get_point(result: HardwareResult) -> SweepPoint:
    assert result.point
    return result.point


def _format_legend(search: HardwareSearchData) -> list[str]:
    lines = ["* Pareto-optimal in duration and cost."] if search.front else []
    if any(r.point and r.point.plan and r.point.plan.rollout for r in search.results):
        lines.append(GENERATOR_LEGEND)
    predictions = (result.point.measures for result in search.results if result.point)
    if any(metrics and not metrics.has_measured_rates for metrics in predictions):
        lines.append("! No measured rates for this GPU or its links.")
    return lines


def format_hardware_conclusion(search: HardwareSearchData) -> list[str]:
    """Name the winner, its equals and the next best, then the configurations without a row."""
    points = [result.point for result in search.results if result.point]
    if search.ranked:
        lines = [*_format_winner(search.ranked[0], search), *_compare_with_winner(search)]
        lines += _format_shared_fabric(search)
    else:
        lines = ["No cluster is within the limits."] if points else []
    # A search that stopped early may have missed a layout that fits.
    outcomes = [
        (result.settings, result.point is not None)
        for result in search.results
        if result.search and (result.point or result.search.is_complete)
    ]
    return [
        *format_memory_limits(outcomes),
        *lines,
        *format_run_notes(points),
        *(
            f"{format_settings(result.settings)}: {result.error or 'no layout fits'}"
            for result in search.results
            if not result.point
        ),
        *(f"Note: {line}." for line in describe_guesses(*(p.plan for p in points if p.plan))),
    ]


def _format_winner(winner: HardwareResult, search: HardwareSearchData) -> list[str]:
    assert winner.point and winner.best  # noqa: PT018 - narrows types
    run = get_run(winner.point)
    totals = f": {describe_run(winner.point)}" if run else ""
    layout = describe_layout(Layout.from_point(winner.point))
    lines = [
        f"Best: {format_settings(winner.settings)}{totals}.",
        f"Layout on {format_gpu_count(winner.best.devices)}: {layout}.",
    ]
    if run and run.cost_low_usd and run.cost_high_usd:
        interval = format_interval((run.cost_low_usd, run.cost_high_usd), format_dollars)
        lines.append(f"90 % interval of its cost: {interval}.")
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
    return lines and [*lines, FABRIC_HINT]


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
        lines.append(f"It {verdict} {format_settings(worse.settings)}, each with its best layout.")
    return lines
