"""Format a search result as a text or HTML table."""

from __future__ import annotations

from textwrap import wrap
from typing import TYPE_CHECKING

from rehearsal.simulator.analyses.search.conclusion import (
    bottleneck_label,
    format_advice,
    incomplete_warning,
)
from rehearsal.simulator.analyses.search.formatting import (
    format_gpu_count,
    format_schedule,
    format_step_time,
    partial_shard_size,
)
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.validated_layouts import is_unvalidated
from rehearsal.simulator.output.reporting.columns import align_columns, format_html_table
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.planning.tables.value_types import RANK_ORDERS
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.units import convert_to_unit

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search.results import Search

REPORT_WIDTH = 80
# Columns that are omitted if they have this value in every row.
_DEFAULT_CELLS = {"TP": "1", "PP": "1", "CP": "1", "EP": "1", "ETP": "-", "SP": "-"}
_DEFAULT_CELLS |= {"shard": "-", "order": "-"}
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


def format_search(search: Search) -> str:
    """Format the title, table and advice, warning if the search is incomplete."""
    titles = (*incomplete_warning(search), format_title(search))
    heading = [line for title in titles for line in _wrap(title)]
    table = format_table(_build_rows(search))
    lines = [line for paragraph in format_advice(search) for line in _wrap(paragraph) or [""]]
    return "\n".join([*heading, "", *table, *[""] * bool(table), *lines])


def format_search_html(search: Search) -> str:
    """Format the result as HTML for a notebook, with all columns."""
    rows = _build_rows(search)
    table = [list(row) for row in (*rows[:1], *(row.values() for row in rows))]
    return format_html_table(
        " ".join([*incomplete_warning(search), format_title(search)]), table, format_advice(search)
    )


def _wrap(text: str) -> list[str]:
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


def format_table(rows: list[dict[str, str]]) -> list[str]:
    """Align the rows, dropping the least useful columns until the table fits."""
    if not rows:
        return []
    headings = [
        heading
        for heading in rows[0]
        if any(row[heading] != _DEFAULT_CELLS.get(heading) for row in rows)
    ]
    if "nodes" in headings and len({row["nodes"] for row in rows}) == 1:
        headings.remove("nodes")
    optional = [heading for heading in _COLUMN_DROP_ORDER if heading in headings]
    while True:
        table = [headings, *([row[heading] for heading in headings] for row in rows)]
        lines = align_columns(table, num_left=0)
        if max(map(len, lines)) <= REPORT_WIDTH or not optional:
            return lines
        headings.remove(optional.pop(0))


def layout_cells(point: SweepPoint) -> dict[str, str]:
    """Return the table cells of a layout, its step time and its peak memory."""
    layout, metrics = Layout.from_point(point), point.measures
    memory = metrics and convert_to_unit(metrics.memory_peak_bytes, "GiB")
    is_ulysses = layout.context > 1 and layout.context_method == "ulysses"
    modules = layout.recompute_modules
    return {
        "nodes": str(layout.nodes),
        "TP": str(layout.tensor),
        "SP": "yes" if layout.sequence else "-",
        "PP": str(layout.pipeline),
        "CP": f"{layout.context}{' a2a' * is_ulysses}",
        "DP": str(layout.data),
        "EP": f"{layout.expert}{' ovl' * bool(layout.overlap_passes)}",
        "ETP": str(layout.expert_tensor or "-"),
        "order": "-" if layout.order == RANK_ORDERS[0] else "PP-DP",
        "ZeRO": str(layout.zero),
        "shard": str(partial_shard_size(layout) or "-"),
        "MBS": str(layout.micro),
        "schedule": format_schedule(layout),
        "recompute": f"{len(modules)} mod." if modules else layout.recompute,
        "step": format_step_time(metrics) if metrics else "-",
        "GiB": f"{memory:.1f}" if memory else "-",
    }


def _build_rows(search: Search) -> list[dict[str, str]]:
    pareto_ids = {id(point) for point in search.front}
    rows = []
    for rank, point in enumerate(search.points, 1):
        if point.plan is None:
            continue
        name = "yours" if point is search.own else str(rank)
        name += "*" * (len(pareto_ids) > 1 and id(point) in pareto_ids)
        name += "?" * is_unvalidated(point)
        rows.append({"": name, **layout_cells(point), "note": bottleneck_label(search, point)})
    return rows
