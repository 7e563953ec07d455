"""Format the number of layers per pipeline stage."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby


def format_stage_sizes(sizes: Sequence[int]) -> str:
    """Format the layers per stage, abbreviating runs of equal stages.

    >>> format_stage_sizes([3, 4, 4, 4, 2, 2]), format_stage_sizes([8, 8])
    ('3, 4 (3 stages), 2, 2', '8')
    """
    if len(set(sizes)) == 1:
        return str(sizes[0])
    runs = ((size, len(list(run))) for size, run in groupby(sizes))
    return ", ".join(
        f"{size} ({count} stages)" if count > 2 else ", ".join([str(size)] * count)
        for size, count in runs
    )
