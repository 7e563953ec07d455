"""Exchanges between neighbouring workers over a topology graph or a switch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.shared_routes import build_shared_routes
from rehearsal.simulator.prediction.runs.node_links import NodeLinks, NodeMessages
from rehearsal.simulator.prediction.runs.node_ports import NodePorts
from rehearsal.topologies.units import Bytes, Seconds


class NeighborLinks:
    """Groups of inter-node messages that contend for one network.

    Fields:
        latencies: Latency of the slowest route of each group.
    """

    def __init__(
        self, env: Clock, links: NodeLinks | NodePorts, messages: NodeMessages, num_groups: int
    ) -> None:
        """Route all message groups over idle links."""
        routes, latencies = links.routes(messages, num_groups)
        self.latencies: Sequence[Seconds] = latencies
        self._routes = build_shared_routes(env, routes, links.bandwidth)
        self._env = env
        is_remote = messages.sender != messages.receiver
        max_fraction = np.zeros(num_groups)
        np.maximum.at(max_fraction, messages.group[is_remote], messages.fraction[is_remote])
        self._min_time_per_byte = (max_fraction / links.connection_rate).tolist()

    def start(self, group: int, size: Bytes) -> simpy.Event:
        """Start a group's messages, which progress together, and return the end event.

        The group takes at least as long as its largest message needs on one connection.
        """
        arrived = self._routes.start(group, size)
        min_time = size * self._min_time_per_byte[group]
        return arrived & self._env.timeout(min_time) if min_time else arrived
