"""Message schedules of pipelined collectives: chains, double binary trees and SHARP.

The buffer is split into chunks, whose size follows from the bandwidth-delay product `grain`. A
sender-receiver pair (an edge) that starts d rounds late carries chunk p in round p + d. Consecutive
rounds with the same active edges are stored as one repeated round.
"""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import (
    BoolArray,
    CollectiveStep,
    IntArray,
    block_ranges,
    make_step,
)
from rehearsal.simulator.formulas.all_reduces import double_tree_chunks
from rehearsal.simulator.formulas.collectives import optimal_num_chunks


def chain_broadcast(
    num_ranks: int, size: float, *, root: int, grain: float
) -> list[CollectiveStep]:
    """Build a pipelined broadcast along a chain that starts at `root`."""
    num_chunks = int(optimal_num_chunks(size, num_ranks - 2, grain))
    position = np.arange(num_ranks - 1)
    sender, receiver = (position + root) % num_ranks, (position + 1 + root) % num_ranks
    return _pipelined_steps(sender, receiver, position, size, num_chunks)


def chain_reduce(num_ranks: int, size: float, *, root: int, grain: float) -> list[CollectiveStep]:
    """Build a pipelined reduce along a chain that ends at `root`."""
    num_chunks = int(optimal_num_chunks(size, num_ranks - 2, grain))
    position = np.arange(num_ranks - 1)
    sender, receiver = (position + 1 + root) % num_ranks, (position + 2 + root) % num_ranks
    return _pipelined_steps(sender, receiver, position, size, num_chunks, accumulate=True)


def in_network_all_reduce(num_ranks: int, size: float, *, grain: float) -> list[CollectiveStep]:
    """Build an in-network all-reduce, in which participant n is the switch.

    The switch reduces each chunk and sends it back one round later.
    """
    if num_ranks == 1:
        return []
    num_chunks = int(optimal_num_chunks(size, 1, grain))
    rank = np.arange(num_ranks)
    switch = np.full(num_ranks, num_ranks)
    is_downlink = np.arange(2 * num_ranks) >= num_ranks
    sender = np.concatenate([rank, switch])
    receiver = np.concatenate([switch, rank])
    delay = is_downlink.astype(np.int64)
    return _pipelined_steps(sender, receiver, delay, size, num_chunks, accumulate=~is_downlink)


def double_tree_all_reduce(num_ranks: int, size: float, *, grain: float) -> list[CollectiveStep]:
    """Build a double-binary-tree all-reduce: reduce, then broadcast.

    Each tree carries half of the buffer. The first is an in-order tree with its leaves at odd
    1-based positions. The second is its mirror image, or the first shifted by one if n is odd, so
    its interior ranks are the leaves of the first.
    """
    if num_ranks == 1:
        return []
    num_chunks = int(double_tree_chunks(size, num_ranks, grain))
    return _double_tree_steps(np.arange(num_ranks)[None, :], size, num_chunks)


def nvls_tree_all_reduce(
    num_ranks: int, size: float, *, per_node: int, grain: float
) -> list[CollectiveStep]:
    """Build an NVLS-tree all-reduce: reduce within nodes, then trees across nodes.

    Each rank receives its shard from all peers on its node, which an NVLink switch sends as one
    reduced message. Each shard is all-reduced across nodes by a double binary tree and then sent
    back to all peers.
    """
    nodes = np.arange(num_ranks).reshape(-1, per_node)
    shard_bytes = size / per_node
    num_chunks = int(double_tree_chunks(shard_bytes, len(nodes), grain))
    local_rank = np.arange(per_node)
    local_sender, local_receiver = (grid.ravel() for grid in np.meshgrid(local_rank, local_rank))
    is_sent = local_sender != local_receiver
    sender, receiver = nodes[:, local_sender[is_sent]], nodes[:, local_receiver[is_sent]]
    # The reduce moves each receiver's shard, and the broadcast each sender's.
    endpoints = sender.ravel(), receiver.ravel()
    intra_node_steps = [
        make_step(
            *endpoints,
            shard_bytes,
            block_ranges(shard_owner % per_node * 2 * num_chunks, 2 * num_chunks),
            num_blocks=2 * num_chunks * per_node,
            accumulate=accumulate,
        )
        for shard_owner, accumulate in ((endpoints[1], True), (endpoints[0], False))
    ]
    tree_steps = _double_tree_steps(nodes.T, shard_bytes, num_chunks) if len(nodes) > 1 else []
    return [intra_node_steps[0], *tree_steps, intra_node_steps[1]] if per_node > 1 else tree_steps


