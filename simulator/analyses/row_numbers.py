"""Name the rows of a table whose first column numbers them."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.parsing.name_matching import join_names


def name_numbered_rows(rows: Sequence[int]) -> str:
    """Name rows by their numbers, given their indices.

    >>> name_numbered_rows([2]), name_numbered_rows([3, 0])
    ('row 3', 'rows 1 and 4')
    """
    numbers = [str(row + 1) for row in sorted(rows)]
    return f"{'rows' if numbers[1:] else 'row'} {join_names(numbers, 'and')}"
