"""Message schedules of all-to-all, direct and neighbour exchanges, and the barrier.

In an all-to-all of n ranks, the data that rank s sends to rank d has the block index s · n + d.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import (
    CollectiveStep,
    IntArray,
    block_ranges,
    make_step,
)


def pairwise_partners(position: IntArray, group_size: int) -> list[IntArray]:
    """Return each position's partner in every round of a pairwise exchange.

    Partners are paired by XOR if `group_size` is a power of two. Otherwise round k sends to the
    position k ahead.
    """
    if group_size & (group_size - 1) == 0:
        return [position ^ distance for distance in range(1, group_size)]
    return [(position + distance) % group_size for distance in range(1, group_size)]


def pairwise_all_to_all(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build an all-to-all of n - 1 rounds with one partner per round."""
    rank = np.arange(num_ranks)
    return [
        make_step(
            rank,
            receiver,
            size / num_ranks,
            block_ranges(rank * num_ranks + receiver, 1),
            num_blocks=num_ranks**2,
        )
        for receiver in pairwise_partners(rank, num_ranks)
    ]


def direct_all_to_all(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build an all-to-all that issues all sends in one round."""
    sender, receiver = _all_pairs(num_ranks)
    blocks = block_ranges(sender * num_ranks + receiver, 1)
    step = make_step(sender, receiver, size / num_ranks, blocks, num_blocks=num_ranks**2)
    return [step] if num_ranks > 1 else []


def bruck_all_to_all(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build Bruck's all-to-all: in round k, rank r sends to rank r + 2^k.

    A block for the rank i positions ahead moves in round k if bit k of i is set.
    """
    rank = np.arange(num_ranks)
    distances = np.arange(num_ranks)
    steps = []
    for bit in range((num_ranks - 1).bit_length()):
        sent_distances = distances[distances >> bit & 1 == 1]
        steps.append(
            make_step(
                rank,
                (rank + (1 << bit)) % num_ranks,
                size * len(sent_distances) / num_ranks,
                partial(_bruck_blocks, sent_distances=sent_distances, bit=bit, num_ranks=num_ranks),
                num_blocks=num_ranks**2,
            )
        )
    return steps


def _bruck_blocks(
    _repetition: int, *, sent_distances: IntArray, bit: int, num_ranks: int
) -> IntArray:
    distance_covered = sent_distances % (1 << bit)
    source_rank = (np.arange(num_ranks)[:, None] - distance_covered) % num_ranks
    return source_rank * num_ranks + (source_rank + sent_distances) % num_ranks


def direct_reduce_scatter(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a single-round reduce-scatter; rank r ends with block r."""
    sender, receiver = _all_pairs(num_ranks)
    message_bytes = size / num_ranks
    blocks = block_ranges(receiver, 1)
    step = make_step(sender, receiver, message_bytes, blocks, num_blocks=num_ranks, accumulate=True)
    return [step] if num_ranks > 1 else []


def direct_all_gather(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a single-round all-gather; rank r starts with block r."""
    sender, receiver = _all_pairs(num_ranks)
    blocks = block_ranges(sender, 1)
    step = make_step(sender, receiver, size / num_ranks, blocks, num_blocks=num_ranks)
    return [step] if num_ranks > 1 else []


def _all_pairs(num_ranks: int) -> tuple[IntArray, IntArray]:
    sender, offset = np.divmod(np.arange(num_ranks * (num_ranks - 1)), num_ranks - 1)
    return sender, (sender + offset + 1) % num_ranks


def neighbour_exchange(
    num_ranks: int, size: float, *, pairs: tuple[tuple[int, int], ...]
) -> list[CollectiveStep]:
    """Build one round in which the sender of each pair sends `size` bytes.

    Without `pairs`, every rank sends to both of its neighbours on a ring.
    """
    rank = np.arange(num_ranks)
    sender = np.concatenate([rank, rank])
    receiver = np.concatenate([(rank + 1) % num_ranks, (rank - 1) % num_ranks])
    if pairs:
        sender, receiver = np.array(pairs, np.int64).T
    elif num_ranks == 1:
        return []
    blocks = block_ranges(np.arange(len(sender)), 1)
    return [make_step(sender, receiver, size, blocks, num_blocks=len(sender))]


def barrier(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a dissemination barrier: in round k, rank r signals rank r + 2^k."""
    rank = np.arange(num_ranks)
    no_blocks = block_ranges(np.zeros(num_ranks, np.int64), 0)
    return [
        make_step(rank, (rank + (1 << bit)) % num_ranks, 0.0 * size, no_blocks, num_blocks=1)
        for bit in range((num_ranks - 1).bit_length())
    ]
