"""Simulate messages on routes known in advance, with a solver that suits their number.

Both solvers give every message on a saturated link the same rate (max-min fairness).
"""

from __future__ import annotations

from typing import Protocol

import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.simulator.engines.network.routed_flows import RouteTableSolver
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.units import Bytes

_MAX_TABLE_ELEMENTS = 1 << 22  # routes times links of the dense table


class SharedRoutes(Protocol):
    """Routes whose messages contend for links."""

    def start(self, route: int, size: Bytes, /) -> simpy.Event:
        """Start a message and return the event of its arrival."""


def build_shared_routes(clock: Clock, routes: Flows, bandwidth: FloatArray) -> SharedRoutes:
    """Build a table-based solver if its table fits in memory, else a general one."""
    if len(routes.weight) * len(bandwidth) <= _MAX_TABLE_ELEMENTS:
        return RouteTableSolver(clock, routes, bandwidth)
    return _FluidRoutes(FluidNetwork(clock, bandwidth), routes)


class _FluidRoutes:
    """Known routes on a general `FluidNetwork`."""

    def __init__(self, network: FluidNetwork, routes: Flows) -> None:
        self._network, self._routes = network, routes

    def start(self, route: int, size: Bytes) -> simpy.Event:
        """Start a message and return the event of its arrival."""
        first, last = self._routes.offsets[route : route + 2]
        link, fraction = self._routes.link[first:last], self._routes.fraction[first:last]
        # The general solver equalizes rates on each flow's busiest link. Weighting by the fraction
        # on that link equalizes the rates of whole messages instead.
        weight = float(fraction.max(initial=0.0)) or 1.0
        arrived: simpy.Event = self._network.start(link, fraction * size, weight=weight)
        return arrived
