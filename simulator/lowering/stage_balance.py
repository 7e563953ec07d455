"""Balance pipeline stages by time, as evenly as the layer boundaries allow."""

from __future__ import annotations

from itertools import accumulate, pairwise

from rehearsal.topologies.units import Seconds


def balance_stages(
    block_times: tuple[Seconds, ...],
    num_stages: int,
    embedding_time: Seconds = 0.0,
    head_time: Seconds = 0.0,
) -> tuple[int, ...]:
    """Return the blocks per stage that minimize the time of the slowest stage.

    Dynamic programming finds T(k, j), that minimum for the first j blocks on k stages:

        T(k, j) = min over i < j of max(T(k - 1, i), time of blocks i … j - 1)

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
    num_blocks = len(block_times)
    prefix_time = [0.0, *accumulate(block_times)]
    bottleneck = [0.0, *(embedding_time + prefix_time[j] for j in range(1, num_blocks + 1))]
    dp_table = []
    for stage in range(1, num_stages):
        extra_time = head_time if stage == num_stages - 1 else 0.0
        next_bottleneck = [float("inf")] * (num_blocks + 1)
        i = stage
        for j in range(stage + 1, num_blocks + 1):
            # The first term rises with i and the second falls, so the best split is where they
            # cross. That point only moves right as j grows.
            while (
                i < j - 1 and bottleneck[i + 1] <= prefix_time[j] - prefix_time[i + 1] + extra_time
            ):
                i += 1
            next_bottleneck[j] = max(bottleneck[i], prefix_time[j] - prefix_time[i] + extra_time)
            if i < j - 1:
                next_bottleneck[j] = min(next_bottleneck[j], bottleneck[i + 1])
        bottleneck = next_bottleneck
        dp_table.append((stage, extra_time, next_bottleneck))
    boundaries = [num_blocks]
    for stage, extra_time, next_bottleneck in reversed(dp_table):  # ties: earliest split
        j = boundaries[-1]
        i = boundaries[-1] - 1
        while i > stage and prefix_time[j] - prefix_time[i - 1] + extra_time <= next_bottleneck[j]:
            i -= 1
        boundaries.append(i)
    boundaries.append(0)
    boundaries.reverse()
    return tuple(end - start for start, end in pairwise(boundaries))
