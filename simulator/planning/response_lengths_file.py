"""Read the measured response lengths that `rollout.lengths_file` names.

The file is a list of numbers or a table. A table's header names the column of lengths. Without a
header, every number is a length, except a first column of row numbers.
"""

from __future__ import annotations

import csv
import re
import unicodedata
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.topologies.text_files import decode_text, read_bytes

_MAX_FILE_SIZE = "20 MB"
_MAX_LENGTH = 1e9
_MIN_NUMBERED_ROWS = 3
_NUMBER = re.compile(r"[+-]?[0-9]+(\.[0-9]*)?(e[+-]?[0-9]+)?", re.IGNORECASE)
_VALUE = re.compile(r"[\d\s,.'_e+-]+|nan|-?inf(inity)?|n/?a|null|#.*", re.IGNORECASE)
_COMMENT = re.compile(r"#(?!N/A|[A-Z/0]+[!?]).*")  # a spreadsheet's errors are values
_THOUSANDS = re.compile(r"([1-9][0-9]{0,2})[,'_\s]([0-9]{3}(\.0+)?)")
_LIKELY_THOUSANDS = re.compile(r"(?<![0-9,])[1-9][0-9]?,[0-9]{3}(?!,?[0-9])")
_LENGTH_NAME = re.compile(r"len|token", re.IGNORECASE)
_RESPONSE_NAME = re.compile(r"resp|complet|output|gen|answer", re.IGNORECASE)
_OTHER_NAME = re.compile(r"prompt|input|total|max", re.IGNORECASE)
_COUNT_NAME = re.compile(r"counts?|freq(uency)?", re.IGNORECASE)
_SUMMARY_NAME = re.compile(r"(total|sum|mean|average):?", re.IGNORECASE)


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
    except (UnicodeDecodeError, csv.Error):
        raise ValueError("it is not a text file") from None


@lru_cache(maxsize=2)
def _parse_lengths(text: str) -> Sequence[int]:
    rows = _split_rows(unicodedata.normalize("NFKC", text))
    start = next((i for i, row in enumerate(rows) if not _is_heading(row)), len(rows))
    (_, heading, header), rows = rows[start - 1] if start else _Row(0, "", []), rows[start:]
    if not rows:
        raise ValueError("it holds no lengths")
    # Words with only spaces between them may be the name of a single column.
    is_one_name = header == heading.split() and any(len(row.cells) == 1 for row in rows)
    if len(header) > 1 and not is_one_name:
        rows = _select_column(header, rows)
    elif _has_row_numbers(rows):
        rows = [row._replace(cells=row.cells[1:]) for row in rows]
    elif "[" not in text:
        rows = _join_thousands(rows, is_column=len(header) == 1)
    cells = [(row.line_number, cell) for row in rows for cell in row.cells if cell]
    if not cells:
        raise ValueError("it holds no lengths")
    has_decimals = all("." in cell for _, cell in cells)
    return tuple(_parse_length(cell, line, has_decimals=has_decimals) for line, cell in cells)


def _split_rows(text: str) -> list[_Row]:
    """Split the lines that have content at the first delimiter that they contain."""
    rows = []
    for line_number, line in enumerate(text.splitlines(), start=1):
        content = re.sub(r"[\[\]]", " ", _COMMENT.sub("", line)).strip(" |")
        unquoted = re.sub(r'"[^"]*"', "", content)
        delimiter = next((mark for mark in "\t;|," if mark in unquoted), " ")
        (cells,) = csv.reader([content], delimiter=delimiter, skipinitialspace=True)
        cells = [cell.strip() for cell in cells]
        if re.search(r"\w", content) and not _SUMMARY_NAME.fullmatch(cells[0]):
            rows.append(_Row(line_number, content.strip(), cells))
    return rows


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


def _select_column(header: list[str], rows: Sequence[_Row]) -> list[_Row]:
    """Return the rows with only the column that their header names as the responses' lengths."""
    if _has_row_numbers(rows) and all(len(row.cells) == len(header) + 1 for row in rows):
        header = header if not rows[0].cells[-1] else ["", *header]  # R and pandas omit that name
    if any(map(_COUNT_NAME.fullmatch, header)):
        raise ValueError("it looks like a histogram, but each response needs its own row")
    columns = [index for index, name in enumerate(header) if name and not _OTHER_NAME.search(name)]
    columns = [index for index in columns if index or not _has_row_numbers(rows)]
    for pattern in (_LENGTH_NAME, _RESPONSE_NAME):
        columns = [index for index in columns if pattern.search(header[index])] or columns
    if len(columns) != 1:
        names = ", ".join(map(format_value, header))
        raise ValueError(f"exactly one of its columns must be named response_length, not {names}")
    (column,) = columns
    for row in rows:
        if len(row.cells) <= column or any(row.cells[len(header) :]):
            problem = f"{len(row.cells)} values do not match the {len(header)} columns"
            raise ValueError(f"line {row.line_number}: {problem}")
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
