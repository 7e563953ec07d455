"""Messages on routes that are known in advance, with the solver that suits their size.

Both solvers give every message on a saturated link the same rate (max-min fairness).
"""

from __future__ import annotations

from typing import Protocol

import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.routed_flows import RoutedFlows
from rehearsal.topologies.graphs.arrays import Floats
from rehearsal.topologies.units import Bytes

_LARGEST_TABLE = 1 << 22  # routes times links; `RoutedFlows` keeps a dense table


class SharedRoutes(Protocol):
    """Routes whose messages contend for links."""

    def start(self, route: int, size: Bytes, /) -> simpy.Event:
        """Send a message, and return the event that it has arrived."""


def shared_routes(clock: Clock, routes: Flows, bandwidth: Floats) -> SharedRoutes:
    """Idle routes, solved by a table if it fits into memory and flow by flow if not.

    Args:
        clock: of the simulation.
        routes: the links of each route, and the share of a message on each link.
        bandwidth: of every link, above 0 [B/s].
    """
    if len(routes.weight) * len(bandwidth) <= _LARGEST_TABLE:
        return RoutedFlows(clock, routes, bandwidth)
    return _FluidRoutes(FluidNetwork(clock, bandwidth), routes)


class _FluidRoutes:
    """Known routes on the general solver."""

    def __init__(self, network: FluidNetwork, routes: Flows) -> None:
        self._network, self._routes = network, routes

    def start(self, route: int, size: Bytes) -> simpy.Event:
        """Send a message, and return the event that it has arrived."""
        first, last = self._routes.start[route : route + 2]
        link, share = self._routes.link[first:last], self._routes.share[first:last]
        # The general solver equalizes rates on each flow's busiest link. Weighting by
        # the share on that link equalizes the rates of whole messages instead.
        weight = float(share.max(initial=0.0)) or 1.0
        arrived: simpy.Event = self._network.start(link, share * size, weight=weight)
        return arrived
