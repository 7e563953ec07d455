"""Format a search result as a text or HTML table."""

from __future__ import annotations

from textwrap import wrap
from typing import TYPE_CHECKING

from rehearsal.simulator.analyses.run_table import (
    format_run_cells,
    format_run_table,
    format_standard_error,
)
from rehearsal.simulator.analyses.search.layout_formatting import (
    SITE_AXIS_LABELS,
    format_gpu_count,
    format_schedule,
    format_step_time,
    partial_shard_size,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.search_summary import (
    bottleneck_label,
    format_advice,
    format_incomplete_warning,
)
from rehearsal.simulator.analyses.search.validated_layouts import is_unvalidated
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.reporting.table_formatting import align_columns, format_html_table
from rehearsal.simulator.planning.tables.value_types import RANK_ORDERS
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.units import convert_to_unit

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search.search_result import Search

REPORT_WIDTH = 80
# Columns that are omitted if they have this value in every row.
_DEFAULT_CELLS = {"TP": "1", "PP": "1", "CP": "1", "EP": "1", "ETP": "-", "SP": "-"}
_DEFAULT_CELLS |= {"shard": "-", "order": "-", "sites": "-"}
# Columns that are omitted, in this order, while a table is too wide.
_COLUMN_DROP_ORDER = ("note", "samples/s", "order", "ETP", "SP", "shard", "DP")
_OBJECTIVE_LABELS = {
    "time": "step time",
    "throughput": "throughput per GPU",
    "devices": "GPU count",
    "days": "duration of the run",
    "money": "cost of the run",
    "energy": "energy of the run",
}


def format_search(search: Search, *, energy: bool = False) -> str:
    """Format a layout search as text: title, table of layouts and advice."""
    titles = (*format_incomplete_warning(search), format_title(search))
    heading = [line for title in titles for line in _wrap_to_report_width(title)]
    table_lines = format_layout_table(_build_layout_rows(search))
    if run_rows := [row for row in _build_run_rows(search, energy=energy) if len(row) > 1]:
        table_lines += ["", *format_run_table(run_rows, REPORT_WIDTH)]
    lines = [
        line
        for paragraph in format_advice(search)
        for line in _wrap_to_report_width(paragraph) or [""]
    ]
    return "\n".join([*heading, "", *table_lines, *[""] * bool(table_lines), *lines])


def format_search_html(search: Search) -> str:
    """Format a layout search as HTML for a notebook, with all table columns."""
    pairs = zip(_build_layout_rows(search), _build_run_rows(search, energy=False), strict=True)
    rows = [run_cells | layout_cells for layout_cells, run_cells in pairs]
    headings = list(dict.fromkeys(heading for row in rows for heading in row))
    cell_grid = [headings] * bool(rows) + [
        [row.get(name, "-") for name in headings] for row in rows
    ]
    return format_html_table(
        " ".join([*format_incomplete_warning(search), format_title(search)]),
        cell_grid,
        format_advice(search),
    )


def _wrap_to_report_width(text: str) -> list[str]:
    indent = " " * (5 if text.startswith("  ") else 2)
    return wrap(text, REPORT_WIDTH, subsequent_indent=indent, break_on_hyphens=False)


def format_title(search: Search) -> str:
    """Name the job and the objective that its layouts are ranked by."""
    request = search.request
    plan = request.plan
    name = plan_name(plan)
    if not plan.title and len(request.nodes) == 1:
        name += f" on {format_gpu_count(request.nodes[0] * plan.cluster.devices_per_node)}"
    library = f" for {request.library}" if request.library else ""
    return f"{name}: layouts{library} by {_OBJECTIVE_LABELS[request.objective]}"


def format_layout_table(rows: list[dict[str, str]]) -> list[str]:
    """Align the layout rows as text, dropping the least useful columns until they fit."""
    if not rows:
        return []
    headings = [
        heading
        for heading in rows[0]
        if any(row[heading] != _DEFAULT_CELLS.get(heading) for row in rows)
    ]
    if "nodes" in headings and len({row["nodes"] for row in rows}) == 1:
        headings.remove("nodes")
    droppable_headings = [heading for heading in _COLUMN_DROP_ORDER if heading in headings]
    while True:
        cell_grid = [headings, *([row[heading] for heading in headings] for row in rows)]
        lines = align_columns(cell_grid, num_left=0)
        if max(map(len, lines)) <= REPORT_WIDTH or not droppable_headings:
            return lines
        headings.remove(droppable_headings.pop(0))


def format_layout_cells(point: SweepPoint) -> dict[str, str]:
    """Return the table cells of a layout, its step time and its peak memory."""
    layout, metrics = Layout.from_point(point), point.measures
    memory = metrics and convert_to_unit(metrics.memory_peak_bytes, "GiB")
    is_ulysses = layout.context > 1 and layout.context_method == "ulysses"
    recompute_modules = layout.recompute_modules
    return {
        "nodes": str(layout.nodes),
        **_format_generator_cells(layout),
        "TP": str(layout.tensor),
        "SP": "yes" if layout.sequence else "-",
        "PP": str(layout.pipeline),
        "CP": f"{layout.context}{' a2a' * is_ulysses}",
        "DP": str(layout.data),
        "EP": f"{layout.expert}{' ovl' * bool(layout.overlap_passes)}",
        "ETP": str(layout.expert_tensor or "-"),
        "order": "-" if layout.order == RANK_ORDERS[0] else "PP-DP",
        "sites": SITE_AXIS_LABELS.get(layout.site_axis or "", "-"),
        "ZeRO": str(layout.zero),
        "shard": str(partial_shard_size(layout) or "-"),
        "MBS": str(layout.micro),
        "schedule": format_schedule(layout),
        "recompute": f"{len(recompute_modules)} mod." if recompute_modules else layout.recompute,
        "step": format_step_time(metrics) if metrics else "-",
        "GiB": f"{memory:.1f}" if memory else "-",
    }


def _format_generator_cells(layout: Layout) -> dict[str, str]:
    if layout.generator_gpus is None:
        return {}
    return {
        "gen": str(layout.generator_gpus or "all"),
        "gTP": str(layout.generator_tensor or "auto"),
    }


def _build_run_rows(search: Search, *, energy: bool) -> list[dict[str, str]]:
    """Return each layout's label, followed by the cells of its whole run if it has one."""
    rows = []
    for rank, point in enumerate(search.points, 1):
        if point.plan is None:
            continue
        rows.append({"": "yours" if point is search.own else str(rank)})
        if point.measures and point.measures.run:
            rows[-1] |= format_run_cells(point.measures, energy=energy or search.request.has_energy)
    return rows


def _build_layout_rows(search: Search) -> list[dict[str, str]]:
    pareto_ids = {id(point) for point in search.front}
    has_noise = any(format_standard_error(point.measures) for point in search.points)
    layout_rows = []
    for rank, point in enumerate(search.points, 1):
        if point.plan is None:
            continue
        rank_label = "yours" if point is search.own else str(rank)
        rank_label += "*" * (len(pareto_ids) > 1 and id(point) in pareto_ids)
        rank_label += "?" * is_unvalidated(point)
        cells = {"": rank_label, **format_layout_cells(point)}
        if has_noise:
            cells["std. error"] = format_standard_error(point.measures) or "-"
        layout_rows.append(cells | {"note": bottleneck_label(search, point)})
    return layout_rows
