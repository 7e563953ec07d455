"""The report of a layout search."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from rehearsal.simulator.analyses.point_columns import (
    RELATIVE_ERROR,
    RESCALED_STEP,
    list_run_table_columns,
)
from rehearsal.simulator.analyses.search.layout_columns import (
    MEMORY_GIB,
    STEP_TIME,
    list_layout_columns,
)
from rehearsal.simulator.analyses.search.layout_evaluation import is_estimate
from rehearsal.simulator.analyses.search.layout_formatting import (
    GENERATOR_LEGEND,
    format_gpu_count,
)
from rehearsal.simulator.analyses.search.search_data import SearchData
from rehearsal.simulator.analyses.search.search_summary import (
    bottleneck_label,
    format_conclusion,
    format_details,
    format_rank,
)
from rehearsal.simulator.analyses.search.validated_layouts import is_unvalidated
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, all_are, describe_groups
from rehearsal.simulator.output.table_report import TableReport
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run

OBJECTIVE_LABELS = {
    "time": "step time",
    "throughput": "throughput per GPU",
    "devices": "GPU count",
    "days": "duration of the run",
    "money": "cost of the run",
    "energy": "energy of the run",
}


def build_search_report(search: SearchData, *, has_energy: bool = False) -> TableReport:
    """Return the best layout, a table of all valid ones, and the alternatives."""
    points = [point for point in search.points if point.plan]
    has_energy = has_energy or search.shows_energy or search.request.has_energy
    totals = list_run_table_columns(
        has_energy=has_energy, is_by_cost=search.request.objective == "money"
    )
    columns = [
        Column(None, "", partial(format_rank, search), role="label"),
        *list_layout_columns(points),
        STEP_TIME,
        RESCALED_STEP,
        RELATIVE_ERROR,
        MEMORY_GIB,
        *(totals if any(map(get_run, points)) else ()),
        Column(
            None,
            "note",
            partial(bottleneck_label, search),
            is_redundant=all_are(""),
            priority=12,
            is_text=True,
        ),
    ]
    return TableReport(
        title=format_title(search),
        conclusion=format_conclusion(search),
        table=Table.build(columns, points).hide_constants().fit(REPORT_WIDTH),
        notes=_format_legend(search, points),
        details=format_details(search),
    )


def format_title(search: SearchData) -> str:
    """Name the job and the objective that its layouts are ranked by."""
    request = search.request
    plan = request.plan
    name = plan_name(plan)
    if not plan.title and len(request.nodes) == 1:
        name += f" on {format_gpu_count(request.nodes[0] * plan.cluster.devices_per_node)}"
    library = f" for {request.launcher}" if request.library else ""
    return f"{name}: layouts{library} by {OBJECTIVE_LABELS[request.objective]}"


def _format_legend(search: SearchData, points: Sequence[SweepPoint]) -> list[str]:
    # A front of one layout would only repeat which is best.
    front_ids = {*map(id, search.front)} if len(search.front) > 1 else set()
    groups = {
        "Pareto-optimal in step time, memory and GPU count": [id(p) in front_ids for p in points],
        "Not validated, since no published run has this kind of layout": [
            *map(is_unvalidated, points)
        ],
        "Estimated without contention between collectives": [*map(is_estimate, points)],
    }
    lines = describe_groups([format_rank(search, point) for point in points], groups)
    return [GENERATOR_LEGEND, *lines] if search.request.plan.rollout and points else lines
