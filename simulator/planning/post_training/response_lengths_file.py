"""Read the measured response lengths that `rollout.lengths_file` names.

The file is a list of numbers or a table. A table's header names the column of lengths. Without a
header, every number is a length, except a first column of row numbers. A histogram is refused.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from functools import lru_cache
from math import isclose
from pathlib import Path
from typing import NamedTuple

from rehearsal.parsing.csv_reader import CsvError, is_summary_row, split_rows
from rehearsal.parsing.text_files import decode_text, read_bytes
from rehearsal.parsing.toml_section import format_value

_MAX_FILE_SIZE = "20 MB"
_MAX_LENGTH = 1e9
_MIN_NUMBERED_ROWS = 3
_NUMBER = re.compile(r"[+-]?[0-9]+(\.[0-9]*)?(e[+-]?[0-9]+)?", re.IGNORECASE)
_VALUE = re.compile(r"[\d\s,.'_e+-]+|nan|-?inf(inity)?|n/?a|null|#.*", re.IGNORECASE)
# Quoted text has no comments, and a spreadsheet's errors are values.
_COMMENT = re.compile(r'(?P<quoted>"[^"]*")|#(?!N/A|[A-Z/0]+[!?]).*')
_QUOTED = re.compile(r'"[^"]*"')
_THOUSANDS = re.compile(r"([1-9][0-9]{0,2})[,'_\s]([0-9]{3}(\.0+)?)")
_LIKELY_THOUSANDS = re.compile(r"(?<![0-9,])[1-9][0-9]?,[0-9]{3}(?!,?[0-9])")
_LENGTH_NAME = re.compile(r"len|token", re.IGNORECASE)
_RESPONSE_NAME = re.compile(r"resp|complet|output|gen|answer", re.IGNORECASE)
_OTHER_NAME = re.compile(r"prompt|input|total|max", re.IGNORECASE)
_COUNT_NAME = re.compile(r"n|num|counts?|freq(uency)?|weights?", re.IGNORECASE)
_SHARE_NAME = re.compile(r"%|count|freq|share|perc|pct|frac|prob|dens", re.IGNORECASE)
_SHARE_TOLERANCE = 0.05  # of the sum of rounded shares
_ROW_NAME = re.compile(
    r"(?<![a-z])(u?id|idx|index|step|row|epoch|time|date|seed|rank|reward|score)s?(?![a-z])"
    r"|prompt|input|question|total|max|^(sample|example)$|^unnamed",
    re.IGNORECASE,
)
"""Columns that describe one response, and so cannot count responses."""
_HISTOGRAM = "it looks like a histogram, but each response needs its own row"


class _Row(NamedTuple):
    line_number: int
    text: str
    cells: list[str]


def read_response_lengths(path: str) -> Sequence[int]:
    """Return the lengths in a text file, a table or a JSON array. `#` starts a comment.

    Raises:
        ValueError: The file cannot be read, is ambiguous, or holds anything but positive integers.
    """
    try:
        return _parse_lengths(decode_text(read_bytes(Path(path), _MAX_FILE_SIZE)))
    except OSError as error:
        raise ValueError(error.strerror or str(error)) from None
    except CsvError as error:
        (issue,) = error.args
        raise ValueError(f"line {issue.line} {issue.problem}") from None


@lru_cache(maxsize=2)
def _parse_lengths(text: str) -> Sequence[int]:
    rows = _split_rows(unicodedata.normalize("NFKC", text))
    start = next((i for i, row in enumerate(rows) if not _is_heading(row)), len(rows))
    _, heading, header = rows[start - 1] if start else _Row(0, "", [])
    rows = rows[start:]
    if not rows:
        raise ValueError("it holds no lengths")
    # Words with only spaces between them may be the name of a single column.
    is_one_name = header == heading.split() and any(len(row.cells) == 1 for row in rows)
    if len(header) > 1 and not is_one_name:
        rows = _select_column(header, rows)
    else:
        if _has_row_numbers(rows):
            rows = [row._replace(cells=row.cells[1:]) for row in rows]
        elif "[" not in text:
            rows = _join_thousands(rows, is_column=len(header) == 1)
        _check_unnamed_columns(rows, text)
    cells = [(row.line_number, cell) for row in rows for cell in row.cells if cell]
    if not cells:
        raise ValueError("it holds no lengths")
    has_decimals = all("." in cell for _, cell in cells)
    return tuple(_parse_length(cell, line, has_decimals=has_decimals) for line, cell in cells)


def _split_rows(text: str) -> list[_Row]:
    """Return the rows of a CSV table, or of a list or table that is printed with spaces or bars."""
    text = _COMMENT.sub(r"\g<quoted>", "\n".join(text.splitlines()))
    lines = [*map(_to_csv_line, text.split("\n"))]
    rows = []
    for line_number, cells in split_rows("\n".join(lines)):
        line = lines[line_number - 1].strip()
        values = line.split() if cells == [line] else cells
        if re.search(r"\w", "".join(values)) and not is_summary_row(values, has_names=False):
            rows.append(_Row(line_number, line, values))
    return rows


def _to_csv_line(line: str) -> str:
    """Remove a list's brackets, and put tabs for Markdown's bars and R's spaces between cells."""
    line = re.sub(r"[\[\]]", " ", line).strip(" |")
    if '"' in line and not re.search("[\t;,|]", _QUOTED.sub("", line)):
        return "\t".join(re.findall(rf"{_QUOTED.pattern}|\S+", line))
    return "\t".join(cell.strip(" ") for cell in line.split("|"))


