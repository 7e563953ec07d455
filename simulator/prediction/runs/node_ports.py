"""Ports of nodes on a switch, where messages of unlike workers share them."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.prediction.runs.node_links import Messages
from rehearsal.topologies.graphs.arrays import Floats, sums
from rehearsal.topologies.units import BytesPerSecond, Seconds


class NodePorts(NamedTuple):
    """Nodes with one port each way, and nothing between them that can be full.

    Fields:
        nodes: their number [1].
        rate: of every port [B/s].
        connection: most that one node sends to one other [B/s].
    """

    nodes: int
    rate: BytesPerSecond
    connection: BytesPerSecond = float("inf")

    @property
    def bandwidth(self) -> Floats:
        """Bandwidth of all ports: those out of the nodes, then those into them."""
        return np.full(2 * self.nodes, self.rate)

    def routes(self, messages: Messages, groups: int) -> tuple[Flows, list[Seconds]]:
        """Ports of each group with the share of its bytes on them, and no latency.

        Args:
            messages: of all groups.
            groups: their number [1].
        """
        size = 2 * self.nodes
        is_apart = messages.sender != messages.receiver
        group, sender, receiver, part = (each[is_apart] for each in messages)
        port = np.append(sender, self.nodes + receiver)
        key, of = np.unique(np.tile(group, 2) * size + port, return_inverse=True)
        share = sums(of, np.tile(part, 2), len(key))
        start = np.searchsorted(key, np.arange(groups + 1) * size)
        return Flows(start, key % size, share, np.ones(groups)), [0.0] * groups
