"""Simulate messages on routes known in advance, with a solver that suits their number.

Both solvers give every message on a saturated link the same rate (max-min fairness).
"""

from __future__ import annotations

import heapq
from itertools import count
from typing import Any, Protocol

import numpy as np
import simpy

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray, segment_sum
from rehearsal.topologies.units import Bytes, Seconds

_MAX_TABLE_ELEMENTS = 1 << 22  # routes times links of the dense table

_TOLERANCE = 2.0**-40  # relative to the current time or to a link's bandwidth
_LOAD_QUANTIZATION_STEPS = 2.0**36  # keeps sums over 2 ** 17 flows exact
_MAX_CACHED_RATES = 1 << 12
_LOAD_DIGITS = 10  # links whose loads agree to this many digits are merged


class RouteTableSolver:
    """Simulates thousands of messages on a few hundred routes known in advance.

    All flows on one route have the same rate, so one byte counter per route tracks the progress of
    all.
    """

    def __init__(self, clock: Clock, routes: Flows, bandwidth: FloatArray) -> None:
        self.clock = clock
        self._routes, self._num_links = routes, len(bandwidth)
        self._rate_table = FairRateTable(routes, bandwidth)
        num_routes = len(routes.weight)
        self._num_hops = np.diff(routes.offsets).tolist()  # 0: both ends are one host
        self._num_flows = np.zeros(num_routes)
        self._rate = np.zeros(num_routes)
        self._virtual_bytes = np.zeros(num_routes)
        self._next_end = np.full(num_routes, np.inf)  # in virtual bytes
        self._total_bytes = np.zeros(num_routes)
        self._end_heaps: list[list[tuple[Bytes, int, Any]]] = [[] for _ in range(num_routes)]
        self._tie_breaker = count()
        self._last_update: Seconds = clock.now
        self._timer_time: Seconds = np.inf
        self._is_solve_pending = False

    def start(self, route: int, size: Bytes) -> Any:
        """Start a message and return the event of its arrival."""
        done = self.clock.event()
        if size <= 0 or not self._num_hops[route]:
            done.succeed()
            return done
        self._advance()
        end_heap = self._end_heaps[route]
        end = float(self._virtual_bytes[route]) + size
        heapq.heappush(end_heap, (end, next(self._tie_breaker), done))
        self._next_end[route] = end_heap[0][0]
        self._num_flows[route] += 1
        self._rate_table.add_flows(route, 1)
        self._schedule_solve()
        return done

    def bytes_carried(self) -> FloatArray:
        """Return the bytes that each link has carried so far."""
        self._advance()
        offsets, link, fraction, _ = self._routes
        hop_bytes = np.repeat(self._total_bytes, np.diff(offsets)) * fraction
        return segment_sum(link, hop_bytes, self._num_links)

    def _advance(self) -> None:
        """Add the bytes that a flow on each route has sent since the last update."""
        elapsed = self.clock.now - self._last_update
        if elapsed > 0:
            self._last_update = self.clock.now
            bytes_per_flow = elapsed * self._rate
            self._virtual_bytes += bytes_per_flow
            self._total_bytes += bytes_per_flow * self._num_flows

    def _schedule_solve(self) -> None:
        """Recompute the rates after all other events of this instant."""
        if not self._is_solve_pending:
            self._is_solve_pending = True
            self.clock.timeout(0.0).callbacks.append(self._solve)

    def _solve(self, _: Any) -> None:
        self._is_solve_pending = False
        self._rate = self._rate_table.rates()
        self._set_timer()

    def _set_timer(self) -> None:
        """Set the timer for the first message to end, unless an earlier one is pending."""
        active_routes = self._num_flows.nonzero()[0]
        if not len(active_routes):
            return
        bytes_left = self._next_end[active_routes] - self._virtual_bytes[active_routes]
        time_left = bytes_left / self._rate[active_routes]
        time_to_next_end = max(float(time_left.min()), 0.0)
        if self.clock.now + time_to_next_end < self._timer_time:
            self._timer_time = self.clock.now + time_to_next_end
            self.clock.timeout(time_to_next_end, self._timer_time).callbacks.append(self._on_timer)

    def _on_timer(self, timer: Any) -> None:
        """End the messages whose last byte has arrived."""
        if timer.value != self._timer_time:
            return
        self._timer_time = np.inf
        self._advance()
        virtual_bytes = self._virtual_bytes + self._rate * (_TOLERANCE * self.clock.now)
        finished_routes = (self._next_end <= virtual_bytes).nonzero()[0].tolist()
        for route in finished_routes:
            end_heap = self._end_heaps[route]
            while end_heap and end_heap[0][0] <= virtual_bytes[route]:
                self._num_flows[route] -= 1
                self._rate_table.add_flows(route, -1)
                heapq.heappop(end_heap)[2].succeed()
            self._next_end[route] = end_heap[0][0] if end_heap else np.inf
            if not end_heap:
                self._virtual_bytes[route] = 0.0
        if finished_routes:
            self._schedule_solve()
        else:
            self._set_timer()


