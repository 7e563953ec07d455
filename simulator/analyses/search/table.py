"""The table of a search, for a terminal and for a notebook."""

from __future__ import annotations

from textwrap import wrap
from typing import TYPE_CHECKING

from rehearsal.simulator.analyses.search.advice import advice, incomplete, slower_by
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.measured_kinds import is_unmeasured
from rehearsal.simulator.analyses.search.wording import gpus, schedule, shard_group, step
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.output.reporting.html import html_page
from rehearsal.simulator.planning.tables.value_types import ORDERS
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.topologies.units import number_in

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search.findings import Search

WIDTH = 80
# Columns that are omitted if they have this value in every row.
_DEFAULTS = {"TP": "1", "PP": "1", "CP": "1", "EP": "1", "ETP": "-", "SP": "-"}
_DEFAULTS |= {"shard": "-", "order": "-"}
# Columns that are omitted, in this order, while a table is too wide.
_OPTIONAL = ("note", "samples/s", "order", "ETP", "SP", "shard", "DP")
_OBJECTIVES = {
    "time": "step time",
    "throughput": "throughput per GPU",
    "devices": "GPU count",
    "days": "duration of the run",
    "money": "cost of the run",
    "energy": "energy of the run",
}


def text_report(search: Search) -> str:
    """Title, table and advice; an incomplete search says so first."""
    heading = [line for each in (*incomplete(search), title(search)) for line in _wrapped(each)]
    table = fitted(_rows(search))
    lines = [line for each in advice(search) for line in _wrapped(each) or [""]]
    return "\n".join([*heading, "", *table, *[""] * bool(table), *lines])


def html_report(search: Search) -> str:
    """The same for a notebook, with all columns."""
    rows = _rows(search)
    table = [list(row) for row in (*rows[:1], *(row.values() for row in rows))]
    return html_page(" ".join([*incomplete(search), title(search)]), table, advice(search))


def _wrapped(text: str) -> list[str]:
    indent = " " * (5 if text.startswith("  ") else 2)
    return wrap(text, WIDTH, subsequent_indent=indent, break_on_hyphens=False)


def title(search: Search) -> str:
    """The job, and what its layouts are ranked by."""
    request = search.request
    plan = request.plan
    name = plan.title or plan.build_model().name
    if not plan.title and len(request.nodes) == 1:
        name += f" on {gpus(request.nodes[0] * plan.cluster.devices_per_node)}"
    library = f" for {request.library}" if request.library else ""
    return f"{name}: layouts{library} by {_OBJECTIVES[request.objective]}"


def fitted(rows: list[dict[str, str]]) -> list[str]:
    """Aligned lines of cells by heading, without the columns that add least."""
    if not rows:
        return []
    shown = [h for h in rows[0] if any(row[h] != _DEFAULTS.get(h) for row in rows)]
    if "nodes" in shown and len({row["nodes"] for row in rows}) == 1:
        shown.remove("nodes")
    optional = [heading for heading in _OPTIONAL if heading in shown]
    while True:
        table = [shown, *([row[heading] for heading in shown] for row in rows)]
        lines = aligned(table, num_left=0)
        if max(map(len, lines)) <= WIDTH or not optional:
            return lines
        shown.remove(optional.pop(0))


def choices(point: Point) -> dict[str, str]:
    """A layout, its step time and its peak memory, as cells by heading."""
    layout, measures = Layout.of(point), point.measures
    memory = measures and number_in(measures.memory_peak_bytes, "GiB")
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
        "order": "-" if layout.order == ORDERS[0] else "PP-DP",
        "ZeRO": str(layout.zero),
        "shard": str(shard_group(layout) or "-"),
        "MBS": str(layout.micro),
        "schedule": schedule(layout),
        "recompute": f"{len(modules)} mod." if modules else layout.recompute,
        "step": step(measures) if measures else "-",
        "GiB": f"{memory:.1f}" if memory else "-",
    }


def _rows(search: Search) -> list[dict[str, str]]:
    front = {id(point) for point in search.front}
    rows = []
    for rank, point in enumerate(search.points, 1):
        if point.plan is None:
            continue
        name = "yours" if point is search.own else str(rank)
        name += "*" * (len(front) > 1 and id(point) in front) + "?" * is_unmeasured(point)
        rows.append({"": name, **choices(point), "note": slower_by(search, point)})
    return rows
