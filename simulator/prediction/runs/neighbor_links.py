"""Exchanges between neighbours on links of the plan's graph, or ports of a switch."""

from __future__ import annotations

from collections.abc import Sequence

import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.shared_routes import shared_routes
from rehearsal.simulator.prediction.runs.node_links import NodeLinks
from rehearsal.simulator.prediction.runs.node_messages import Messages
from rehearsal.simulator.prediction.runs.node_ports import NodePorts
from rehearsal.topologies.units import Bytes, Seconds


class NeighborLinks:
    """Groups of messages between nodes, which meet on one network.

    Fields:
        latencies: of the links on the longest way of each group [s].
    """

    def __init__(
        self,
        clock: simpy.Environment,
        links: NodeLinks | NodePorts,
        messages: Messages,
        groups: int,
    ) -> None:
        """Begin with idle links.

        Args:
            clock: of the run.
            links: between the nodes.
            messages: of all groups.
            groups: their number [1].
        """
        assert isinstance(clock, Clock), "every run has one"
        routes, found = links.routes(messages, groups)
        self.latencies: Sequence[Seconds] = found
        self._routes = shared_routes(clock, routes, links.bandwidth)

    def start(self, group: int, size: Bytes) -> simpy.Event:
        """Event that a group has arrived, all of whose messages move alike."""
        return self._routes.start(group, size)
