"""Layers per pipeline stage, as reports show them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby


def stage_list(sizes: Sequence[int]) -> str:
    """Layers per stage, with runs of equal stages shortened.

    >>> stage_list([3, 4, 4, 4, 2, 2]), stage_list([8, 8])
    ('3, 4 (3 stages), 2, 2', '8')
    """
    if len(set(sizes)) == 1:
        return str(sizes[0])
    runs = ((size, len(list(run))) for size, run in groupby(sizes))
    return ", ".join(
        f"{size} ({count} stages)" if count > 2 else ", ".join([str(size)] * count)
        for size, count in runs
    )
