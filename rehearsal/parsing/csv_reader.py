"""Read CSV tables as spreadsheets save them, keeping line numbers for errors.

`csv.Sniffer`, pandas and clevercsv each read a row of totals as data.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from rehearsal.parsing.text_files import NotTextError, decode_text, read_bytes

_MAX_FILE_SIZE = "32 MB"
_MAX_LINES = 100_000  # that many rows take an hour to predict
_SAMPLE_LENGTH = 100_000  # characters that decide the delimiter
# A hint for Excel, or the fence of a table that was pasted from Markdown.
_MARKUP_LINE = re.compile(r"^(sep=.|```\w*)(?=\r?$)", re.MULTILINE)
_DECIMAL_COMMA = re.compile(r"-?(\d+|\d{1,3}(\.\d{3})+),\d+")
_TOTAL_LABELS = ("total", "totals", "grand total", "subtotal")
_STATISTIC_LABELS = ("sum", "average", "mean", "median")
_THOUSANDS_DOT = re.compile(r"-?\d{1,3}\.\d{3}")


class CsvIssue(NamedTuple):
    """A problem in one line of a table."""

    line: int
    problem: str
    hint: str = ""


class CsvError(ValueError):
    """Raised for a table that cannot be read; the arguments are `CsvIssue`s."""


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
        CsvError: The file is unreadable, or its rows differ in length.
    """
    try:
        text = decode_text(read_bytes(path, _MAX_FILE_SIZE))
    except OSError as error:
        reason = error.strerror or str(error)
        raise _table_error(1, f"cannot be read: {reason}") from None
    # Must precede ValueError, of which it is a subclass.
    except NotTextError as error:
        raise _table_error(error.line, str(error)) from None
    except ValueError:
        raise _table_error(1, f"is larger than {_MAX_FILE_SIZE}") from None
    if text.count("\n") > _MAX_LINES:
        raise _table_error(1, f"has more than {_MAX_LINES:,} lines")
    rows = split_rows(text)
    if not rows:
        raise _table_error(1, "is empty", "start with a header line of column names")
    rows = rows[_find_header_row(rows) :]
    rows[1:] = [row for row in rows[1:] if not is_summary_row(row[1])]
    if _detect_delimiter(text) != ",":
        rows = _convert_decimal_commas(rows)
    return _build_table(str(path), rows)


def split_rows(text: str) -> list[tuple[int, list[str]]]:
    """Return the line number and the stripped cells of each row that is not empty.

    Raises:
        CsvError: A quotation mark is misplaced, or a cell is too long.
    """
    text = _MARKUP_LINE.sub("", text)
    lines = io.StringIO(text, newline="")
    reader = csv.reader(
        lines, delimiter=_detect_delimiter(text), skipinitialspace=True, strict=True
    )
    try:
        rows = [(reader.line_num, [cell.strip() for cell in cells]) for cells in reader]
    except csv.Error as error:
        raise _table_error(reader.line_num, f"is not valid CSV: {error}") from None
    return [(line, cells) for line, cells in rows if any(cells)]


def _find_header_row(rows: list[tuple[int, list[str]]]) -> int:
    """Return the header's index. Title rows above it fill at most one cell."""
    filled_counts = [sum(map(bool, cells)) for _, cells in rows]
    return next((i for i, num_filled in enumerate(filled_counts) if num_filled > 1), 0)


def is_summary_row(cells: list[str], *, has_names: bool = True) -> bool:
    """Return whether a row is a spreadsheet's total or average, and so not data.

    Args:
        has_names: Whether a complete row may have such a name, as the run of a `sum` kernel does.
    """
    label = next(filter(None, cells)).lower().rstrip(": ")
    may_be_name = has_names and all(cells)
    return label in _TOTAL_LABELS or (label in _STATISTIC_LABELS and not may_be_name)


def _detect_delimiter(text: str) -> str:
    """Return the delimiter that most lines have. Many European spreadsheets write semicolons."""
    sample = re.sub(r'"[^"]*"', "", text[:_SAMPLE_LENGTH])
    lines = sample.splitlines()
    return max("\t;,", key=lambda mark: (sum(mark in line for line in lines), sample.count(mark)))


def _convert_decimal_commas(rows: list[tuple[int, list[str]]]) -> list[tuple[int, list[str]]]:
    has_decimal_commas = any(_DECIMAL_COMMA.fullmatch(cell) for _, cells in rows for cell in cells)
    if not has_decimal_commas:
        return rows
    return [(line, [_convert_decimal_comma(line, cell) for cell in cells]) for line, cells in rows]


def _convert_decimal_comma(line: int, cell: str) -> str:
    """Replace a cell's decimal comma by a point, rejecting ambiguous values."""
    if _THOUSANDS_DOT.fullmatch(cell) and not cell.startswith("0."):
        raise _ambiguity_error(line, cell, cell.replace(".", ""), cell)
    if not _DECIMAL_COMMA.fullmatch(cell):
        return cell
    integer_part, _, decimals = cell.replace(".", "").partition(",")
    # "1,234" could have a decimal comma or a thousands separator.
    if len(decimals) == 3 and integer_part.lstrip("-0") and "." not in cell:
        raise _ambiguity_error(
            line, cell, f"{integer_part}.{decimals}", f"{integer_part}{decimals}"
        )
    return f"{integer_part}.{decimals}"


def _ambiguity_error(line: int, cell: str, *meanings: str) -> CsvError:
    message = f"{cell!r} is ambiguous: it may mean {' or '.join(meanings)}"
    return _table_error(line, message, "write the intended value in one of these forms")


def _build_table(source: str, rows: list[tuple[int, list[str]]]) -> CsvTable:
    line, column_names = rows[0]
    duplicates = sorted({name for name in column_names if column_names.count(name) > 1})
    if duplicates:
        message = f"duplicate column {duplicates[0]!r}"
        if not duplicates[0]:
            message = "several columns have no name"
        raise _table_error(line, message, "start with a header line of column names")
    issues = [
        CsvIssue(line, f"has {len(cells)} cells, but the header has {len(column_names)}")
        for line, cells in rows[1:]
        if len(cells) != len(column_names)
    ]
    if len(rows) == 1:
        issues.append(CsvIssue(line, "has no rows"))
    if issues:
        raise CsvError(*issues)
    return CsvTable(
        source,
        tuple(column_names),
        tuple(dict(zip(column_names, cells, strict=True)) for _, cells in rows[1:]),
        tuple(line for line, _ in rows[1:]),
    )


def _table_error(line: int, message: str, hint: str = "") -> CsvError:
    return CsvError(CsvIssue(line, message, hint))
