"""The table of a sweep over several categorical keys: its step times, and what else differs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from statistics import fmean

from rehearsal.simulator.analyses.baselines import Baselines
from rehearsal.simulator.analyses.point_columns import (
    GLOBAL_BATCH,
    GOODPUT,
    MEMORY,
    RELATIVE_ERROR,
    PointColumn,
    format_label,
    list_run_table_columns,
)
from rehearsal.simulator.analyses.ratio_range import RANGE_HEADING
from rehearsal.simulator.analyses.scaling.exchange_columns import list_exchange_columns
from rehearsal.simulator.analyses.scaling.sweep_axes import Grid, SweepAxis, group_points
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import (
    DASH,
    Column,
    Table,
    describe_column,
    describe_constants,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.topologies.units import Ratio

_MIN_SHOWN_ERROR: Ratio = 0.01

GroupColumn = Column[Sequence[SweepPoint | None]]
"""A figure of several points: its value, or its range if they differ."""


def build_grid_table(view: SweepView, width: int, *, has_energy: bool) -> Table:
    """Return the grid, with the other figures of rows beside it and of columns below it.

    Figures that are constant, or that would exceed `width`, become the table's notes.
    """
    grid, points = view.grid, view.scaling.points
    assert grid is not None
    table = _build_cells(grid, view, has_energy=has_energy)
    # The figures of columns are rows with the same headings.
    cell_columns = [column.declaration for column in table.columns]
    constants, notes, footer = {}, [], []
    for figure in _list_figures(grid, points):
        heading, cells = str(figure.heading), {figure.format_cell(p) for p in points} - {DASH}
        if not cells or (figure.is_redundant and figure.is_redundant(cells)):
            continue
        axis = min([*grid.down, grid.across], key=partial(_measure_spread, figure, points))
        column: GroupColumn = Column(
            None, heading, partial(_get_range, figure), partial(_format_range, figure)
        )
        widened = table | Table.build([column], [*grid.rows.values()])
        if len(cells) == 1:
            constants[heading] = cells.pop()
        elif axis == grid.across:
            labels = [heading, *[""] * (len(grid.down) - 1)]
            footer.append([*labels, *map(column.format_cell, grid.columns.values())])
        elif Table.stack([widened, Table.build(cell_columns, footer)]).width <= width:
            table = widened
        else:
            groups = group_points(points, [axis]).items()
            by_label = {label: column.format_cell(group) for (label,), group in groups}
            notes.append(describe_column(f"{heading} by {axis.name}", by_label, ", ".join))
    table = Table.stack([table, Table.build(cell_columns, footer)])
    return replace(table, notes=[*describe_constants(constants), *notes])


def describe_cells(view: SweepView, *, has_energy: bool) -> str:
    """Say what the cells of a grid are, such as `Step time by topology`."""
    assert view.grid is not None
    points = view.scaling.points
    figures = ["Step time", *[f"scaling efficiency ({RANGE_HEADING})"] * _has_sizes(points)]
    figures += [str(column.heading) for column in _list_run_figures(points, has_energy=has_energy)]
    errors = " (± standard error)" * any(map(_format_error, points))
    return f"{', '.join(figures)} by {view.grid.across.name}{errors}"


def _build_cells(grid: Grid, view: SweepView, *, has_energy: bool) -> Table:
    """Return the labels of the rows, and a cell for each point with one line per figure."""
    points = view.scaling.points
    baselines, has_sizes = Baselines(points), _has_sizes(points)
    run_figures = _list_run_figures(points, has_energy=has_energy)

    def format_cell(point: SweepPoint | None) -> str:
        if point is None:
            return ""
        if not (point.is_feasible and point.measures):
            return ("OOM" if point.status == "out_of_memory" else point.status) + view.cite(point)
        lines = [
            format_seconds(point.measures.step_time_s) + _format_error(point) + view.cite(point)
        ]
        if has_sizes and (ends := baselines.estimate_ranges(point)[1]):
            lines.append(f"{baselines.compare(point)[1]:.0%} ({ends.low:.0%} … {ends.high:.0%})")
        return "\n".join([*lines, *(figure.format_cell(point) for figure in run_figures)])

    columns: list[Column[list[str]]] = [
        Column(
            None,
            heading,
            itemgetter(index),
            role="label" if index < len(grid.down) else "answer",
            is_text=True,
        )
        for index, heading in enumerate(
            [*(axis.name for axis in grid.down), *map(format_label, grid.columns)]
        )
    ]
    rows = [
        [*map(format_label, labels), *map(format_cell, row)] for labels, row in grid.rows.items()
    ]
    return Table.build(columns, rows)


def _has_sizes(points: Sequence[SweepPoint]) -> bool:
    return len({point.devices for point in points} - {None}) > 1


def _format_error(point: SweepPoint) -> str:
    error = RELATIVE_ERROR.get(point) or 0
    return f" ±{error:.0%}" if error >= _MIN_SHOWN_ERROR else ""


def _list_run_figures(points: Sequence[SweepPoint], *, has_energy: bool) -> list[PointColumn]:
    columns = list_run_table_columns(has_energy=has_energy) if any(map(get_run, points)) else []
    return [column for column in columns if column.priority is None]


def _list_figures(grid: Grid, points: Sequence[SweepPoint]) -> list[PointColumn]:
    """Return what can make points unequal besides their cells, unless it is an axis."""
    axis_names = {axis.name for axis in (*grid.down, grid.across)}
    figures = (*list_exchange_columns(points), GLOBAL_BATCH, MEMORY, GOODPUT)
    return [figure for figure in figures if figure.heading not in axis_names]


def _measure_spread(column: PointColumn, points: Sequence[SweepPoint], axis: SweepAxis) -> float:
    ranges = (_get_range(column, group) for group in group_points(points, [axis]).values())
    return fmean(high - low for low, high in filter(None, ranges))


def _get_range(
    column: PointColumn, points: Iterable[SweepPoint | None]
) -> tuple[float, float] | None:
    values = [value for value in map(column.get, filter(None, points)) if value is not None]
    return (min(values), max(values)) if values else None


def _format_range(column: PointColumn, bounds: tuple[float, float]) -> str:
    return " … ".join(dict.fromkeys(map(column.format, bounds)))
