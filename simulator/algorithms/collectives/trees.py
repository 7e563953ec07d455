"""Message schedules of binomial-tree collectives, and of direct gather and scatter."""

from __future__ import annotations

from functools import partial

import numpy as np

from rehearsal.simulator.algorithms.collectives.rings import build_ring_pass
from rehearsal.simulator.algorithms.collectives.rounds import (
    NO_BLOCK,
    CollectiveStep,
    IntArray,
    block_ranges,
    make_step,
    reverse_steps,
)


def all_reduce(num_ranks: int, size: float) -> list[CollectiveStep]:
    """Build a tree all-reduce: reduce to rank 0, then broadcast."""
    reduce_steps = reduce(num_ranks, size, root=0)
    return [*reduce_steps, *broadcast(num_ranks, size, root=0)]


def broadcast(num_ranks: int, size: float, *, root: int) -> list[CollectiveStep]:
    """Build a binomial broadcast, which doubles the ranks with the data each round."""
    return [
        make_step(
            (parent + root) % num_ranks,
            (child + root) % num_ranks,
            size,
            block_ranges(np.zeros_like(parent), 1),
            num_blocks=1,
        )
        for parent, child, _ in _tree_edges(num_ranks)
    ]


def reduce(num_ranks: int, size: float, *, root: int) -> list[CollectiveStep]:
    """Build a binomial reduce, which is a broadcast in reverse."""
    return reverse_steps(broadcast(num_ranks, size, root=root), accumulate=True)


def scatter(num_ranks: int, size: float, *, root: int) -> list[CollectiveStep]:
    """Build a binomial scatter; rank r ends with block r."""
    return [
        make_step(
            (parent + root) % num_ranks,
            (child + root) % num_ranks,
            size * np.minimum(distance, num_ranks - child) / num_ranks,  # the child's subtree
            partial(
                _subtree_blocks, child=child, distance=distance, num_ranks=num_ranks, root=root
            ),
            num_blocks=num_ranks,
        )
        for parent, child, distance in _tree_edges(num_ranks)
    ]


def gather(num_ranks: int, size: float, *, root: int) -> list[CollectiveStep]:
    """Build a binomial gather; rank r starts with block r."""
    return reverse_steps(scatter(num_ranks, size, root=root))


def scatter_all_gather_broadcast(num_ranks: int, size: float, *, root: int) -> list[CollectiveStep]:
    """Build van de Geijn's broadcast: a scatter, then a ring all-gather."""
    ring = (np.arange(num_ranks)[None, :] + root) % num_ranks
    all_gather_steps = build_ring_pass(
        ring, size, num_blocks=num_ranks, accumulate=False, first_shard=root
    )
    return [*scatter(num_ranks, size, root=root), *all_gather_steps]


def direct_scatter(num_ranks: int, size: float, *, root: int) -> list[CollectiveStep]:
    """Build a scatter in which the root sends to all ranks at once."""
    peers = np.delete(np.arange(num_ranks), root)
    sender = np.full_like(peers, root)
    blocks = block_ranges(peers, 1)
    step = make_step(sender, peers, size / num_ranks, blocks, num_blocks=num_ranks)
    return [step] if num_ranks > 1 else []


def direct_gather(num_ranks: int, size: float, *, root: int) -> list[CollectiveStep]:
    """Build a gather in which all ranks send to the root at once."""
    return reverse_steps(direct_scatter(num_ranks, size, root=root))


def _tree_edges(num_ranks: int) -> list[tuple[IntArray, IntArray, int]]:
    """Return `(parents, children, rank distance)` for each binomial-tree level, root first."""
    distances = [1 << bit for bit in reversed(range((num_ranks - 1).bit_length()))]
    parents = {distance: np.arange(0, num_ranks - distance, 2 * distance) for distance in distances}
    return [(parent, parent + distance, distance) for distance, parent in parents.items()]


def _subtree_blocks(
    _repetition: int, *, child: IntArray, distance: int, num_ranks: int, root: int
) -> IntArray:
    descendants = child[:, None] + np.arange(distance)
    return np.where(descendants < num_ranks, (descendants + root) % num_ranks, NO_BLOCK)
