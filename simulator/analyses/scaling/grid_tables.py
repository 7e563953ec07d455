"""The tables of a sweep over several categorical keys: its step times, and what else differs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import itemgetter
from statistics import fmean

from rehearsal.simulator.analyses.baselines import Baselines
from rehearsal.simulator.analyses.point_columns import (
    GLOBAL_BATCH,
    RELATIVE_ERROR,
    PointColumn,
    list_step_columns,
)
from rehearsal.simulator.analyses.scaling.exchange_columns import DASH, EXCHANGE_COLUMNS
from rehearsal.simulator.analyses.scaling.sweep_axes import Grid, SweepAxis, group_points
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.units import Ratio

_SCHEME_KEY = "synchronization.scheme"
_MIN_SHOWN_ERROR: Ratio = 0.01

GroupColumn = Column[Sequence[SweepPoint | None]]
"""A figure of several points: its value, or its range if they differ."""


def build_time_table(
    grid: Grid, points: Sequence[SweepPoint], cite: Callable[[SweepPoint], str]
) -> tuple[str, Table]:
    """Return the grid of step times with its caption; `cite` gives a point's footnote numbers."""
    has_sizes = len({point.devices for point in points} - {None}) > 1
    baselines = Baselines(points)

    def format_cell(point: SweepPoint) -> str:
        if not (point.is_feasible and point.measures):
            return "OOM" if point.status == "out_of_memory" else point.status
        time = format_seconds(point.measures.step_time_s)
        return f"{time}, {baselines.compare(point)[1]:4.0%}" if has_sizes else time

    def annotate(point: SweepPoint) -> str:
        error = RELATIVE_ERROR.get(point) or 0
        return f" ±{error:.0%}" * (error >= _MIN_SHOWN_ERROR) + cite(point)

    headings = [axis.name for axis in grid.down]
    rows = [list(labels) for labels in grid.rows]
    for label, column in grid.columns.items():
        # Padded annotations keep the times aligned.
        width = max(len(annotate(point)) for point in column if point)
        headings.append(label + " " * width)
        for row, point in zip(rows, column, strict=True):
            row.append(format_cell(point) + annotate(point).ljust(width) if point else "")
    columns = [Column(None, heading, itemgetter(index)) for index, heading in enumerate(headings)]
    caption = f"step time{' and scaling efficiency' * has_sizes} by {grid.across.name}"
    caption += " (± standard error)" * any("±" in annotate(point) for point in points)
    return caption, Table.build(columns, rows)


def build_difference_tables(grid: Grid, points: Sequence[SweepPoint]) -> list[Table]:
    """Return a table for each axis along which more than the step time differs."""
    tables = []
    for axis, columns in list_differences(grid, points).items():
        groups = group_points(points, [axis])
        labels = Table.build([Column(None, axis.name, itemgetter(0))], list(groups))
        tables.append(labels | Table.build(columns, list(groups.values()), DASH))
    return tables


def list_differences(
    grid: Grid, points: Sequence[SweepPoint]
) -> dict[SweepAxis, list[GroupColumn]]:
    """Assign each figure that varies to the axis within whose values it varies least."""
    # A figure that never varies goes to the first axis, which is that of the scheme.
    axes = sorted([*grid.down, grid.across], key=lambda axis: _SCHEME_KEY not in axis.keys)
    is_relaxed = any(
        point.plan and point.plan.synchronization.spec.has_independent_workers for point in points
    )
    memory = [column for column in list_step_columns(points) if column.heading == "memory"]
    differences: dict[SweepAxis, list[GroupColumn]] = {}
    for column in (*EXCHANGE_COLUMNS, GLOBAL_BATCH, *memory):
        cells = {column.format_cell(point, "") for point in points} - {""}
        # Even if it is the same everywhere, an exchange says how relaxed a scheme is.
        min_cells = 1 if is_relaxed and column in EXCHANGE_COLUMNS else 2
        if len(cells) >= min_cells and all(axis.name != column.heading for axis in axes):
            get, format_range = partial(_get_range, column), partial(_format_range, column)
            axis = min(axes, key=partial(_measure_spread, column, points))
            differences.setdefault(axis, []).append(Column(None, column.heading, get, format_range))
    return differences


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
