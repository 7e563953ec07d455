"""Message schedules of recursive doubling and halving, in ⌈log₂ n⌉ rounds.

If the rank count is not a power of two, each excess rank of an all-reduce first reduces its buffer
into a partner's and receives the result from it at the end.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import (
    CollectiveStep,
    IntArray,
    block_ranges,
    make_step,
    reverse_steps,
)


def doubling_all_reduce(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a recursive-doubling all-reduce, which sends full buffers log₂ n times."""
    active_ranks, excess_ranks = _split_excess_ranks(num_ranks)
    position = np.arange(len(active_ranks))
    all_blocks = block_ranges(np.zeros_like(position), 1)
    steps = [
        make_step(
            active_ranks,
            active_ranks[position ^ (1 << bit)],
            size,
            all_blocks,
            num_blocks=1,
            accumulate=True,
        )
        for bit in range(len(active_ranks).bit_length() - 1)
    ]
    return _add_excess_steps(active_ranks, excess_ranks, size, steps, num_blocks=1)


def halving_doubling_all_reduce(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build Rabenseifner's all-reduce: recursive halving, then recursive doubling."""
    active_ranks, excess_ranks = _split_excess_ranks(num_ranks)
    # Bit-reversed order sends the largest messages the shortest distance.
    members = active_ranks[_bit_reversal_permutation(len(active_ranks))]
    steps = [
        *_halving_steps(members, size, accumulate=True),
        *reversed(_halving_steps(members, size, accumulate=False)),
    ]
    return _add_excess_steps(active_ranks, excess_ranks, size, steps, num_blocks=len(active_ranks))


def halving_reduce_scatter(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a recursive-halving reduce-scatter; rank r ends with block r."""
    return _halving_steps(np.arange(num_ranks), size, accumulate=True)


def doubling_all_gather(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a recursive-doubling all-gather; rank r starts with block r."""
    return _halving_steps(np.arange(num_ranks), size, accumulate=False)[::-1]


def bruck_all_gather(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build Bruck's all-gather: in round k, rank r sends to rank r - 2^k."""
    rank = np.arange(num_ranks)
    distances = [1 << bit for bit in range((num_ranks - 1).bit_length())]
    block_counts = [min(distance, num_ranks - distance) for distance in distances]
    return [
        make_step(
            rank,
            (rank - distance) % num_ranks,
            size * width / num_ranks,
            partial(_wrapped_blocks, width=width, num_ranks=num_ranks),
            num_blocks=num_ranks,
        )
        for distance, width in zip(distances, block_counts, strict=True)
    ]


def aggregated_reduce_scatter(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build NCCL's PAT reduce-scatter, which is Bruck's all-gather in reverse."""
    return reverse_steps(bruck_all_gather(num_ranks, size), accumulate=True)


def _wrapped_blocks(_repetition: int, *, width: int, num_ranks: int) -> IntArray:
    return (np.arange(num_ranks)[:, None] + np.arange(width)) % num_ranks


def _halving_steps(members: IntArray, size: float, *, accumulate: bool) -> list[CollectiveStep]:
    """Exchange halves, then quarters, until position i is left with block i.

    Without `accumulate`, the steps in reverse order form an all-gather: each position sends the
    blocks that it keeps instead of those that it gives away.
    """
    num_members = len(members)
    # `x & -distance` rounds x down to the start of its aligned run of `distance` blocks.
    position = np.arange(num_members)
    distances = [num_members >> bit for bit in range(1, num_members.bit_length())]
    return [
        make_step(
            members,
            members[position ^ distance],
            size * distance / num_members,
            block_ranges((position ^ distance if accumulate else position) & -distance, distance),
            num_blocks=num_members,
            accumulate=accumulate,
        )
        for distance in distances
    ]


def _split_excess_ranks(num_ranks: int) -> tuple[IntArray, IntArray]:
    """Split the ranks into 2^k active and the excess; excess i pairs with active i."""
    num_active = 1 << (num_ranks.bit_length() - 1)
    num_excess = num_ranks - num_active
    paired_ranks = np.arange(2 * num_excess)
    unpaired_ranks = np.arange(2 * num_excess, num_ranks)
    return np.concatenate([paired_ranks[::2], unpaired_ranks]), paired_ranks[1::2]


def _add_excess_steps(
    active_ranks: IntArray,
    excess_ranks: IntArray,
    size: float,
    steps: list[CollectiveStep],
    num_blocks: int,
) -> list[CollectiveStep]:
    if not len(excess_ranks):
        return steps
    partner = active_ranks[: len(excess_ranks)]
    all_blocks = block_ranges(np.zeros_like(excess_ranks), num_blocks)
    send = partial(make_step, size=size, blocks=all_blocks, num_blocks=num_blocks)
    return [send(excess_ranks, partner, accumulate=True), *steps, send(partner, excess_ranks)]


def _bit_reversal_permutation(length: int) -> IntArray:
    num_bits = length.bit_length() - 1
    position = np.arange(length)
    permutation = np.zeros(length, np.int64)
    for bit in range(num_bits):
        permutation |= (position >> bit & 1) << (num_bits - 1 - bit)
    return permutation