def _is_heading(row: _Row) -> bool:
    """Return whether a row is a title, or has the names that a user or pandas gave the columns."""
    cells = [cell for cell in row.cells if cell]
    has_number = any(map(_VALUE.fullmatch, cells))
    is_sentence = row.cells == row.text.split() and sum(map(str.isalpha, cells)) > 1
    return not has_number or is_sentence or cells == ["0"]


def _has_row_numbers(rows: Sequence[_Row]) -> bool:
    """Return whether the first of several columns counts up from 0 or 1."""
    if len(rows) < _MIN_NUMBERED_ROWS or any(len(row.cells) == 1 for row in rows):
        return False
    labels = [row.cells[0].rstrip(":)") for row in rows]
    numbers = [float(label) for label in labels if _NUMBER.fullmatch(label)]
    return any(numbers == [*range(first, first + len(rows))] for first in (0, 1))


def _check_unnamed_columns(rows: Sequence[_Row], text: str) -> None:
    """Refuse pairs of numbers without a header: the second may be a count or another length."""
    widths = {sum(map(bool, row.cells)) for row in rows}
    is_nested = re.search(r"\[\s*\[[^][,]+,[^][,]+\]", text)
    # With three columns, a histogram gives both edges of each bin.
    is_binned = widths == {3} and all(_is_sorted(_list_numbers(rows, k)) for k in (0, 1))
    is_table = len(rows) > 1 and "[" not in text  # a flat list may wrap at any width
    if is_nested or (is_table and (widths == {2} or is_binned)):
        raise ValueError("its columns have no names, so it may be a histogram")


def _list_numbers(rows: Sequence[_Row], column: int) -> list[float]:
    """Return the numbers in a column; none if any of its cells is not a number."""
    cells = [re.sub(r"[,%]", "", "".join(row.cells[column : column + 1])) for row in rows]
    return [*map(float, cells)] if all(map(_NUMBER.fullmatch, cells)) else []


def _is_sorted(numbers: list[float]) -> bool:
    return sorted(numbers) in (numbers, numbers[::-1])


def _may_count(name: str, numbers: list[float], *, are_lengths_sorted: bool) -> bool:
    """Return whether a column may hold counts, or shares that are plain, cumulative or per bin."""
    if min(numbers, default=-1) < 0 or (set(numbers) <= {0, 1} and not are_lengths_sorted):
        return False
    is_density = are_lengths_sorted and sum(numbers) < 1
    totals = [sum(numbers), max(numbers)] if _is_sorted(numbers) else [sum(numbers)]
    is_whole = any(
        isclose(x, whole, rel_tol=_SHARE_TOLERANCE) for x in totals for whole in (1, 100)
    )
    is_named = bool(_SHARE_NAME.search(name))
    return all(map(float.is_integer, numbers)) or is_whole or is_density or is_named


