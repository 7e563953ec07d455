"""The table of a sweep over several keys: one quantity, with one key across the columns."""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from textwrap import fill
from typing import Any

from rehearsal.simulator.analyses.point_columns import MEMORY, format_label
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.labels import list_threshold_columns
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import DASH, Column, Table

CLOSE_MARK = "*"
_MIN_REASON_SPREAD = 0.1  # on a log scale
_MAX_LABEL_WIDTH = 44
_MAX_PHRASE_WIDTH = 15  # of a heading such as `4 NICs per node`; a longer one is only the value


def format_cell(quantity: Quantity, point: Any) -> str:
    """Format a point's value, or say why it has none."""
    if point is None:  # an interrupted sweep did not reach it
        return ""
    if point.status == "out_of_memory":
        return f"OOM, {MEMORY.format_cell(point)}" if quantity.column is MEMORY else "OOM"
    if not point.is_feasible:
        return str(point.status).replace("_", " ")
    cell = quantity.column.format_cell(point)
    if (
        quantity.name == "efficiency"
        and (ends := quantity.get_interval(point))
        and ends[0] < ends[1]
    ):
        cell += f" ({100 * ends[0]:.0f}…{100 * ends[1]:.0f})"
    return cell + CLOSE_MARK if is_close_to_oom(point) else cell


def is_close_to_oom(point: Any) -> bool:
    """Return whether a point fits in memory only narrowly."""
    metrics = getattr(point, "measures", None)  # collectives have no memory verdict
    return bool(point.is_feasible and metrics and metrics.memory_verdict == "close")


def build_grid_table(
    grid: SweepGrid,
    quantity: Quantity,
    reasons: Sequence[Column[Any]] = (),
    scans: Sequence[CurveScan] = (),
    ends: Sequence[Column[Position]] = (),
) -> tuple[Table, list[SweepAxis]]:
    """Return the table and its axes, of which the last runs across.

    That is the numeric axis, or else the first. If its values do not fit, it is another.

    Args:
        reasons: Figures that stand beside the rows if they differ only from row to row.
        scans: Thresholds, which stand beside the rows if the numeric axis runs across.
        ends: Columns about each curve over the size, which then runs across however wide it is.
    """
    choices = [grid.numeric_axis or grid.axes[0], *grid.axes[::-1]]
    if ends and grid.size_axis:
        choices = [grid.size_axis]
    candidates = []
    for across in choices:
        down = [axis for axis in grid.axes if axis is not across]
        shown = scans if across is grid.numeric_axis else ()
        table = _build_table(grid, quantity, down, across, reasons)
        beside = [*ends, *list_threshold_columns(grid, shown)]
        table |= Table.build(beside, [*list_rows(grid, down).values()])
        candidates.append((table.fit(REPORT_WIDTH), [*down, across]))
        if candidates[-1][0].width <= REPORT_WIDTH:
            break
    return min(candidates, key=lambda candidate: candidate[0].width)


def list_rows(grid: SweepGrid, down: Sequence[SweepAxis]) -> dict[tuple[str, ...], Position]:
    """Return a position in each row by its labels; rows that differ in an ignored key are one."""
    rows: dict[tuple[str, ...], Position] = {}
    for labels, positions in grid.group(down).items():
        shown = (
            DASH if all((axis.index, each) in grid.ignored for each in positions) else label
            for axis, label in zip(down, labels, strict=True)
        )
        rows.setdefault(tuple(shown), positions[0])
    return rows


def _build_table(
    grid: SweepGrid,
    quantity: Quantity,
    down: Sequence[SweepAxis],
    across: SweepAxis,
    reasons: Sequence[Column[Any]],
) -> Table:
    rows = list_rows(grid, down)
    lines = [grid.get_line(across, position) for position in rows.values()]
    is_short = across.numbers and max(map(len, across.phrases.values())) <= _MAX_PHRASE_WIDTH
    columns: list[Column[Any]] = [
        Column(
            None,
            format_label(phrase if is_short else label),
            lambda line, label=label: format_cell(quantity, line.get(label)),  # type: ignore[misc]
            role="answer",
        )
        for label, phrase in across.phrases.items()
    ]
    table = Table.build(columns, lines)
    for reason in reasons:
        cells = [{*map(reason.format_cell, line.values())} - {DASH} or {DASH} for line in lines]
        differs = Quantity("", reason).measure_spread(grid.points.values()) > _MIN_REASON_SPREAD
        if differs and all(len(each) == 1 for each in cells):
            table |= Table.build([Column(None, reason.heading, min, priority=1)], cells)
    return build_label_table(down, [*rows]) | table


def build_label_table(axes: Sequence[SweepAxis], rows: Sequence[tuple[str, ...]]) -> Table:
    """Return the labels of rows, without those that repeat the start of the row above."""
    cells = [
        [
            "" if row[: i + 1] == above[: i + 1] else fill(cell, _MAX_LABEL_WIDTH)
            for i, cell in enumerate(row)
        ]
        for row, above in zip(rows, [(), *rows], strict=False)
    ]
    columns: list[Column[list[str]]] = [
        Column(None, axis.name, itemgetter(index), role="label", is_text=not axis.numbers)
        for index, axis in enumerate(axes)
    ]
    return Table.build(columns, cells)
