"""Cutting a model where its stages take equally long, as nearly as layers allow."""

from __future__ import annotations

from itertools import accumulate, pairwise

from rehearsal.topologies.units import Seconds


def balanced_sizes(
    blocks: tuple[Seconds, ...], num_stages: int, before: Seconds = 0.0, after: Seconds = 0.0
) -> tuple[int, ...]:
    """Number of blocks in each stage when the slowest stage is fastest.

    The least over contiguous cuts of the longest stage, by dynamic programming:

        T(k, j) = min over i < j of max(T(k - 1, i), time of blocks i … j - 1)

    Args:
        blocks: time of each block's passes, in order [s].
        num_stages: at most as many as blocks [1].
        before: what the first stage does beside its blocks [s].
        after: what the last stage does beside its blocks [s].

    Source: derived above.

    >>> balanced_sizes((1.0, 1.0, 1.0, 1.0, 1.0, 1.0), 3, after=1.0)
    (2, 2, 2)
    >>> balanced_sizes((1.0, 1.0, 1.0, 1.0, 1.0, 1.0), 3, after=1.5)
    (2, 3, 1)
    """
    count = len(blocks)
    until = [0.0, *accumulate(blocks)]
    longest = [0.0, *(before + until[j] for j in range(1, count + 1))]
    rows = []
    for stage in range(1, num_stages):
        extra = after if stage == num_stages - 1 else 0.0
        row, i = [float("inf")] * (count + 1), stage
        for j in range(stage + 1, count + 1):
            # The first term rises with i and the second falls, so the best cut is where
            # they cross, and that place only moves on as j grows.
            while i < j - 1 and longest[i + 1] <= until[j] - until[i + 1] + extra:
                i += 1
            row[j] = max(longest[i], until[j] - until[i] + extra)
            if i < j - 1:
                row[j] = min(row[j], longest[i + 1])
        longest = row
        rows.append((stage, extra, row))
    ends = [count]
    for stage, extra, row in reversed(rows):  # of equal cuts, the earliest
        j, i = ends[-1], ends[-1] - 1
        while i > stage and until[j] - until[i - 1] + extra <= row[j]:
            i -= 1
        ends.append(i)
    ends.append(0)
    ends.reverse()
    return tuple(end - begin for begin, end in pairwise(ends))