def _is_histogram(header: list[str], rows: Sequence[_Row], column: int) -> bool:
    """Return whether another column may count the responses that have each length.

    A histogram lists each length once, and is sorted by length or by count.
    """
    lengths = _list_numbers(rows, column)
    if len(set(lengths)) < len(lengths):
        return False
    for index, name in enumerate(header):
        counts = _list_numbers(rows, index)
        is_row_number = index == 0 and (not name or _has_row_numbers(rows))
        is_known = _ROW_NAME.search(name) and name.lower() != "total"
        if index == column or is_row_number or is_known:
            continue
        is_shaped = len(header) == 2 or _is_sorted(lengths) or _is_sorted(counts)
        if is_shaped and _may_count(name, counts, are_lengths_sorted=_is_sorted(lengths)):
            return True
    return False


def _select_column(header: list[str], rows: Sequence[_Row]) -> list[_Row]:
    """Return the rows with only the column that their header names as the responses' lengths."""
    if _has_row_numbers(rows) and all(len(row.cells) == len(header) + 1 for row in rows):
        header = header if not rows[0].cells[-1] else ["", *header]  # R and pandas omit that name
    for index in range(_has_row_numbers(rows), len(header)):  # `n` may number the rows
        if _COUNT_NAME.fullmatch(header[index]) and min(_list_numbers(rows, index), default=0) >= 0:
            raise ValueError(_HISTOGRAM)
    columns = [index for index, name in enumerate(header) if name and not _OTHER_NAME.search(name)]
    columns = [index for index in columns if index or not _has_row_numbers(rows)]
    for pattern in (_LENGTH_NAME, _RESPONSE_NAME):
        columns = [index for index in columns if pattern.search(header[index])] or columns
    if len(columns) != 1:
        listed = ", ".join(map(format_value, header))
        raise ValueError(f"exactly one of its columns must be named response_length, not {listed}")
    (column,) = columns
    for row in rows:
        if len(row.cells) <= column or any(row.cells[len(header) :]):
            problem = f"{len(row.cells)} values do not match the {len(header)} columns"
            raise ValueError(f"line {row.line_number}: {problem}")
    if _is_histogram(header, rows, column):
        raise ValueError(f"{_HISTOGRAM}; if it is not, keep only the column {header[column]}")
    return [row._replace(cells=[row.cells[column]]) for row in rows]


def _join_thousands(rows: Sequence[_Row], *, is_column: bool) -> list[_Row]:
    """Read `1,124` as one number in a single column, and refuse it in a list."""
    is_column = is_column or any(len(row.cells) == 1 for row in rows[:-1])
    if is_column and all(len(row.cells) == 1 or _THOUSANDS.fullmatch(row.text) for row in rows):
        return [row._replace(cells=[",".join(row.cells)]) for row in rows]
    for row in rows:
        if (match := _LIKELY_THOUSANDS.search(row.text)) and match[0] not in row.cells:
            problem = f"{match[0]} may be one length or two; remove the comma or add a space"
            raise ValueError(f"line {row.line_number}: {problem}")
    return [row._replace(cells=" ".join(row.cells).split(" ")) for row in rows]


def _parse_length(cell: str, line_number: int, *, has_decimals: bool) -> int:
    text = match[1] + match[2] if (match := _THOUSANDS.fullmatch(cell)) else cell
    value = float(text) if _NUMBER.fullmatch(text) else 0.0
    may_be_thousands = text.endswith(".000") and not has_decimals
    if may_be_thousands or not (0 < value < _MAX_LENGTH and value.is_integer()):
        raise ValueError(f"line {line_number}: {format_value(cell)} is not a positive integer")
    return int(value)
