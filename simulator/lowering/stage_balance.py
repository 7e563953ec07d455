"""Balance pipeline stages by time, as evenly as the layer boundaries allow."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from math import inf
from typing import NamedTuple

from rehearsal.units import Seconds


class StageCost(NamedTuple):
    """What blocks would take in one stage, and how many it can hold.

    Fields:
        prefix_times: For each j, the forward and backward time of the first j blocks [s].
        extra_time: The time of the stage's other layers, such as the head [s].
    """

    prefix_times: Sequence[Seconds]
    extra_time: Seconds
    min_blocks: int
    max_blocks: int


@lru_cache(maxsize=1024)  # the layouts of a search share a few sets of relative times
def balance_stages(
    block_times: tuple[Seconds, ...],
    num_stages: int,
    embedding_time: Seconds = 0.0,
    head_time: Seconds = 0.0,
) -> tuple[int, ...]:
    """Return the blocks per stage that minimize the time of the slowest stage, on equal GPUs.

    Args:
        block_times: Forward and backward time of each block, in order [s].
        num_stages: At most the number of blocks.
        embedding_time: Extra time of the first stage [s].
        head_time: Extra time of the last stage [s].

    >>> balance_stages((1.0, 1.0, 1.0, 1.0, 1.0, 1.0), 3, head_time=1.0)
    (2, 2, 2)
    >>> balance_stages((1.0, 1.0, 1.0, 1.0, 1.0, 1.0), 3, head_time=1.5)
    (2, 3, 1)
    """
    middle = StageCost([0.0, *accumulate(block_times)], 0.0, 1, len(block_times))
    stages = [middle] * num_stages
    stages[-1] = middle._replace(extra_time=head_time)
    stages[0] = middle._replace(extra_time=embedding_time)
    return split_blocks(stages)


def split_blocks(stages: Sequence[StageCost]) -> tuple[int, ...]:
    """Return the blocks per stage that minimize the time of the slowest; empty if none fit.

    Dynamic programming finds T(k, j), that minimum for the first j blocks on k stages:

        T(k, j) = min over i < j of max(T(k - 1, i), time of blocks i … j - 1 in stage k)

    >>> fast, slow = ([0.0, *accumulate([time] * 6)] for time in (1.0, 2.0))
    >>> split_blocks([StageCost(fast, 0.0, 1, 6), StageCost(slow, 0.0, 1, 6)])
    (4, 2)
    >>> split_blocks([StageCost(fast, 0.0, 1, 3), StageCost(slow, 0.0, 1, 6)])
    (3, 3)
    """
    num_blocks = len(stages[0].prefix_times) - 1
    bottlenecks = [[0.0, *[inf] * num_blocks]]
    fewest = most = 0  # of the blocks that the earlier stages can hold
    num_reserved = sum(stage.min_blocks for stage in stages)  # for the later stages
    for prefix_time, extra_time, min_blocks, max_blocks in stages:
        if max_blocks < min_blocks:
            return ()
        bottleneck = bottlenecks[-1]
        next_bottleneck = [inf] * (num_blocks + 1)
        num_reserved -= min_blocks
        i = fewest
        for j in range(fewest + min_blocks, min(most + max_blocks, num_blocks - num_reserved) + 1):
            i = max(i, j - max_blocks)
            last = min(j - min_blocks, most)
            # The first term rises with i and the second falls, so the best split is where they
            # cross. That point only moves right as j grows.
            while (
                i < last and bottleneck[i + 1] <= prefix_time[j] - prefix_time[i + 1] + extra_time
            ):
                i += 1
            next_bottleneck[j] = max(bottleneck[i], prefix_time[j] - prefix_time[i] + extra_time)
            if i < last:
                next_bottleneck[j] = min(next_bottleneck[j], bottleneck[i + 1])
        bottlenecks.append(next_bottleneck)
        fewest += min_blocks
        most += max_blocks
    if bottlenecks[-1][num_blocks] == inf:
        return ()
    boundaries = [num_blocks]
    for index in reversed(range(len(stages))):
        limit = bottlenecks[index + 1][boundaries[-1]]
        boundaries.append(_find_start(stages[index], bottlenecks[index], boundaries[-1], limit))
    boundaries.reverse()
    return tuple(end - start for start, end in pairwise(boundaries))


def _find_start(stage: StageCost, earlier: Sequence[Seconds], end: int, limit: Seconds) -> int:
    """Return a stage's earliest first block that keeps it and earlier stages within `limit`."""
    prefix_time = stage.prefix_times
    for start in range(max(end - stage.max_blocks, 0), end - stage.min_blocks + 1):
        own_time = prefix_time[end] - prefix_time[start] + stage.extra_time
        if own_time <= limit and earlier[start] <= limit:
            return start
    raise AssertionError("the limit is the time of some split")
