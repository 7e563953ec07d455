"""Tables of results, derived from one declaration per column.

`build_row` gives an item's values in SI base units, for CSV, JSON and DataFrames. A `Table` holds
the formatted cells of the same columns, for text and HTML.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any, Generic, NamedTuple, TypeVar

from rehearsal.simulator.output.reporting.table_formatting import align_columns, format_html_table

REPORT_WIDTH = 80

Item = TypeVar("Item")


@dataclass(frozen=True, slots=True)
class Column(Generic[Item]):
    """One quantity of the items in a table, such as the step time of sweep points.

    Fields:
        key: Its name in CSV, JSON and DataFrames. None if it is only displayed.
        heading: Its name in text and HTML. None if it is not displayed.
        get: Returns an item's value in SI base units, or None if the item has none.
        format: Formats a value with its unit.
        explain_missing: Returns the cell of an item without a value. Default: a dash.
        is_optional: Whether it is displayed only if some item has a value.
        is_redundant: Whether text omits it, given the set of its cells.
        priority: Text that is too wide omits the lowest priorities first. None is never omitted.
    """

    key: str | None
    heading: str | None
    get: Callable[[Item], Any]
    format: Callable[[Any], str] = str
    explain_missing: Callable[[Item], str] | None = None
    is_optional: bool = False
    is_redundant: Callable[[set[str]], bool] | None = None
    priority: int | None = None

    def format_cell(self, item: Item, dash: str = "-") -> str:
        """Format an item's value, or say why it has none."""
        value = self.get(item)
        if value is not None:
            return self.format(value)
        return self.explain_missing(item) if self.explain_missing else dash


def build_row(columns: Iterable[Column[Item]], item: Item) -> dict[str, Any]:
    """Return an item's values by key, in SI base units."""
    return {column.key: column.get(item) for column in columns if column.key is not None}


def membership_column(key: str, group: Iterable[Item]) -> Column[Item]:
    """Declare a column of whether an item is in `group`; an equal item does not count."""
    ids = {*map(id, group)}
    return Column(key, None, lambda item: id(item) in ids)


def all_are(cell: str) -> Callable[[set[str]], bool]:
    """Return a test for `Column.is_redundant` that holds if every row has this cell."""
    return lambda cells: cells == {cell}


class _FormattedColumn(NamedTuple):
    heading: str
    cells: list[str]
    declaration: Column[Any]


@dataclass(frozen=True, slots=True)
class Table:
    """The displayed columns of a result, with a formatted cell for each item."""

    columns: Sequence[_FormattedColumn]

    @classmethod
    def build(
        cls, columns: Iterable[Column[Item]], items: Sequence[Item], dash: str = "-"
    ) -> Table:
        """Format the columns that have a heading; `dash` stands for a missing value."""
        formatted = []
        for column in columns:
            is_hidden = column.is_optional and all(column.get(item) is None for item in items)
            if column.heading is not None and not is_hidden:
                cells = [column.format_cell(item, dash) for item in items]
                formatted.append(_FormattedColumn(column.heading, cells, column))
        return cls(formatted)

    def __or__(self, other: Table) -> Table:
        """Join two tables of the same rows side by side, showing a common heading once."""
        by_heading = {column.heading: column for column in (*self.columns, *other.columns)}
        return Table(list(by_heading.values()))

    @property
    def grid(self) -> list[tuple[str, ...]]:
        """The headings, followed by the cells of each row; empty without rows."""
        rows = list(zip(*(column.cells for column in self.columns), strict=True))
        return [tuple(column.heading for column in self.columns), *rows] if rows else []

    def fit(self, width: int) -> list[str]:
        """Return lines of text, omitting redundant columns and then the least important ones."""
        columns = [
            column
            for column in self.columns
            if not (is_redundant := column.declaration.is_redundant)
            or not is_redundant(set(column.cells))
        ]
        droppable = [column for column in columns if column.declaration.priority]
        for column in sorted(droppable, key=lambda column: column.declaration.priority or 0):
            if _measure_width(columns) > width:
                columns.remove(column)
        return _align(columns)

    def wrap(self, width: int, num_labels: int = 1) -> list[str]:
        """Return lines of text. Columns that do not fit continue below, after the label columns."""
        if not self.grid:
            return []
        labels, (first, *others) = self.columns[:num_labels], self.columns[num_labels:]
        blocks = [[*labels, first]]
        for column in others:
            if _measure_width([*blocks[-1], column]) > width:
                blocks.append([*labels])
            blocks[-1].append(column)
        return [line for block in blocks for line in ("", *_align(block))][1:]

    def to_html(self, title: str, captions: Iterable[str] = ()) -> str:
        """Return all columns as HTML, between a title and lines of text."""
        return format_html_table(title, self.grid, captions)

    def to_annotated_html(self, remarks: Iterable[str]) -> str:
        """Return all columns as an HTML table, with each row's remark, if any, below that row."""
        head = "".join(f"<th>{escape(column.heading)}</th>" for column in self.columns)
        lines = []
        for row, remark in zip(self.grid[1:], map(escape, remarks), strict=True):
            tooltip = f' title="{remark}"' if remark else ""
            cells = "".join(f"<td>{escape(cell)}</td>" for cell in row)
            lines.append(f"<tr{tooltip}>{cells}</tr>")
            if remark:
                lines.append(f'<tr><td colspan="{len(row)}"><i>{remark}</i></td></tr>')
        return f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(lines)}</tbody></table>"


def _align(columns: Sequence[_FormattedColumn]) -> list[str]:
    return align_columns(Table(columns).grid, num_left=0)


def _measure_width(columns: Sequence[_FormattedColumn]) -> int:
    return max(map(len, _align(columns)), default=0)
