"""CSV tables beside score files, as text cells with the lines they stand on."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.topologies.text_files import decoded, read_bytes

_LARGEST = "32 MB"
_MOST_LINES = 100_000  # rows that take an hour to predict
_DECIMAL = re.compile(r"-?(\d+|\d{1,3}(\.\d{3})+),\d+")
_GROUPED = re.compile(r"-?\d{1,3}\.\d{3}")


@dataclass(frozen=True, slots=True)
class Table:
    """A CSV file with a heading.

    Fields:
        path: of the file.
        columns: names in the heading.
        cells: text by column, a row each, without the space around it.
        lines: line of the file, from 1, where each row ends.
    """

    path: str
    columns: tuple[str, ...]
    cells: tuple[Mapping[str, str], ...]
    lines: tuple[int, ...]


def read_table(path: Path) -> Table:
    """CSV file at `path`.

    Raises:
        PlanError: it cannot be read, or has rows of different lengths.
    """
    source = str(path)
    try:
        text = decoded(read_bytes(path, _LARGEST))
    except OSError as error:
        reason = error.strerror or str(error)
        raise _error(source, 1, f"cannot be read: {reason}") from None
    except UnicodeDecodeError as error:
        raise _error(source, 1, f"is not UTF-8 text: {error.reason}") from None
    except ValueError:
        raise _error(source, 1, f"is larger than {_LARGEST}") from None
    text = re.sub(r"\Asep=.\r?\n", "", text)  # a hint for Excel
    if text.count("\n") > _MOST_LINES:
        raise _error(source, 1, f"has more than {_MOST_LINES:,} lines")
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=_separator(text), strict=True)
    rows: list[tuple[int, list[str]]] = []
    try:
        for cells in reader:
            stripped = [cell.strip() for cell in cells]
            if any(stripped):
                rows.append((reader.line_num, stripped))
    except csv.Error as error:
        raise _error(source, reader.line_num, f"is not valid CSV: {error}") from None
    if not rows:
        raise _error(source, 1, "is empty", "start with a header line of column names")
    rows = rows[_heading(rows) :]
    if reader.dialect.delimiter != ",":
        rows = _with_points(source, rows)
    return _table(source, rows)


def _heading(rows: list[tuple[int, list[str]]]) -> int:
    """Index of the row of column names: titles above it fill one cell at most [1]."""
    filled = [sum(map(bool, cells)) for _, cells in rows]
    return next((i for i, number in enumerate(filled) if number > 1), 0)


def _separator(text: str) -> str:
    """What stands between cells: spreadsheets of half of Europe write semicolons."""
    heading = re.sub(r'"[^"]*"', "", text.lstrip().partition("\n")[0])
    return max(",;\t", key=heading.count)


def _with_points(source: str, rows: list[tuple[int, list[str]]]) -> list[tuple[int, list[str]]]:
    """Rows with points for the decimal commas of tables without commas between."""
    has_commas = any(_DECIMAL.fullmatch(cell) for _, cells in rows for cell in cells)
    if not has_commas:
        return rows
    return [(line, [_number(source, line, c) for c in cells]) for line, cells in rows]


def _number(source: str, line: int, cell: str) -> str:
    """A cell of a table with decimal commas, with a point instead."""
    if _GROUPED.fullmatch(cell) and not cell.startswith("0."):
        raise _ambiguous(source, line, cell, cell.replace(".", ""), cell)
    if not _DECIMAL.fullmatch(cell):
        return cell
    whole, _, rest = cell.replace(".", "").partition(",")
    if len(rest) == 3 and whole.lstrip("-0") and "." not in cell:
        raise _ambiguous(source, line, cell, f"{whole}.{rest}", f"{whole}{rest}")
    return f"{whole}.{rest}"


def _ambiguous(source: str, line: int, cell: str, *meanings: str) -> PlanError:
    problem = f"{cell!r} is ambiguous: it may mean {' or '.join(meanings)}"
    return _error(source, line, problem, "write the intended value in one of these forms")


def _table(source: str, rows: list[tuple[int, list[str]]]) -> Table:
    line, columns = rows[0]
    twice = sorted({name for name in columns if columns.count(name) > 1})
    if twice:
        problem = f"duplicate column {twice[0]!r}"
        if not twice[0]:
            problem = "several columns have no name"
        raise _error(source, line, problem, "start with a header line of column names")
    faults = [
        Fault(
            "table",
            f"has {len(cells)} cells, but the header has {len(columns)}",
            given=f"{source}:{line}:1",
        )
        for line, cells in rows[1:]
        if len(cells) != len(columns)
    ]
    if len(rows) == 1:
        faults.append(Fault("table", "has no rows", given=f"{source}:{line}:1"))
    if faults:
        raise PlanError(faults, source)
    return Table(
        source,
        tuple(columns),
        tuple(dict(zip(columns, cells, strict=True)) for _, cells in rows[1:]),
        tuple(line for line, _ in rows[1:]),
    )


def _error(source: str, line: int, problem: str, remedy: str = "") -> PlanError:
    fault = Fault("table", problem, remedy, given=f"{source}:{line}:1")
    return PlanError([fault], source)
