"""Tables of results, derived from one declaration per column.

`build_row` gives an item's values in SI base units, for CSV, JSON and DataFrames. A `Table` holds
the formatted cells of the same columns, for text and HTML.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from itertools import zip_longest
from typing import Any, Generic, Literal, NamedTuple, TypeVar

DASH = "-"

_GAP = "  "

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
        is_redundant: Whether a report omits it without a word, given the set of its cells.
        priority: A table that is too wide keeps the highest priorities. None always has room.
        role: What a report does with it. A `figure` that is the same in every row is left out, and
            stated in `Table.constants`. A `label` names its row, and stays like an `answer` even if
            it is constant.
        is_text: Whether its cells are left-aligned.
    """

    key: str | None
    heading: str | None
    get: Callable[[Item], Any]
    format: Callable[[Any], str] = str
    explain_missing: Callable[[Item], str] | None = None
    is_optional: bool = False
    is_redundant: Callable[[set[str]], bool] | None = None
    priority: int | None = None
    role: Literal["label", "answer", "figure"] = "figure"
    is_text: bool = False

    def format_cell(self, item: Item, dash: str = DASH) -> str:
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


def is_constant(cells: set[str]) -> bool:
    """Return whether all rows have one cell; a test for `Column.is_redundant`."""
    return len(cells) == 1


class _FormattedColumn(NamedTuple):
    heading: str
    cells: list[str]
    declaration: Column[Any]

    @property
    def width(self) -> int:
        return max(len(line) for cell in (self.heading, *self.cells) for line in cell.split("\n"))


@dataclass(frozen=True, slots=True)
class Table:
    """The displayed columns of a result, with a cell of one or more lines for each item.

    Fields:
        constants: The cell of each column that was left out because all rows have it, by heading.
    """

    columns: Sequence[_FormattedColumn]
    constants: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def build(cls, columns: Iterable[Column[Item]], items: Sequence[Item]) -> Table:
        """Format the columns that have a heading."""
        formatted = []
        for column in columns:
            is_hidden = column.is_optional and all(column.get(item) is None for item in items)
            if column.heading is not None and not is_hidden:
                cells = [column.format_cell(item) for item in items]
                formatted.append(_FormattedColumn(column.heading, cells, column))
        return cls(formatted)

    def __or__(self, other: Table) -> Table:
        """Join two tables of the same rows side by side."""
        return Table([*self.columns, *other.columns], {**self.constants, **other.constants})

    @property
    def num_rows(self) -> int:
        """The number of items."""
        return len(self.columns[0].cells) if self.columns else 0

    @property
    def width(self) -> int:
        """The number of characters in the longest line."""
        return sum(column.width + len(_GAP) for column in self.columns) - len(_GAP)

    @property
    def grid(self) -> list[tuple[str, ...]]:
        """The headings, followed by the cells of each row; empty without rows."""
        rows = list(zip(*(column.cells for column in self.columns), strict=True))
        return [tuple(column.heading for column in self.columns), *rows] if rows else []

    def hide_constants(self, failed_rows: Container[int] = ()) -> Table:
        """Omit redundant columns, and move constant ones into `constants`.

        Args:
            failed_rows: The indices of rows without a prediction, whose dashes do not count.
        """
        columns = []
        constants = {}
        for column in self.columns:
            cells = [
                cell
                for row, cell in enumerate(column.cells)
                if cell != DASH or row not in failed_rows
            ]
            declaration = column.declaration
            if not cells or (declaration.is_redundant and declaration.is_redundant(set(cells))):
                continue
            if declaration.role == "figure" and len(cells) > len(set(cells)) == 1:
                constants[column.heading] = cells[0]
            else:
                columns.append(column)
        stated = {name: cell for name, cell in constants.items() if cell not in {"", DASH}}
        return Table(columns, {**self.constants, **stated})

    def fit(self, width: int) -> Table:
        """Keep the most important columns that fit."""
        optional = [column for column in self.columns if column.declaration.priority]
        room = width - Table([column for column in self.columns if column not in optional]).width
        columns = [*self.columns]
        for column in sorted(optional, key=lambda column: -(column.declaration.priority or 0)):
            if column.width + len(_GAP) <= room:
                room -= column.width + len(_GAP)
            else:
                columns.remove(column)
        return Table(columns, self.constants)

    def split(self, width: int) -> list[Table]:
        """Return the table or, if it is too wide, blocks of its columns that repeat the labels."""
        if self.width <= width:
            return [self] if self.num_rows else []
        labels = [column for column in self.columns if column.declaration.role == "label"]
        if Table(labels).width > width // 2:  # they would leave no room
            labels = labels[:1]
        blocks = [[*labels]]
        for column in (column for column in self.columns if column not in labels):
            if blocks[-1] != labels and Table([*blocks[-1], column]).width > width:
                blocks.append([*labels])
            blocks[-1].append(column)
        return [*map(Table, blocks)]

    def wrap(self, width: int) -> list[str]:
        """Return the blocks of `split` as lines of text."""
        return [line for block in self.split(width) for line in ("", *_align(block))][1:]

    def to_html(self, *, has_roles: bool = False) -> str:
        """Return the columns as an HTML table.

        Args:
            has_roles: Give each cell its heading and mark the labels, for a layout without columns.
        """
        headings = "".join(_render_cell("th", column, column.heading) for column in self.columns)
        rows = []
        for row in range(self.num_rows):
            if has_roles:
                cells = self._render_with_roles(row)
            else:
                cells = [_render_cell("td", column, column.cells[row]) for column in self.columns]
            rows.append(f"<tr>{''.join(cells)}</tr>")
        return f"<table><thead><tr>{headings}</tr></thead><tbody>{''.join(rows)}</tbody></table>"

    def _render_with_roles(self, row: int) -> list[str]:
        cells = []
        is_blank_so_far = True
        for column in self.columns:
            text = column.cells[row]
            classes = ["label"] if column.declaration.role == "label" else []
            is_blank_so_far &= bool(classes) and not text
            if is_blank_so_far:  # the first labels are left out if the row above has the same
                text = next(filter(None, column.cells[row::-1]), "")
                classes.append("repeated")
            heading = f' data-heading="{escape(column.heading)}"'
            cells.append(_render_cell("td", column, text, classes, heading))
        return cells


def _render_cell(
    tag: str, column: _FormattedColumn, text: str, classes: Sequence[str] = (), attributes: str = ""
) -> str:
    if column.declaration.is_text:
        classes = ["text", *classes]
    if classes:
        attributes += f' class="{" ".join(classes)}"'
    content = escape(text.strip()).replace("\n", "<br>")
    return f"<{tag}{attributes}>{content}</{tag}>"


def _align(table: Table) -> list[str]:
    specs = [f"{'<' if c.declaration.is_text else '>'}{c.width}" for c in table.columns]
    return [
        _GAP.join(map(format, line, specs)).rstrip()
        for row in table.grid
        for line in zip_longest(*(cell.split("\n") for cell in row), fillvalue="")
    ]
