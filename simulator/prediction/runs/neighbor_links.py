"""Exchanges between neighbours on links of the plan's graph, or ports of a switch."""

from __future__ import annotations

from collections.abc import Sequence

import simpy

from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.routed_flows import RoutedFlows
from rehearsal.simulator.prediction.runs.node_links import NodeLinks
from rehearsal.simulator.prediction.runs.node_messages import Messages
from rehearsal.simulator.prediction.runs.node_ports import NodePorts
from rehearsal.topologies.units import Bytes, Seconds

_MOST = 1 << 22  # groups times links, of which a table fits into memory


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
        self._routes, found = links.routes(messages, groups)
        self.latencies: Sequence[Seconds] = found
        is_table = groups * len(links.bandwidth) <= _MOST
        self._flows: RoutedFlows | FluidNetwork = (
            RoutedFlows(clock, self._routes, links.bandwidth)
            if is_table
            else FluidNetwork(clock, links.bandwidth)
        )

    def start(self, group: int, size: Bytes) -> simpy.Event:
        """Event that a group has arrived, all of whose messages move alike."""
        event: simpy.Event
        if isinstance(self._flows, RoutedFlows):
            event = self._flows.start(group, size)
            return event
        first, last = self._routes.start[group : group + 2]
        link, share = self._routes.link[first:last], self._routes.share[first:last]
        event = self._flows.start(link, share * size)
        return event
