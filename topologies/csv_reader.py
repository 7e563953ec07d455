"""Read the CSV tables of score files, keeping line numbers for errors."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.topologies.text_files import NotTextError, decode_text, read_bytes

_MAX_FILE_SIZE = "32 MB"
_MAX_LINES = 100_000  # that many rows take an hour to predict
_DECIMAL_COMMA = re.compile(r"-?(\d+|\d{1,3}(\.\d{3})+),\d+")
_TOTAL_LABELS = ("total", "totals", "grand total", "subtotal")
_STATISTIC_LABELS = ("sum", "average", "mean", "median")
_THOUSANDS_DOT = re.compile(r"-?\d{1,3}\.\d{3}")


@dataclass(frozen=True, slots=True)
class CsvTable:
    """A CSV file with a header.

    Fields:
        cells: For each row, the stripped text by column name.
        line_numbers: The 1-based line on which each row ends.
    """

    path: str
    columns: tuple[str, ...]
    cells: tuple[Mapping[str, str], ...]
    line_numbers: tuple[int, ...]


def read_csv_table(path: Path) -> CsvTable:
    """Read a CSV file, detecting its delimiter and decimal separator.

    Raises:
        PlanError: The file is unreadable, or its rows differ in length.
    """
    file_name = str(path)
    try:
        text = decode_text(read_bytes(path, _MAX_FILE_SIZE))
    except OSError as error:
        reason = error.strerror or str(error)
        raise _table_error(file_name, 1, f"cannot be read: {reason}") from None
    # Must precede ValueError, of which it is a subclass.
    except NotTextError as error:
        raise _table_error(file_name, error.line, str(error)) from None
    except ValueError:
        raise _table_error(file_name, 1, f"is larger than {_MAX_FILE_SIZE}") from None
    text = re.sub(r"\Asep=.\r?\n", "", text)  # a hint for Excel
    if text.count("\n") > _MAX_LINES:
        raise _table_error(file_name, 1, f"has more than {_MAX_LINES:,} lines")
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=_detect_delimiter(text), strict=True
    )
    numbered_rows: list[tuple[int, list[str]]] = []
    try:
        for cells in reader:
            stripped = [cell.strip() for cell in cells]
            if any(stripped):
                numbered_rows.append((reader.line_num, stripped))
    except csv.Error as error:
        raise _table_error(file_name, reader.line_num, f"is not valid CSV: {error}") from None
    if not numbered_rows:
        raise _table_error(file_name, 1, "is empty", "start with a header line of column names")
    numbered_rows = numbered_rows[_find_header_row(numbered_rows) :]
    numbered_rows[1:] = [row for row in numbered_rows[1:] if not _is_summary_row(row[1])]
    if reader.dialect.delimiter != ",":
        numbered_rows = _convert_decimal_commas(file_name, numbered_rows)
    return _build_table(file_name, numbered_rows)


def _find_header_row(rows: list[tuple[int, list[str]]]) -> int:
    """Return the header's index. Title rows above it fill at most one cell."""
    filled_counts = [sum(map(bool, cells)) for _, cells in rows]
    return next((i for i, num_filled in enumerate(filled_counts) if num_filled > 1), 0)


def _is_summary_row(cells: list[str]) -> bool:
    """Return whether a row is a spreadsheet's total or average, and so not a run."""
    label = next(filter(None, cells)).lower().rstrip(": ")
    # A complete row may be a run with such a name, as of a `sum` kernel.
    return label in _TOTAL_LABELS or (label in _STATISTIC_LABELS and not all(cells))


def _detect_delimiter(text: str) -> str:
    """Return the delimiter. Many European spreadsheets write semicolons."""
    header = re.sub(r'"[^"]*"', "", text.lstrip().partition("\n")[0])
    return max(",;\t", key=header.count)


def _convert_decimal_commas(
    source: str, rows: list[tuple[int, list[str]]]
) -> list[tuple[int, list[str]]]:
    has_decimal_commas = any(_DECIMAL_COMMA.fullmatch(cell) for _, cells in rows for cell in cells)
    if not has_decimal_commas:
        return rows
    return [
        (line, [_convert_decimal_comma(source, line, cell) for cell in cells])
        for line, cells in rows
    ]


def _convert_decimal_comma(source: str, line: int, cell: str) -> str:
    """Replace a cell's decimal comma by a point, rejecting ambiguous values."""
    if _THOUSANDS_DOT.fullmatch(cell) and not cell.startswith("0."):
        raise _ambiguity_error(source, line, cell, cell.replace(".", ""), cell)
    if not _DECIMAL_COMMA.fullmatch(cell):
        return cell
    integer_part, _, decimals = cell.replace(".", "").partition(",")
    # "1,234" could have a decimal comma or a thousands separator.
    if len(decimals) == 3 and integer_part.lstrip("-0") and "." not in cell:
        raise _ambiguity_error(
            source, line, cell, f"{integer_part}.{decimals}", f"{integer_part}{decimals}"
        )
    return f"{integer_part}.{decimals}"


def _ambiguity_error(source: str, line: int, cell: str, *meanings: str) -> PlanError:
    message = f"{cell!r} is ambiguous: it may mean {' or '.join(meanings)}"
    return _table_error(source, line, message, "write the intended value in one of these forms")


def _build_table(source: str, rows: list[tuple[int, list[str]]]) -> CsvTable:
    line, column_names = rows[0]
    duplicates = sorted({name for name in column_names if column_names.count(name) > 1})
    if duplicates:
        message = f"duplicate column {duplicates[0]!r}"
        if not duplicates[0]:
            message = "several columns have no name"
        raise _table_error(source, line, message, "start with a header line of column names")
    issues = [
        PlanIssue(
            "table",
            f"has {len(cells)} cells, but the header has {len(column_names)}",
            override=f"{source}:{line}:1",
        )
        for line, cells in rows[1:]
        if len(cells) != len(column_names)
    ]
    if len(rows) == 1:
        issues.append(PlanIssue("table", "has no rows", override=f"{source}:{line}:1"))
    if issues:
        raise PlanError(issues, source)
    return CsvTable(
        source,
        tuple(column_names),
        tuple(dict(zip(column_names, cells, strict=True)) for _, cells in rows[1:]),
        tuple(line for line, _ in rows[1:]),
    )


def _table_error(source: str, line: int, message: str, hint: str = "") -> PlanError:
    issue = PlanIssue("table", message, hint, override=f"{source}:{line}:1")
    return PlanError([issue], source)
