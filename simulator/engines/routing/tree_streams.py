"""List the streams of a tree or chain, which sends on all its edges at once."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.rounds import CollectiveStep, Round
from rehearsal.simulator.engines.network.byte_stream_latency import Relays
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.topologies.graphs.ragged_arrays import IntArray, factorize, group_by_key
from rehearsal.units import Bytes

_NUM_TREES = 2


class TreeStreams(NamedTuple):
    """The streams between the nodes of all groups, as one round of sends among `devices`."""

    devices: DeviceGroup
    sends: Round
    relays: Relays


def build_tree_streams(layout: MessageLayout, costs: EndpointCosts) -> TreeStreams:
    """Build the streams of a tree or chain.

    Each channel has one GPU on every node of its group and an equal shard of the buffer, which
    spreads the traffic over the NICs of all ranks.
    """
    grids_by_shape: dict[tuple[int, ...], list[IntArray]] = {}
    for grid in _iter_channel_grids(np.array(layout.groups), costs.gpus_per_node):
        num_nodes, _, num_channels = grid.shape
        grids_by_shape.setdefault((num_nodes, num_channels), []).append(grid.reshape(num_nodes, -1))
    columns = []
    for (num_nodes, num_channels), grids in grids_by_shape.items():
        channels = np.hstack(grids)
        steps = _build_steps(layout, num_nodes, layout.size / num_channels, grain=inf)
        for index, step in enumerate(steps):
            ends = channels[step.round.sender], channels[step.round.receiver]
            # Without chunks, the block of a send says to which tree it belongs.
            arrays = np.broadcast_arrays(*ends, step.round.size[:, None], step.blocks(0), index)
            columns.append([array.ravel() for array in arrays])
    senders, receivers, size, tree, level = map(np.concatenate, zip(*columns, strict=True))
    takes_part = np.bincount(np.append(senders, receivers)) > 0
    index_of_device = np.cumsum(takes_part) - 1
    devices = np.flatnonzero(takes_part)
    sender = index_of_device[senders]
    receiver = index_of_device[receivers]
    relays = Relays(_NUM_TREES * sender + tree, _NUM_TREES * receiver + tree, level)
    return TreeStreams(tuple(devices.tolist()), Round(sender, receiver, size, 1), relays)


def find_chunk_bytes(layout: MessageLayout) -> Bytes:
    """Return the size of the chunks in which the real backend sends a tree or chain."""
    steps = _build_steps(layout, len(layout.groups[0]), layout.size, layout.options.grain)
    return float(steps[0].round.size[0])


def _build_steps(
    layout: MessageLayout, num_ranks: int, size: Bytes, grain: Bytes
) -> list[CollectiveStep]:
    assert layout.pattern != "send"
    name = "chain" if layout.algorithm == "chain" else "double-binary-tree"
    options = replace(layout.options, grain=grain)
    return COLLECTIVE_ALGORITHMS[layout.pattern, name].build_steps(num_ranks, size, options)


def _iter_channel_grids(groups: IntArray, gpus_per_node: int) -> Iterator[IntArray]:
    """Yield the devices of the multi-node groups, as arrays of nodes by groups by channels.

    A group's smaller nodes repeat their devices.
    """
    nodes = groups // gpus_per_node
    # Consecutive groups that are spread alike over their nodes are arranged together.
    is_new = np.diff(nodes - nodes[:, :1], axis=0).any(1)
    for alike in np.split(groups, np.flatnonzero(is_new) + 1):
        distinct_nodes, node = factorize(alike[0] // gpus_per_node)
        if len(distinct_nodes) > 1:
            members, offsets = group_by_key(node, len(distinct_nodes))
            devices_on_node = np.diff(offsets)[:, None]
            indices = offsets[:-1, None] + np.arange(devices_on_node.max()) % devices_on_node
            yield alike[:, members[indices]].swapaxes(0, 1)
