"""The one network that all messages of a simulation share, and the account of its links.

A *route* is a group of messages between nodes that progress together: a push to all servers, the
parameters of all neighbours, an average, or the collectives of a worker's own step. Workers charge
what they send to its route, and the load on every link follows from those charges.

Limits: collectives have already been simulated by themselves. Here they only contend with other
routes, as one flow at their mean rate.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property

import numpy as np
import simpy
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.clock import Callback, Clock
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.fixed_route_solvers import RouteSolver, build_shared_routes
from rehearsal.simulator.engines.routing.typical_ecmp_hash import HostTraffic
from rehearsal.simulator.prediction.workers.node_links import NodeLinks, NodeMessages, NodePorts
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, segment_sum
from rehearsal.topologies.graphs.routed_network import compute_link_loads
from rehearsal.units import BytesPerSecond, Count, PerSecond, Ratio, Seconds

_RATE_MARGIN = 1 + 1e-9  # without contention, a collective ends within its own time


class SharedLinks:
    """Routes that contend for the links between nodes. All are added before the first one sends.

    A route carries one amount at a time, in bytes, or in calls for those of `add_collectives`.

    Fields:
        is_scattered: See `build_shared_routes`.
    """

    def __init__(self, env: Clock, links: NodeLinks | NodePorts) -> None:
        self._env = env
        self._links = links
        self.is_scattered = False
        self._batches: list[NodeMessages] = []
        self._max_rates: list[BytesPerSecond] = []
        self._unit_bytes: list[float] = []

    def add_routes(
        self, messages: NodeMessages, num_routes: int, max_rate: ArrayLike = np.inf
    ) -> range:
        """Add a route for each group of messages, and return their numbers."""
        routes = range(len(self._max_rates), len(self._max_rates) + num_routes)
        self._batches.append(messages._replace(group=messages.group + routes.start))
        self._max_rates += np.broadcast_to(max_rate, num_routes).tolist()
        self._unit_bytes += [1.0] * num_routes
        return routes

    def add_collectives(self, messages: NodeMessages, times: Sequence[Seconds]) -> range:
        """Add routes whose messages give the bytes of one call, which takes at least `times`."""
        sizes = np.maximum(segment_sum(messages.group, messages.fraction, len(times)), 1.0)
        fractions = messages._replace(fraction=messages.fraction / sizes[messages.group])
        with np.errstate(divide="ignore"):
            routes = self.add_routes(fractions, len(times), _RATE_MARGIN * sizes / times)
        self._unit_bytes[routes.start :] = sizes.tolist()
        return routes

    def start(self, route: int, amount: Count) -> simpy.Event:
        """Start sending on a route, and return the event that the last byte has left."""
        if self._can_contend[route]:
            return self._solver.start(route, amount * self._unit_bytes[route])
        return self._env.timeout(amount * self._idle_times[route])

    def send(self, route: int, amount: Count, on_arrival: Callback) -> None:
        """Start sending on a route, and call `on_arrival` when the last byte has left."""
        self.start(route, amount).callbacks.append(on_arrival)

    def unsent(self, route: int) -> Count:
        """Return the amount on a route that is still contending for links."""
        if not self._can_contend[route]:
            return 0.0
        return self._solver.unsent_bytes(route) / self._unit_bytes[route]

    def cancel(self, route: int) -> Count:
        """Stop sending on a route, and return the amount that was still contending for links."""
        if unsent := self.unsent(route):
            self._solver.cancel(route)
        return unsent

    def latency(self, route: int) -> Seconds:
        """Return the latency of the links on a route's longest path."""
        return self._routes[1][route]

    def idle_time(self, route: int, amount: Count) -> Seconds:
        """Return the time of a route's messages on idle links, with their latency."""
        return amount * self._idle_times[route] + self.latency(route)

    def list_host_traffic(self, route_rates: Mapping[int, PerSecond]) -> HostTraffic:
        """Return the rates between the hosts of a graph [B/s], given the amounts per second."""
        assert isinstance(self._links, NodeLinks), "only a graph has hosts"
        if not route_rates:
            return HostTraffic(np.zeros((0, 2), np.int64), np.zeros(0))
        rates = [route_rates.get(route, 0) * size for route, size in enumerate(self._unit_bytes)]
        messages = NodeMessages.concatenate(self._batches)
        return self._links.list_host_traffic(messages, np.array(rates))

    def compute_inter_node_share(self, route_rates: Iterable[tuple[int, PerSecond]]) -> Ratio:
        """Return the share of the bytes on the routes, but not of calls, that leaves its node."""
        rates = np.zeros(len(self._unit_bytes))
        for route, rate in route_rates:
            if self._unit_bytes[route] == 1:
                rates[route] += rate
        if not self._batches:
            return 0.0
        group, sender, receiver, fraction = NodeMessages.concatenate(self._batches)
        sent = rates[group] * fraction
        return float(sent[sender != receiver].sum() / sent.sum()) if sent.any() else 0.0

    def compute_link_rates(self, traffic: HostTraffic) -> FloatArray:
        """Return the traffic on every link of a graph [B/s], given that between its hosts."""
        assert isinstance(self._links, NodeLinks), "only a graph has links"
        return compute_link_loads(self._links.routed_network, *traffic)

    @cached_property
    def _routes(self) -> tuple[Flows, list[Seconds]]:
        return self._links.routes(NodeMessages.concatenate(self._batches), len(self._max_rates))

    @cached_property
    def _idle_times(self) -> list[Seconds]:
        """The time of one unit on each route, at the rate of its slowest link."""
        offsets, link, fraction, _ = self._routes[0]
        route = np.repeat(np.arange(len(self._max_rates)), np.diff(offsets))
        time_per_byte = 1 / np.array(self._max_rates)
        np.maximum.at(time_per_byte, route, fraction / self._links.bandwidth[link])
        return list(map(float, time_per_byte * self._unit_bytes))

    @cached_property
    def _can_contend(self) -> list[bool]:
        """Whether each route crosses a link that all routes at their full rates would overfill."""
        offsets, link, fraction, _ = self._routes[0]
        route = np.repeat(np.arange(len(self._max_rates)), np.diff(offsets))
        rates = fraction * np.take(self._unit_bytes, route) / np.take(self._idle_times, route)
        bandwidth = self._links.bandwidth
        is_overfull = segment_sum(link, rates, len(bandwidth)) > bandwidth * _RATE_MARGIN**2
        return list(map(bool, np.bincount(route[is_overfull[link]], minlength=len(offsets) - 1)))

    @cached_property
    def _solver(self) -> RouteSolver:
        arguments = self._routes[0], self._links.bandwidth, np.array(self._max_rates)
        return build_shared_routes(self._env, *arguments, is_scattered=self.is_scattered)
