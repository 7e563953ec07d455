"""Message schedules of ring collectives, in which each rank sends to the next.

Rings of equal length run concurrently in one round. They span all ranks for multi-ring and
bidirectional-ring, and one node or row for hierarchical and torus-2d.
"""

from __future__ import annotations

from functools import partial
from math import gcd

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import CollectiveStep, IntArray, make_step

RingOrders = tuple[tuple[int, ...], ...]


def reduce_scatter(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a ring reduce-scatter; rank r ends with block r."""
    return _concurrent_pass(np.arange(num_ranks)[None, :], size, accumulate=True)


def all_gather(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a ring all-gather; rank r starts with block r."""
    return _concurrent_pass(np.arange(num_ranks)[None, :], size, accumulate=False)


def all_reduce(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a ring all-reduce: reduce-scatter, then all-gather."""
    return [*reduce_scatter(num_ranks, size), *all_gather(num_ranks, size)]


def bidirectional_reduce_scatter(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a reduce-scatter on two opposite rings that each carry half of every shard."""
    return _concurrent_pass(_opposite_rings(num_ranks), size, accumulate=True)


def bidirectional_all_gather(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build an all-gather on two opposite rings that each carry half of every shard."""
    return _concurrent_pass(_opposite_rings(num_ranks), size, accumulate=False)


def bidirectional_all_reduce(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build an all-reduce on two opposite rings that each carry half the buffer."""
    return _concurrent_all_reduce(_opposite_rings(num_ranks), size)


def multi_ring_reduce_scatter(
    num_ranks: int, size: float, *, num_rings: int, orders: RingOrders
) -> list[CollectiveStep]:
    """Build a reduce-scatter on concurrent rings that split every shard evenly."""
    return _concurrent_pass(_list_rings(num_ranks, num_rings, orders), size, accumulate=True)


def multi_ring_all_gather(
    num_ranks: int, size: float, *, num_rings: int, orders: RingOrders
) -> list[CollectiveStep]:
    """Build an all-gather on concurrent rings that split every shard evenly."""
    return _concurrent_pass(_list_rings(num_ranks, num_rings, orders), size, accumulate=False)


def multi_ring_all_reduce(
    num_ranks: int, size: float, *, num_rings: int, orders: RingOrders
) -> list[CollectiveStep]:
    """Build an all-reduce on concurrent rings that split the buffer evenly."""
    return _concurrent_all_reduce(_list_rings(num_ranks, num_rings, orders), size)


def _opposite_rings(num_ranks: int) -> IntArray:
    forward = np.arange(num_ranks)
    return np.stack([forward, forward[::-1]])


def _list_rings(num_ranks: int, num_rings: int, orders: RingOrders) -> IntArray:
    """Return the ranks of each ring of multi-ring, one ring per row.

    Without `orders`, ring i has the i-th stride that is coprime with n, so that the rings share few
    hops.
    """
    if orders:
        return np.array(orders, np.int64)
    strides = [k for k in range(1, num_ranks + 1) if gcd(k, num_ranks) == 1]
    ring_strides = [strides[ring % len(strides)] for ring in range(num_rings)]
    return np.asarray(np.outer(ring_strides, np.arange(num_ranks)) % num_ranks)


def _concurrent_all_reduce(rings: IntArray, size: float) -> list[CollectiveStep]:
    return [
        *_concurrent_pass(rings, size, accumulate=True),
        *_concurrent_pass(rings, size, accumulate=False),
    ]


def _concurrent_pass(rings: IntArray, size: float, *, accumulate: bool) -> list[CollectiveStep]:
    """Build a pass over rings of all ranks, in which ring i carries part i of each rank's shard."""
    blocks = partial(_shard_parts, rings=rings, first_shift=int(accumulate))
    steps = build_ring_pass(rings, size, num_blocks=rings.size, accumulate=accumulate)
    return [step._replace(blocks=blocks) for step in steps]


def _shard_parts(repetition: int, *, rings: IntArray, first_shift: int) -> IntArray:
    owners = np.roll(rings, repetition + first_shift, axis=1)
    return (owners * len(rings) + np.arange(len(rings))[:, None]).reshape(-1, 1)


def build_ring_pass(  # noqa: PLR0913 - one pass serves seven algorithms
    rings: IntArray,
    size: float,
    *,
    num_blocks: int,
    accumulate: bool,
    first_block: IntArray | None = None,
    blocks_per_shard: int = 1,
    first_shard: int = 0,
) -> list[CollectiveStep]:
    """Build one pass around rings: reduce-scatter if `accumulate`, else all-gather.

    Position i of a ring ends a reduce-scatter, and starts an all-gather, with shard `first_shard` +
    i of the ring's blocks.

    Args:
        rings: Participants in ring order, one row per ring.
        size: Total size of all `num_blocks` blocks [B].
        first_block: First block of each ring. Defaults to 0.
    """
    num_rings, ring_size = rings.shape
    if ring_size == 1:
        return []
    first_block = np.zeros(num_rings, np.int64) if first_block is None else first_block
    # A reduce-scatter starts one shard back, so that each position ends with its own shard.
    blocks = partial(
        _ring_blocks,
        position=np.tile(np.arange(ring_size) + first_shard - int(accumulate), num_rings),
        first_block=np.repeat(first_block, ring_size),
        ring_size=ring_size,
        width=blocks_per_shard,
    )
    return [
        make_step(
            rings.ravel(),
            np.roll(rings, -1, axis=1).ravel(),
            size * blocks_per_shard / num_blocks,
            blocks,
            num_blocks=num_blocks,
            accumulate=accumulate,
            count=ring_size - 1,
        )
    ]


def _ring_blocks(
    repetition: int, *, position: IntArray, first_block: IntArray, ring_size: int, width: int
) -> IntArray:
    start = first_block + (position - repetition) % ring_size * width
    return start[:, None] + np.arange(width)
