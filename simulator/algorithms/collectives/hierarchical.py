"""Message schedules of two-level collectives over islands: nodes, sites, or the rows of a torus.

Ranks are numbered island by island.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from math import lcm
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.exchange import pairwise_partners
from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS, InterNodeAlgorithm
from rehearsal.simulator.algorithms.collectives.rings import build_ring_pass
from rehearsal.simulator.algorithms.collectives.rounds import (
    NO_BLOCK,
    CollectiveStep,
    IntArray,
    Round,
    make_step,
)


def all_reduce(
    num_ranks: int,
    size: float,
    *,
    per_node: int,
    inter_node: InterNodeAlgorithm | None,
    ranks_by_site: Sequence[int],
) -> list[CollectiveStep]:
    """Build a reduce-scatter within each island, an all-reduce of each slice, and an all-gather."""
    islands = ranks_by_site or [per_node] * (num_ranks // per_node)
    return _build_two_levels("all-reduce", islands, size, inter_node)


def reduce_scatter(
    num_ranks: int, size: float, *, per_node: int, inter_node: InterNodeAlgorithm | None
) -> list[CollectiveStep]:
    """Build a reduce-scatter within the nodes, and then one of each shard between them."""
    return _build_two_levels(
        "reduce-scatter", [per_node] * (num_ranks // per_node), size, inter_node
    )


def all_gather(
    num_ranks: int, size: float, *, per_node: int, inter_node: InterNodeAlgorithm | None
) -> list[CollectiveStep]:
    """Build an all-gather among the same local ranks of all nodes, and then one within each."""
    return _build_two_levels("all-gather", [per_node] * (num_ranks // per_node), size, inter_node)


def find_slice_owners(islands: Sequence[int]) -> tuple[IntArray, IntArray]:
    """Cut a buffer into slices that have one owner in each island, given the islands' ranks.

    Returns the owners by slice and island, and the slices' bounds in equal parts of the buffer.

    >>> [array.tolist() for array in find_slice_owners([2, 3])]
    [[[0, 2], [0, 3], [1, 3], [1, 4]], [0, 2, 3, 4, 6]]
    """
    sizes = np.array(islands)
    num_parts = lcm(*islands)
    cuts = [np.arange(size + 1) * (num_parts // size) for size in set(islands)]
    bounds = np.unique(np.concatenate(cuts))
    first_ranks = sizes.cumsum() - sizes
    return first_ranks + bounds[:-1, None] // (num_parts // sizes), bounds


def _build_two_levels(
    pattern: CollectivePattern,
    islands: Sequence[int],
    size: float,
    inter_node: InterNodeAlgorithm | None,
) -> list[CollectiveStep]:
    """Build rings within the islands around an algorithm between them, by default a ring too."""
    owners, bounds = find_slice_owners(islands)
    num_parts = int(bounds[-1])
    name, options = inter_node or ("ring", DEFAULT_OPTIONS)
    algorithm = COLLECTIVE_ALGORITHMS[pattern, name]
    between = algorithm.build_steps(len(islands), size / num_parts, options)
    # After a reduce-scatter, and before an all-gather, each rank owns consecutive blocks.
    num_regions = 1 if pattern == "all-reduce" else len(islands)
    buffer = _Buffer(num_parts, between[0].num_blocks if between else 1, num_regions)
    sizes = np.array(islands)
    first_ranks = sizes.cumsum() - sizes
    before: list[CollectiveStep] = []
    after: list[CollectiveStep] = []
    for ring_size in sorted(set(islands)):
        rings = first_ranks[sizes == ring_size, None] + np.arange(ring_size)
        ring_pass = partial(build_ring_pass, rings, size, num_blocks=ring_size)
        if pattern != "all-gather":
            before += ring_pass(accumulate=True)
        if pattern != "reduce-scatter":
            after += ring_pass(accumulate=False)
    return [
        *(_send_whole_shards(step, buffer) for step in before),
        *(_repeat_for_slices(step, buffer, owners, bounds) for step in between),
        *(_send_whole_shards(step, buffer) for step in after),
    ]


class _Buffer(NamedTuple):
    """A buffer of equal parts, each of which has its blocks spread over equal regions."""

    num_parts: int
    blocks_per_part: int
    num_regions: int

    @property
    def num_blocks(self) -> int:
        return self.num_parts * self.blocks_per_part

    def list_blocks(self) -> IntArray:
        """Return a row of blocks for each part. Unequal sites have many, so timing avoids this."""
        blocks = np.arange(self.num_blocks).reshape(self.num_regions, self.num_parts, -1)
        return blocks.swapaxes(0, 1).reshape(self.num_parts, -1)


def _send_whole_shards(step: CollectiveStep, buffer: _Buffer) -> CollectiveStep:
    """Return a step within islands in which each block becomes all blocks of that shard."""

    def list_blocks(repetition: int) -> IntArray:
        shards = buffer.list_blocks().reshape(step.num_blocks, -1)
        return shards[step.blocks(repetition)[:, 0]]

    return step._replace(blocks=list_blocks, num_blocks=buffer.num_blocks)


def _repeat_for_slices(
    step: CollectiveStep, buffer: _Buffer, owners: IntArray, bounds: IntArray
) -> CollectiveStep:
    """Return a step between islands in which the owners of every slice send its blocks."""
    sender, receiver, size, count = step.round
    widths = np.diff(bounds)

    def list_blocks(repetition: int) -> IntArray:
        blocks = step.blocks(repetition)
        by_part = np.where(blocks == NO_BLOCK, NO_BLOCK, buffer.list_blocks()[:, blocks])
        rows = np.full((len(owners), len(blocks), widths.max() * blocks.shape[1]), NO_BLOCK)
        for index, (first, end) in enumerate(pairwise(bounds)):
            sent = np.concatenate(by_part[first:end], axis=1)
            rows[index, :, : sent.shape[1]] = sent
        return np.concatenate(rows)

    return make_step(
        owners[:, sender].ravel(),
        owners[:, receiver].ravel(),
        np.outer(widths, size).ravel(),
        list_blocks,
        num_blocks=buffer.num_blocks,
        accumulate=np.tile(step.accumulate, len(owners)),
        count=count,
    )


def overlap_site_rings(rounds: Sequence[Round], ranks_by_site: Sequence[int]) -> list[Round]:
    """Return an all-reduce's rounds with one round for the concurrent rings of unequal sites.

    Assumes: the smaller rings send their bytes in as many steps as the largest.
    """
    num_sizes = len(set(ranks_by_site) - {1})
    rings = rounds[:num_sizes]
    num_steps = max(ring.count for ring in rings)
    within = Round(
        np.concatenate([ring.sender for ring in rings]),
        np.concatenate([ring.receiver for ring in rings]),
        np.concatenate([ring.size * ring.count / num_steps for ring in rings]),
        num_steps,
    )
    return [within, *rounds[num_sizes:-num_sizes], within]


def torus_all_reduce(num_ranks: int, size: float, *, columns: int) -> list[CollectiveStep]:
    """Build a 2D-torus all-reduce: along rows, then columns, then rows."""
    return all_reduce(num_ranks, size, per_node=columns, inter_node=None, ranks_by_site=())


def all_to_all(num_ranks: int, size: float, *, per_node: int) -> list[CollectiveStep]:
    """Build a two-level all-to-all with pairwise exchange at both levels.

    First each rank sends each peer on its node the blocks destined for that peer's local rank on
    any node. Then ranks with the same local rank exchange across nodes.
    """
    rank = np.arange(num_ranks)
    node, local_rank = np.divmod(rank, per_node)
    num_nodes = num_ranks // per_node
    intra_node_peers = [node * per_node + peer for peer in pairwise_partners(local_rank, per_node)]
    inter_node_peers = [peer * per_node + local_rank for peer in pairwise_partners(node, num_nodes)]
    levels = (
        (intra_node_peers, num_nodes, _intra_node_blocks),
        (inter_node_peers, per_node, _inter_node_blocks),
    )
    return [
        make_step(
            rank,
            receiver,
            size / num_ranks * blocks_per_send,
            partial(blocks, receiver=receiver, per_node=per_node),
            num_blocks=num_ranks**2,
        )
        for peers, blocks_per_send, blocks in levels
        for receiver in peers
    ]


def _intra_node_blocks(_repetition: int, *, receiver: IntArray, per_node: int) -> IntArray:
    """Return the blocks that each sender passes to a peer for that peer's local rank."""
    num_ranks = len(receiver)
    destination_ranks = np.arange(0, num_ranks, per_node) + (receiver % per_node)[:, None]
    return np.arange(num_ranks)[:, None] * num_ranks + destination_ranks


def _inter_node_blocks(_repetition: int, *, receiver: IntArray, per_node: int) -> IntArray:
    """Return the blocks that each sender's node holds for its receiver."""
    num_ranks = len(receiver)
    first_rank = np.arange(num_ranks) // per_node * per_node
    source_ranks = first_rank[:, None] + np.arange(per_node)
    return source_ranks * num_ranks + receiver[:, None]
