"""Exchanges between neighbours on links of the plan's graph, or ports of a switch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.shared_routes import shared_routes
from rehearsal.simulator.prediction.runs.node_links import Messages, NodeLinks
from rehearsal.simulator.prediction.runs.node_ports import NodePorts
from rehearsal.topologies.units import Bytes, Seconds


class NeighborLinks:
    """Groups of messages between nodes, which meet on one network.

    Fields:
        latencies: of the links on the longest way of each group [s].
    """

    def __init__(
        self, clock: Clock, links: NodeLinks | NodePorts, messages: Messages, groups: int
    ) -> None:
        """Begin with idle links.

        Args:
            clock: of the run.
            links: between the nodes.
            messages: of all groups.
            groups: their number [1].
        """
        routes, found = links.routes(messages, groups)
        self.latencies: Sequence[Seconds] = found
        self._routes = shared_routes(clock, routes, links.bandwidth)
        self._clock = clock
        is_apart = messages.sender != messages.receiver
        longest = np.zeros(groups)
        np.maximum.at(longest, messages.group[is_apart], messages.share[is_apart])
        self._least_per_byte = (longest / links.connection).tolist()

    def start(self, group: int, size: Bytes) -> simpy.Event:
        """Event that a group has arrived, all of whose messages move alike.

        It takes at least as long as its longest message needs on one connection.
        """
        carried = self._routes.start(group, size)
        least = size * self._least_per_byte[group]
        return carried & self._clock.timeout(least) if least else carried