def _double_tree_steps(groups: IntArray, size: float, num_chunks: int) -> list[CollectiveStep]:
    """Build a double-binary-tree all-reduce for each row of `groups`."""
    num_groups, num_ranks = groups.shape
    child, parent, level = _in_order_tree(num_ranks)
    first_tree = np.stack([child, parent])
    second_tree = num_ranks + 1 - first_tree if num_ranks % 2 == 0 else first_tree % num_ranks + 1
    children, parents = np.concatenate([first_tree, second_tree], axis=1) - 1
    children = groups[:, children].ravel()
    parents = groups[:, parents].ravel()
    delay = np.tile(np.concatenate([level, level]), num_groups)
    tree_offset = np.repeat([0, num_chunks], num_ranks - 1)
    first_block = (2 * num_chunks * np.arange(num_groups)[:, None] + tree_offset).ravel()
    build_pipelined_steps = partial(_pipelined_steps, first_block=first_block)
    reduce_steps = build_pipelined_steps(
        children, parents, delay, size / 2, num_chunks, accumulate=True
    )
    broadcast_steps = build_pipelined_steps(
        parents, children, delay.max() - delay, size / 2, num_chunks
    )
    return [*reduce_steps, *broadcast_steps]


def _pipelined_blocks(first_block: IntArray, repetition: int) -> IntArray:
    return first_block[:, None] + repetition


def _in_order_tree(num_ranks: int) -> tuple[IntArray, IntArray, IntArray]:
    """Return the child, parent and child level of each edge, with 1-based positions.

    A position whose lowest set bit is 2^l is at level l. Its parent is 2^l to the left or right, on
    the next level. If that is out of range, the parent is the nearest higher position to the left.
    The subtree left of the highest position is thus perfect. It determines the timing: both
    children of each rank in it are ready at once.

    The right subtree is smaller. If it has as many levels but fewer ranks, it would be ready
    slightly earlier, and the last round would carry neither one chunk nor two. The tree is then
    rotated, so that the second-highest position becomes the root.
    """
    position = np.arange(1, num_ranks + 1)
    lowest_bit = position & -position
    parent = (position ^ lowest_bit) | lowest_bit << 1
    parent = np.where(parent > num_ranks, position ^ lowest_bit, parent)
    highest_position = 1 << (num_ranks.bit_length() - 1)
    is_rotated = 3 * highest_position <= 2 * num_ranks and num_ranks + 1 < 2 * highest_position
    root = highest_position * 3 // 2 if is_rotated else highest_position
    parent[(parent == root) & (position < root)] = highest_position
    parent[highest_position - 1] = root
    level = np.log2(lowest_bit).astype(np.int64)
    is_child = position != root
    return position[is_child], parent[is_child], level[is_child]


def _pipelined_steps(  # noqa: PLR0913 - edges and chunks
    sender: IntArray,
    receiver: IntArray,
    delay: IntArray,
    size: float,
    num_chunks: int,
    *,
    accumulate: bool | BoolArray = False,
    first_block: IntArray | None = None,
) -> list[CollectiveStep]:
    """Send `size` bytes in `num_chunks` chunks along edges that start after `delay`.

    Each edge starts with its entry of `first_block`, by default block 0.
    """
    accumulate = np.full(len(sender), accumulate, np.bool_)
    block_offset = np.zeros(len(sender), np.int64) if first_block is None else first_block
    round_boundaries = np.unique(np.concatenate([delay, delay + num_chunks]))
    steps = []
    for first_round, end_round in pairwise(round_boundaries.tolist()):
        is_sending = (delay <= first_round) & (first_round < delay + num_chunks)
        steps.append(
            make_step(
                sender[is_sending],
                receiver[is_sending],
                size / num_chunks,
                partial(_pipelined_blocks, (block_offset + first_round - delay)[is_sending]),
                num_blocks=int(block_offset.max()) + num_chunks,
                accumulate=accumulate[is_sending],
                count=end_round - first_round,
            )
        )
    return steps
