"""The ports of nodes on a non-blocking switch, shared by the workers' messages."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.prediction.runs.node_links import NodeMessages
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, segment_sum
from rehearsal.topologies.units import BytesPerSecond, Seconds


class NodePorts(NamedTuple):
    """Nodes with one full-duplex port each on a non-blocking switch.

    Fields:
        rate: Bandwidth of each port.
        connection_rate: Maximum rate from one node to one other node.
    """

    num_nodes: int
    rate: BytesPerSecond
    connection_rate: BytesPerSecond = float("inf")

    @property
    def bandwidth(self) -> FloatArray:
        """The bandwidth of all egress ports, followed by all ingress ports."""
        return np.full(2 * self.num_nodes, self.rate)

    def routes(self, messages: NodeMessages, num_groups: int) -> tuple[Flows, list[Seconds]]:
        """Return the fraction of each group's bytes on each port, and zero latencies."""
        num_ports = 2 * self.num_nodes
        is_remote = messages.sender != messages.receiver
        group, sender, receiver, message_fraction = (column[is_remote] for column in messages)
        port = np.append(sender, self.num_nodes + receiver)
        key, inverse = np.unique(np.tile(group, 2) * num_ports + port, return_inverse=True)
        fraction = segment_sum(inverse, np.tile(message_fraction, 2), len(key))
        offsets = np.searchsorted(key, np.arange(num_groups + 1) * num_ports)
        return Flows(offsets, key % num_ports, fraction, np.ones(num_groups)), [0.0] * num_groups
