"""The report of a scaling sweep, of one plan or several."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from operator import attrgetter

from rehearsal.simulator.analyses.point_columns import (
    DEVICES,
    DP_SIZE,
    GLOBAL_BATCH,
    INTERVAL_HEADING,
    PointColumn,
    format_interval,
    format_label,
    list_retry_warnings,
    list_run_table_columns,
    list_setting_columns,
    list_step_columns,
    metric_column,
)
from rehearsal.simulator.analyses.scaling.exchange_columns import ALGORITHM, list_exchange_columns
from rehearsal.simulator.analyses.scaling.grid_tables import (
    build_grid_table,
    describe_cells,
)
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_summary import common_device_noun
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, all_are, is_constant
from rehearsal.simulator.output.table_report import TableReport
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    format_settings,
    get_run,
    short_names,
)

# What a plan may leave open, and a sweep then chooses at each point.
_CHOICE_HEADINGS = {
    "batch.micro": "MBS",
    "parallelism.zero": "ZeRO",
    "parallelism.recompute": "recompute",
}
_STEP_INTERVAL = metric_column(
    None,
    f"step's {INTERVAL_HEADING}",
    lambda metrics: format_interval(metrics.interval_s, format_seconds),
    priority=1,
)
_PLAN_NAME: Column[str] = Column(None, "plan", format_label, role="label", is_text=True)


def build_scaling_report(
    scalings: Sequence[ScalingData], *, has_energy: bool = False
) -> TableReport:
    """Return the conclusion of each sweep, and one table of all their points."""
    has_energy = has_energy or scalings[0].shows_energy
    numbers: dict[str, int] = {}
    views = [SweepView(scaling, numbers) for scaling in scalings]
    names, first = _name_plans(scalings), scalings[0]
    caption = ""
    if all(view.grid for view in views):
        table = _stack_grids(views, names, has_energy=has_energy)
        caption = max(
            (f"{describe_cells(view, has_energy=has_energy)}:" for view in views), key=len
        )
    else:
        table = _stack_points(views, names, has_energy=has_energy)
    notes = _merge_lines(names, [scaling.notes for scaling in scalings])
    if first.engine != "event":
        notes.append(f"predicted with the {first.engine} engine")
    return TableReport(
        title=first.title.replace(plan_name(first.plan), ", ".join(names), 1),
        conclusion=_merge_lines(names, [*map(_format_conclusion, views)]),
        table=table,
        notes=views[-1].footnotes,
        details=[f"Note: {note}." for note in notes],
    )


def _name_plans(scalings: Sequence[ScalingData]) -> list[str]:
    """Return each plan's name, numbered if another plan has the same."""
    names = [plan_name(scaling.plan) for scaling in scalings]
    return [
        name if names.count(name) == 1 else f"{name} ({number})"
        for number, name in enumerate(names, 1)
    ]


def _merge_lines(names: Sequence[str], lines_by_plan: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of all plans: common ones once, the others after their plan's name."""
    merged = (
        line if all(line in others for others in lines_by_plan) else f"{name}: {line}"
        for name, lines in zip(names, lines_by_plan, strict=True)
        for line in lines
    )
    return list(dict.fromkeys(merged))


def _stack_plans(tables: Sequence[Table], names: Sequence[str]) -> Table:
    """Return the rows of all plans, with a column of their names if there are several."""
    if len(tables) == 1:
        return tables[0]
    cells = [name for name, table in zip(names, tables, strict=True) for _ in range(table.num_rows)]
    stacked = Table.build([_PLAN_NAME], cells) | Table.stack(tables)
    return replace(stacked, notes=_merge_lines(names, [table.notes for table in tables]))


def _stack_grids(views: Sequence[SweepView], names: Sequence[str], *, has_energy: bool) -> Table:
    # Several grids would each put other figures beside their rows, so those all become notes.
    width = REPORT_WIDTH if len(views) == 1 else 0
    return _stack_plans(
        [build_grid_table(view, width, has_energy=has_energy) for view in views], names
    )


def _stack_points(views: Sequence[SweepView], names: Sequence[str], *, has_energy: bool) -> Table:
    """Return a row for each point, with the columns that vary and fit."""
    tables, all_points = [], []
    for view in views:
        points = sorted(view.scaling.points, key=_row_sort_key)
        settings = [point.settings for point in points]
        figures = Table.build(_list_columns(view, has_energy=has_energy), points)
        tables.append(Table.build(list_setting_columns(settings), settings) | figures)
        all_points += points
    failed_rows = {row for row, point in enumerate(all_points) if point.measures is None}
    return _stack_plans(tables, names).hide_constants(failed_rows).fit(REPORT_WIDTH)


def _list_columns(view: SweepView, *, has_energy: bool) -> list[PointColumn]:
    """Return the columns that follow the swept values."""

    def format_status(point: SweepPoint) -> str:
        numbers = view.cite(point)
        if point.is_feasible:
            return numbers and f"tie{numbers}"
        return point.status.replace("_", " ") + numbers

    points, keys = view.scaling.points, view.scaling.keys
    settings = {"batch.global": GLOBAL_BATCH}
    if any(DP_SIZE.get(point) not in {None, point.devices} for point in points):
        settings = {"parallelism.data": DP_SIZE} | settings
    settings |= {key: _choice_column(key) for key in _CHOICE_HEADINGS}
    step_columns = list_step_columns(points)
    if len(points) > 1 and all(key.startswith("run.") for key in keys):  # every step is the same
        step_columns = [replace(step_columns[0], role="figure")]
    has_run, swept_names = any(map(get_run, points)), short_names(keys).values()
    return [
        replace(DEVICES, heading=f"{common_device_noun(points)}s"),
        *(column for key, column in settings.items() if key not in keys),
        *step_columns,
        *(list_run_table_columns(has_energy=has_energy) if has_run else [_STEP_INTERVAL]),
        *(
            column
            for column in (*list_exchange_columns(points), ALGORITHM)
            if column.heading not in swept_names
        ),
        Column(
            None, "status", format_status, is_redundant=all_are(""), role="answer", is_text=True
        ),
    ]


def _choice_column(key: str) -> PointColumn:
    return Column(
        None,
        _CHOICE_HEADINGS[key],
        lambda point: attrgetter(key)(point.plan) if point.measures else None,
        is_redundant=is_constant,
        priority=14,
    )


def _format_conclusion(view: SweepView) -> list[str]:
    """Return the answer, and the points that fit only narrowly."""
    lines = view.list_conclusions()
    close_points = [
        point
        for point in view.scaling.points
        if point.is_feasible and point.measures and point.measures.memory_verdict == "close"
    ]
    if not close_points:
        return lines
    names = " | ".join(format_settings(point.settings) for point in close_points)
    return [*lines, f"Close to OOM: {names}.", *list_retry_warnings(close_points)]


def _row_sort_key(point: SweepPoint) -> tuple[float, float]:
    """Sort by device count, then by throughput, with failed points last."""
    if point.measures is None:
        return inf, 0
    return point.devices or inf, -point.measures.throughput
