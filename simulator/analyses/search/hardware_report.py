"""Format a search over hardware as text or HTML."""

from __future__ import annotations

from textwrap import wrap
from typing import TYPE_CHECKING

from rehearsal.simulator.analyses.difference_error import difference_error
from rehearsal.simulator.analyses.memory_limit import format_memory_limits
from rehearsal.simulator.analyses.run_table import (
    describe_run,
    format_run_cells,
    format_run_notes,
    format_run_table,
    format_standard_error,
    get_run,
)
from rehearsal.simulator.analyses.search.layout_evaluation import objective_sort_key
from rehearsal.simulator.analyses.search.layout_formatting import (
    GENERATOR_LEGEND,
    describe_layout,
    format_gpu_count,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.report import (
    REPORT_WIDTH,
    format_layout_cells,
    format_layout_table,
)
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import format_speedup
from rehearsal.simulator.output.reporting.table_formatting import format_html_table, format_rate
from rehearsal.simulator.prediction.sweeping.points import format_settings, short_names
from rehearsal.topologies.units import format_dollars, format_duration

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search.hardware_result import HardwareResult, HardwareSearch

_INCOMPLETE_WARNING = "Incomplete search: better layouts may exist."
_VERDICTS = {
    "time": "is {speedup}",
    "throughput": "has {gain:.1%} more throughput per GPU than",
    "devices": "needs fewer GPUs than",
    "days": "takes {saving:.1%} less time than",
    "money": "costs {saving:.1%} less than",
    "energy": "uses {saving:.1%} less energy than",
}
_Cells = dict[str, str]


def format_hardware_search(search: HardwareSearch, *, energy: bool) -> str:
    """Format the table of whole runs, the table of layouts, the legend and the conclusion."""
    rows = _build_rows(search, energy=energy)
    paragraphs = [
        [] if search.is_complete else [_INCOMPLETE_WARNING],
        format_run_table([summary for summary, _ in rows], REPORT_WIDTH),
        format_layout_table([layout for _, layout in rows]),
        *(
            [line for sentence in sentences for line in wrap(sentence, REPORT_WIDTH)]
            for sentences in (_format_legend(search), format_hardware_conclusion(search))
        ),
    ]
    return "\n\n".join("\n".join(lines) for lines in paragraphs if lines)


def format_hardware_html(search: HardwareSearch) -> str:
    """Format the search as one HTML table with all columns, and its conclusion."""
    rows = [summary | layout for summary, layout in _build_rows(search, energy=False)]
    cell_grid = [list(row) for row in (*rows[:1], *(row.values() for row in rows))]
    captions = [] if search.is_complete else [_INCOMPLETE_WARNING]
    captions += [*_format_legend(search), *format_hardware_conclusion(search)]
    return format_html_table("The best layout on each cluster", cell_grid, captions)


def cluster_sort_key(result: HardwareResult) -> tuple[float, float]:
    """Return the key that ranks configurations by the objective; smaller is better."""
    assert result.search and result.point and result.point.measures  # noqa: PT018 - narrows types
    request, metrics = result.search.request, result.point.measures
    # Per token or sample, because a swept batch size or sequence length changes a step's work.
    time = 1 / (metrics.tokens_per_s or metrics.samples_per_s)
    match request.objective:
        case "time":
            return time, metrics.devices
        case "throughput":
            return metrics.devices * time, metrics.devices
        case "devices":
            return metrics.devices, time
        case _:
            return objective_sort_key(result.point, request)


def list_shown_results(search: HardwareSearch) -> list[HardwareResult]:
    """Return the configurations in the order of the table: ranked ones, then excluded ones."""
    return [*search.ranked, *(result for result in search.results if result.excluded)]


def _build_rows(search: HardwareSearch, *, energy: bool) -> list[tuple[_Cells, _Cells]]:
    """Return the summary cells and the layout cells of each configuration."""
    shown, front_ids = list_shown_results(search), {*map(id, search.front)}
    notes = {id(result): "equal" for result in search.equal}
    notes |= {id(result): "best" for result in search.ranked[:1]}
    has_noise = any(
        result.point and format_standard_error(result.point.measures) for result in shown
    )
    rows = []
    for number, result in enumerate(shown, 1):
        assert result.search and result.point and result.point.measures  # noqa: PT018 - narrows types
        metrics, names = result.point.measures, short_names(tuple(result.settings))
        label = f"{number}{'*' * (id(result) in front_ids)}{'!' * (not metrics.has_measured_rates)}"
        layout = {"": label, **format_layout_cells(result.point)}
        layout["samples/s"] = format_rate(metrics.samples_per_s)
        summary = {"": label} | {names[key]: str(value) for key, value in result.settings.items()}
        if len(result.search.request.nodes) > 1:
            summary["nodes"] = layout["nodes"]
        summary["verdict"] = result.excluded or notes.get(id(result), "")
        if metrics.run:
            summary |= format_run_cells(metrics, energy=energy or result.search.request.has_energy)
        else:
            summary |= {"step": layout["step"], "fits": metrics.memory_verdict}
            summary["90 % interval"] = " … ".join(map(format_duration, metrics.interval_s))
        if has_noise:
            summary["std. error"] = format_standard_error(metrics) or "-"
        rows.append((summary, layout))
    return rows


def _format_legend(search: HardwareSearch) -> list[str]:
    lines = ["* Pareto-optimal in duration and cost."] if search.front else []
    if any(r.point and r.point.plan and r.point.plan.rollout for r in search.results):
        lines.append(GENERATOR_LEGEND)
    predictions = (result.point.measures for result in search.results if result.point)
    if any(metrics and not metrics.has_measured_rates for metrics in predictions):
        lines.append("! No measured rates for this GPU or its links.")
    return lines


def format_hardware_conclusion(search: HardwareSearch) -> list[str]:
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


def _format_winner(winner: HardwareResult, search: HardwareSearch) -> list[str]:
    assert winner.point and winner.best  # noqa: PT018 - narrows types
    run = get_run(winner.point)
    totals = f": {describe_run(winner.best)}" if run else ""
    layout = describe_layout(Layout.from_point(winner.point))
    lines = [
        f"Best: {format_settings(winner.settings)}{totals}.",
        f"Layout on {format_gpu_count(winner.best.devices)}: {layout}.",
    ]
    if run and run.cost_low_usd and run.cost_high_usd:
        low, high = format_dollars(run.cost_low_usd), format_dollars(run.cost_high_usd)
        lines.append(f"90 % interval of its cost: {low} … {high}.")
    upper_bounds = {
        "deadline": (run and run.duration_high_s, search.limits.get("days")),
        "budget": (run and run.cost_high_usd, search.limits.get("money")),
    }
    if at_risk := [
        name for name, (high, limit) in upper_bounds.items() if high and limit and high > limit
    ]:
        lines.append(f"Its interval extends beyond the {' and the '.join(at_risk)}.")
    return lines


def _compare_with_winner(search: HardwareSearch) -> list[str]:
    (winner, *others), equal = search.ranked, search.equal
    assert winner.search and winner.point  # noqa: PT018 - narrows types
    request, lines = winner.search.request, []
    if equal:
        names = " | ".join(format_settings(result.settings) for result in equal)
        error = max(
            difference_error(winner.point, result.point) for result in equal if result.point
        )
        reason = f" within the error of a difference (up to {error:.0%})"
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
