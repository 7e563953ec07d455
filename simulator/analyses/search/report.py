"""Format a search result as a text or HTML table."""

from __future__ import annotations

from functools import partial
from textwrap import wrap

from rehearsal.simulator.analyses.point_columns import RELATIVE_ERROR, list_run_table_columns
from rehearsal.simulator.analyses.search.layout_columns import LAYOUT_COLUMNS
from rehearsal.simulator.analyses.search.layout_formatting import (
    format_gpu_count,
)
from rehearsal.simulator.analyses.search.search_data import SearchData, get_rank
from rehearsal.simulator.analyses.search.search_summary import (
    bottleneck_label,
    format_advice,
    format_incomplete_warning,
)
from rehearsal.simulator.analyses.search.validated_layouts import is_unvalidated
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.table import REPORT_WIDTH, Column, Table
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run

_OBJECTIVE_LABELS = {
    "time": "step time",
    "throughput": "throughput per GPU",
    "devices": "GPU count",
    "days": "duration of the run",
    "money": "cost of the run",
    "energy": "energy of the run",
}


def format_search(search: SearchData, *, energy: bool = False) -> str:
    """Format a layout search as text: title, table of layouts and advice."""
    titles = (*format_incomplete_warning(search), format_title(search))
    heading = [line for title in titles for line in _wrap_to_report_width(title)]
    table_lines = _build_layout_table(search).fit(REPORT_WIDTH)
    if runs := list(filter(get_run, search.points)):
        table_lines += ["", *_build_run_table(search, runs, energy=energy).wrap(REPORT_WIDTH)]
    lines = [
        line
        for paragraph in format_advice(search)
        for line in _wrap_to_report_width(paragraph) or [""]
    ]
    return "\n".join([*heading, "", *table_lines, *[""] * bool(table_lines), *lines])


def format_search_html(search: SearchData) -> str:
    """Format a layout search as HTML for a notebook, with all table columns."""
    valid_points = [point for point in search.points if point.plan]
    table = _build_run_table(search, valid_points, energy=False) | _build_layout_table(search)
    title = " ".join([*format_incomplete_warning(search), format_title(search)])
    return table.to_html(title, format_advice(search))


def _wrap_to_report_width(text: str) -> list[str]:
    indent = " " * (5 if text.startswith("  ") else 2)
    return wrap(text, REPORT_WIDTH, subsequent_indent=indent, break_on_hyphens=False)


def format_title(search: SearchData) -> str:
    """Name the job and the objective that its layouts are ranked by."""
    request = search.request
    plan = request.plan
    name = plan_name(plan)
    if not plan.title and len(request.nodes) == 1:
        name += f" on {format_gpu_count(request.nodes[0] * plan.cluster.devices_per_node)}"
    library = f" for {request.library}" if request.library else ""
    return f"{name}: layouts{library} by {_OBJECTIVE_LABELS[request.objective]}"


def _build_layout_table(search: SearchData) -> Table:
    """Return each valid layout with its label, its marks and a note on its bottleneck."""
    pareto_ids = {*map(id, search.front)}

    def format_marked_label(point: SweepPoint) -> str:
        is_on_front = len(pareto_ids) > 1 and id(point) in pareto_ids
        return _format_label(search, point) + "*" * is_on_front + "?" * is_unvalidated(point)

    columns = [
        Column(None, "", format_marked_label),
        *LAYOUT_COLUMNS,
        RELATIVE_ERROR,
        Column(None, "note", partial(bottleneck_label, search), priority=1),
    ]
    return Table.build(columns, [point for point in search.points if point.plan])


def _build_run_table(search: SearchData, points: list[SweepPoint], *, energy: bool) -> Table:
    """Return the label and the whole run of each of `points`; no columns without a run."""
    label = Column(None, "", partial(_format_label, search))
    figures = list_run_table_columns(has_energy=energy or search.request.has_energy)
    return Table.build([label, *figures] if any(map(get_run, points)) else [], points)


def _format_label(search: SearchData, point: SweepPoint) -> str:
    return "yours" if point is search.own else str(get_rank(search, point))