class FairRateTable:
    """Max-min fair rates of flows on known routes, by progressive filling.

    Each route is a row of link loads, so filling takes a few matrix products. Links that cannot
    saturate even with every route at its maximum are omitted. Loads are quantized, so that sums
    stay exact as flows come and go and an idle link sums to 0.

    Source: Bertsekas and Gallager, Data Networks, 2nd edition, section 6.5.2.
    """

    def __init__(self, routes: Flows, bandwidth: FloatArray) -> None:
        """Find the links that can saturate."""
        num_routes, num_hops = len(routes.weight), np.diff(routes.offsets)
        route = np.repeat(np.arange(num_routes), num_hops)
        load_per_rate = routes.fraction / bandwidth[routes.link]  # link utilization per B/s
        max_load = np.zeros(num_routes)
        np.maximum.at(max_load, route, load_per_rate)
        with np.errstate(divide="ignore"):
            max_rate: FloatArray = 1 / max_load
        load = segment_sum(routes.link, load_per_rate * max_rate[route], len(bandwidth))
        can_saturate = load > 1 + _TOLERANCE
        load_matrix = _build_load_table(route, routes.link, load_per_rate, can_saturate, num_routes)
        self._scale = load_matrix.max(initial=0.0) or 1.0
        self._load_per_rate: FloatArray = (
            np.round(load_matrix / self._scale * _LOAD_QUANTIZATION_STEPS)
            / _LOAD_QUANTIZATION_STEPS
        )
        self._max_rate = max_rate * self._scale
        self._num_flows = np.zeros(num_routes)
        self._demand = np.zeros(load_matrix.shape[1])  # per link
        self._cache: dict[bytes, FloatArray] = {}  # a few workers produce few flow sets

    def add_flows(self, route: int, count: int) -> None:
        """Add flows to a route, or remove them if `count` is negative."""
        self._num_flows[route] += count
        self._demand += count * self._load_per_rate[route]

    def rates(self) -> FloatArray:
        """Return the rate of one flow on each route; 0 for idle routes."""
        cache_key = self._num_flows.tobytes()
        rates = self._cache.get(cache_key)
        if rates is None:
            rates = self._progressive_fill()
            if len(self._cache) < _MAX_CACHED_RATES:
                self._cache[cache_key] = rates
        return rates

    def _progressive_fill(self) -> FloatArray:
        load_per_rate, num_flows = self._load_per_rate, self._num_flows
        rates = np.zeros(len(num_flows))
        spare_capacity, demand = np.ones(load_per_rate.shape[1]), self._demand
        unsettled = num_flows.nonzero()[0]
        while len(unsettled):
            used_links = demand.nonzero()[0]
            levels = np.maximum(spare_capacity[used_links], 0.0) / demand[used_links]
            level = float(levels.min(initial=np.inf))
            capped_rates = self._max_rate[unsettled] / num_flows[unsettled]
            # Routes that reach their cap first keep it, which lowers no other rate.
            is_settled = capped_rates <= level
            if is_settled.any():
                rates[unsettled[is_settled]] = capped_rates[is_settled]
            else:
                is_settled = load_per_rate[unsettled, used_links[levels.argmin()]] > 0
                rates[unsettled[is_settled]] = level
            settled, unsettled = unsettled[is_settled], unsettled[~is_settled]
            if len(unsettled):
                settled_loads = load_per_rate[settled]
                spare_capacity = (
                    spare_capacity - (rates[settled] * num_flows[settled]) @ settled_loads
                )
                # Not in place: at first `demand` is `self._demand`. Quantization keeps it exact.
                demand = demand - num_flows[settled] @ settled_loads
        return rates / self._scale


def _build_load_table(
    route: IntArray, link: IntArray, load_per_rate: FloatArray, is_kept: BoolArray, num_routes: int
) -> FloatArray:
    """Return the matrix of each route's load on the kept links, merging equal links."""
    kept_link_index = np.cumsum(is_kept) - 1
    keep = is_kept[link]
    load_matrix = np.zeros((int(is_kept.sum()), num_routes))
    load_matrix[kept_link_index[link[keep]], route[keep]] = load_per_rate[keep]
    scale = load_matrix.max(initial=0.0) or 1.0
    _, distinct_links = np.unique(
        np.round(load_matrix / scale, _LOAD_DIGITS), axis=0, return_index=True
    )
    return np.ascontiguousarray(load_matrix[np.sort(distinct_links)].T)


class SharedRoutes(Protocol):
    """The interface of a simulator of messages that contend for links on fixed routes."""

    def start(self, route: int, size: Bytes, /) -> simpy.Event:
        """Start a message and return the event of its arrival."""


def build_shared_routes(clock: Clock, routes: Flows, bandwidth: FloatArray) -> SharedRoutes:
    """Build a solver for fixed routes: a dense matrix if it fits in memory, else general."""
    if len(routes.weight) * len(bandwidth) <= _MAX_TABLE_ELEMENTS:
        return RouteTableSolver(clock, routes, bandwidth)
    return _FluidRoutes(FluidNetwork(clock, bandwidth), routes)


class _FluidRoutes:
    """Simulates messages on fixed routes with a general `FluidNetwork`."""

    def __init__(self, network: FluidNetwork, routes: Flows) -> None:
        self._network, self._routes = network, routes

    def start(self, route: int, size: Bytes) -> simpy.Event:
        """Start a message and return the event of its arrival."""
        route_start, route_end = self._routes.offsets[route : route + 2]
        link, fraction = (
            self._routes.link[route_start:route_end],
            self._routes.fraction[route_start:route_end],
        )
        # The general solver equalizes rates on each flow's busiest link. Weighting by the fraction
        # on that link equalizes the rates of whole messages instead.
        weight = float(fraction.max(initial=0.0)) or 1.0
        arrived: simpy.Event = self._network.start(link, fraction * size, weight=weight)
        return arrived
