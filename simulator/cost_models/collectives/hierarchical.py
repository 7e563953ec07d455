"""Message schedules of two-level collectives: nodes, or the rows of a torus.

Ranks are numbered node by node, or row by row.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import lcm

import numpy as np

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.cost_models.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cost_models.collectives.exchange import pairwise_partners
from rehearsal.simulator.cost_models.collectives.options import DEFAULT_OPTIONS, InterNodeAlgorithm
from rehearsal.simulator.cost_models.collectives.rings import build_ring_pass
from rehearsal.simulator.cost_models.collectives.rounds import (
    NO_BLOCK,
    CollectiveStep,
    IntArray,
    Round,
    make_step,
)


def all_reduce(
    num_ranks: int, size: float, *, per_node: int, inter_node: InterNodeAlgorithm | None
) -> list[CollectiveStep]:
    """Build an intra-node reduce-scatter, an all-reduce of each shard, and an all-gather."""
    return _build_two_levels("all-reduce", num_ranks, size, per_node, inter_node)


def reduce_scatter(
    num_ranks: int, size: float, *, per_node: int, inter_node: InterNodeAlgorithm | None
) -> list[CollectiveStep]:
    """Build a reduce-scatter within the nodes, and then one of each shard between them."""
    return _build_two_levels("reduce-scatter", num_ranks, size, per_node, inter_node)


def all_gather(
    num_ranks: int, size: float, *, per_node: int, inter_node: InterNodeAlgorithm | None
) -> list[CollectiveStep]:
    """Build an all-gather among the same local ranks of all nodes, and then one within each."""
    return _build_two_levels("all-gather", num_ranks, size, per_node, inter_node)


def _build_two_levels(
    pattern: CollectivePattern,
    num_ranks: int,
    size: float,
    per_node: int,
    inter_node: InterNodeAlgorithm | None,
) -> list[CollectiveStep]:
    """Build rings within the nodes around an algorithm between them, by default a ring too."""
    nodes = np.arange(num_ranks).reshape(-1, per_node)
    name, options = inter_node or ("ring", DEFAULT_OPTIONS)
    between = COLLECTIVE_ALGORITHMS[pattern, name].build_steps(len(nodes), size / per_node, options)
    # Row j lists the blocks that local rank j exchanges with the other nodes.
    shards = np.arange(per_node * (between[0].num_blocks if between else 1)).reshape(per_node, -1)
    if pattern != "all-reduce":  # each rank owns consecutive blocks
        shards = shards.reshape(len(nodes), per_node, -1).swapaxes(0, 1).reshape(per_node, -1)
    within = partial(build_ring_pass, nodes, size, num_blocks=per_node)
    before = [] if pattern == "all-gather" else within(accumulate=True)
    after = [] if pattern == "reduce-scatter" else within(accumulate=False)
    return [
        *(_send_whole_shards(step, shards) for step in before),
        *(_repeat_for_local_ranks(step, shards) for step in between),
        *(_send_whole_shards(step, shards) for step in after),
    ]


def _send_whole_shards(step: CollectiveStep, shards: IntArray) -> CollectiveStep:
    """Return an intra-node step in which each block becomes all blocks of that shard."""
    blocks = step.blocks
    return step._replace(blocks=lambda turn: shards[blocks(turn)[:, 0]], num_blocks=shards.size)


def _repeat_for_local_ranks(step: CollectiveStep, shards: IntArray) -> CollectiveStep:
    """Return a step between nodes in which every local rank sends the blocks of its shard."""
    sender, receiver, size, count = step.round
    per_node = len(shards)
    local_rank = np.arange(per_node)[:, None]

    def list_blocks(repetition: int) -> IntArray:
        blocks = step.blocks(repetition)
        return np.concatenate(np.where(blocks == NO_BLOCK, NO_BLOCK, shards[:, blocks]))

    return make_step(
        (sender * per_node + local_rank).ravel(),
        (receiver * per_node + local_rank).ravel(),
        np.tile(size, per_node),
        list_blocks,
        num_blocks=shards.size,
        accumulate=np.tile(step.accumulate, per_node),
        count=count,
    )


def build_site_all_reduce(ranks_by_site: Sequence[int], size: float) -> list[Round]:
    """Build the rounds of a two-level all-reduce over sites that may differ in their ranks.

    Each site reduce-scatters over its own ring. Every slice of the buffer that has one owner at
    each site is then all-reduced among those, and each site all-gathers.

    Assumes: the smaller rings send their bytes in as many steps as the largest.

    >>> [round_.size.tolist() for round_ in build_site_all_reduce([2, 1], 8.0)]
    [[4.0, 4.0], [2.0, 2.0, 2.0, 2.0], [4.0, 4.0]]
    """
    sizes = np.array(ranks_by_site)
    first_ranks, num_steps = sizes.cumsum() - sizes, int(sizes.max()) - 1
    ring_size, first_rank = sizes.repeat(sizes), first_ranks.repeat(sizes)
    rank = np.arange(sizes.sum())
    next_rank = first_rank + (rank - first_rank + 1) % ring_size
    step_size = size * (1 - 1 / ring_size) / max(num_steps, 1)
    sends = ring_size > 1
    within = Round(rank[sends], next_rank[sends], step_size[sends], num_steps)
    cuts = np.unique(np.append((rank - first_rank) / ring_size, 1.0))
    owners = first_ranks + np.outer((cuts[:-1] + cuts[1:]) / 2, sizes).astype(np.int64)
    slice_sizes = (size * np.diff(cuts) / len(sizes)).repeat(len(sizes))
    between = Round(owners.ravel(), np.roll(owners, -1, 1).ravel(), slice_sizes, 2 * len(sizes) - 2)
    return [round_ for round_ in (within, between, within) if round_.count]


def site_all_reduce(
    num_ranks: int, size: float, *, ranks_by_site: Sequence[int]
) -> list[CollectiveStep]:
    """Build the sends of `build_site_all_reduce` with the blocks that they carry."""
    sites = np.split(np.arange(num_ranks), np.cumsum(ranks_by_site)[:-1])
    num_slices = lcm(*ranks_by_site)
    num_blocks = num_slices * len(sites)
    owners = np.stack([site.repeat(num_slices // len(site)) for site in sites], axis=1)
    ring_pass = partial(build_ring_pass, size=size, num_blocks=num_blocks)
    within = [
        partial(ring_pass, site[None], blocks_per_shard=num_blocks // len(site)) for site in sites
    ]
    passes = [*within, partial(ring_pass, owners, first_block=np.arange(0, num_blocks, len(sites)))]
    return [
        *(step for build in passes for step in build(accumulate=True)),
        *(step for build in reversed(passes) for step in build(accumulate=False)),
    ]


def torus_all_reduce(num_ranks: int, size: float, *, columns: int) -> list[CollectiveStep]:
    """Build a 2D-torus all-reduce: along rows, then columns, then rows."""
    return all_reduce(num_ranks, size, per_node=columns, inter_node=None)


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
