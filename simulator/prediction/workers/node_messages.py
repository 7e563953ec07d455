"""Expand the exchanges of workers and parameter servers into node-to-node messages."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.node_links import NodeMessages
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray


def server_messages(context: SimulationContext) -> NodeMessages:
    """Return the inter-node messages of a gradient push from every worker to every server.

    Servers are spread evenly over the cluster's nodes, or over dedicated hosts that follow them. A
    multi-node worker sends equally from all its nodes.
    """
    nodes_per_worker = context.nodes_per_worker
    server_node_ids = np.array(context.servers.nodes)
    shard_sizes = np.array(context.servers.shard_fractions)
    # With whole variables, a server may hold nothing and then gets no messages.
    server_node_ids = server_node_ids[shard_sizes > 0]
    shard_sizes = shard_sizes[shard_sizes > 0]
    senders = np.arange(context.num_workers * nodes_per_worker)
    return NodeMessages(
        group=np.repeat(senders // nodes_per_worker, len(server_node_ids)),
        sender=np.repeat(senders // context.workers_per_port, len(server_node_ids)),
        receiver=np.tile(server_node_ids, len(senders)),
        fraction=np.tile(shard_sizes / nodes_per_worker, len(senders)),
    )


def neighbor_messages(context: SimulationContext, senders: NeighborLists) -> NodeMessages:
    """Return the inter-node messages of gossip, grouped by round and receiving worker.

    Entry `round · num_workers + worker` of `senders` lists who sends to that worker.
    """
    num_senders = [len(peers) for peers in senders]
    group = np.repeat(np.arange(len(senders)), num_senders)
    source_workers = np.array([peer for peers in senders for peer in peers], np.int64)
    target_workers = group % context.num_workers
    byte_fraction = 1 / np.repeat(np.maximum(num_senders, 1.0), num_senders)
    return _worker_messages_by_node(context, group, source_workers, target_workers, byte_fraction)


def pair_messages(context: SimulationContext, pairs: Sequence[tuple[int, int]]) -> NodeMessages:
    """Return one message group per `(sender, receiver)` pair of workers."""
    senders, receivers = np.array(pairs, np.int64).reshape(-1, 2).T
    group = np.arange(len(pairs))
    byte_fraction = np.ones(len(pairs))
    return _worker_messages_by_node(context, group, senders, receivers, byte_fraction)


def _worker_messages_by_node(
    context: SimulationContext,
    group: IntArray,
    source_workers: IntArray,
    target_workers: IntArray,
    fraction: FloatArray,
) -> NodeMessages:
    """Split worker messages so that each node sends to its counterpart in the peer."""
    nodes_per_worker = context.nodes_per_worker
    node_offset = np.tile(np.arange(nodes_per_worker), len(group))
    sender, receiver = (
        (np.repeat(workers, nodes_per_worker) * nodes_per_worker + node_offset)
        // context.workers_per_port
        for workers in (source_workers, target_workers)
    )
    node_fraction = np.repeat(fraction / nodes_per_worker, nodes_per_worker)
    return NodeMessages(np.repeat(group, nodes_per_worker), sender, receiver, node_fraction)
