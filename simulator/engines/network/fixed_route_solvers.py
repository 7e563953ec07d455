"""Simulate messages on routes known in advance, with a solver that suits their number.

Both solvers give every message on a saturated link the same rate (max-min fairness).
"""

from __future__ import annotations

import heapq
from itertools import count
from typing import Any

import numpy as np
import simpy
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray, segment_sum
from rehearsal.units import Bytes, Seconds

_MAX_TABLE_ELEMENTS = 1 << 22  # routes times links of the dense table
_MAX_SCATTERED_ELEMENTS = 1 << 15

_TOLERANCE = 2.0**-40  # relative to the current time or to a link's bandwidth
_LOAD_QUANTIZATION_STEPS = 2.0**36  # keeps sums over 2 ** 17 flows exact
_MAX_CACHED_RATES = 1 << 12
_MIN_DIVISOR = 1e-100  # replaces the zero of a full or idle link
_LOAD_DIGITS = 10  # links whose loads agree to this many digits are merged


class RouteTableSolver:
    """Simulates thousands of messages on a few hundred routes known in advance.

    All flows on one route have the same rate, so one byte counter per route tracks the progress of
    all.
    """

    def __init__(
        self, clock: Clock, routes: Flows, bandwidth: FloatArray, max_rate: ArrayLike = np.inf
    ) -> None:
        self.clock = clock
        self._rate_table = FairRateTable(routes, bandwidth, max_rate)
        num_routes = len(routes.weight)
        self._num_hops = np.diff(routes.offsets).tolist()  # 0: both ends are one host
        self._rate = np.zeros(num_routes)
        self._virtual_bytes = np.zeros(num_routes)
        self._next_end = np.full(num_routes, np.inf)  # in virtual bytes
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
        self._rate_table.add_flows(route, 1)
        self._schedule_solve()
        return done

    def unsent_bytes(self, route: int) -> Bytes:
        """Return the bytes that the messages on a route have yet to send."""
        sent = self._virtual_bytes[route] + (self.clock.now - self._last_update) * self._rate[route]
        return sum(max(end - float(sent), 0.0) for end, _, _ in self._end_heaps[route])

    def cancel(self, route: int) -> None:
        """Stop all messages on a route."""
        self._advance()
        self._rate_table.add_flows(route, -len(self._end_heaps[route]))
        self._end_heaps[route] = []
        self._next_end[route] = np.inf
        self._schedule_solve()

    def _advance(self) -> None:
        """Add the bytes that a flow on each route has sent since the last update."""
        elapsed = self.clock.now - self._last_update
        if elapsed > 0:
            self._last_update = self.clock.now
            self._virtual_bytes += elapsed * self._rate

    def _schedule_solve(self) -> None:
        """Recompute the rates after all other events of this instant."""
        if not self._is_solve_pending:
            self._is_solve_pending = True
            self.clock.call(0.0, self._solve, None)

    def _solve(self, _: Any) -> None:
        self._is_solve_pending = False
        self._rate = self._rate_table.rates()
        self._set_timer()

    def _set_timer(self) -> None:
        """Set the timer for the first message to end; a pending timer then does nothing."""
        time_left = (self._next_end - self._virtual_bytes) / self._rate  # infinite if idle
        # On short arrays, `argmin` is several times as fast as `min`.
        end = self.clock.now + max(time_left.item(time_left.argmin()), 0.0)
        if end not in {self._timer_time, np.inf}:
            self.clock.call_at(end, self._on_timer, end)
        self._timer_time = end

    def _on_timer(self, timer_time: Seconds) -> None:
        """End the messages whose last byte has arrived."""
        if timer_time != self._timer_time:
            return
        self._timer_time = np.inf
        self._advance()
        virtual_bytes = self._virtual_bytes + self._rate * (_TOLERANCE * self.clock.now)
        finished_routes = (self._next_end <= virtual_bytes).nonzero()[0].tolist()
        for route in finished_routes:
            end_heap = self._end_heaps[route]
            while end_heap and end_heap[0][0] <= virtual_bytes[route]:
                self._rate_table.add_flows(route, -1)
                heapq.heappop(end_heap)[2].succeed()
            self._next_end[route] = end_heap[0][0] if end_heap else np.inf
            if not end_heap:
                self._virtual_bytes[route] = 0.0
        if finished_routes:
            self._schedule_solve()
        elif not self._is_solve_pending:  # else a new flow has no rate yet
            self._set_timer()


class FairRateTable:
    """Max-min fair rates of flows on known routes, by progressive filling.

    Each route is a row of link loads, so filling takes a few matrix products. Links that cannot
    saturate even with every route at its maximum are omitted. Loads are quantized, so that sums
    stay exact as flows come and go and an idle link sums to 0.

    Source: Bertsekas and Gallager, Data Networks, 2nd edition, section 6.5.2.
    """

    def __init__(self, routes: Flows, bandwidth: FloatArray, limit: ArrayLike = np.inf) -> None:
        """Find the links that can saturate; `limit` is the highest total rate of each route."""
        num_routes = len(routes.weight)
        num_hops = np.diff(routes.offsets)
        route = np.repeat(np.arange(num_routes), num_hops)
        load_per_rate = routes.fraction / bandwidth[routes.link]  # link utilization per B/s
        max_load = np.zeros(num_routes)
        np.maximum.at(max_load, route, load_per_rate)
        with np.errstate(divide="ignore"):
            max_rate: FloatArray = np.minimum(1 / max_load, np.asarray(limit, np.float64))
        load = segment_sum(routes.link, load_per_rate * max_rate[route], len(bandwidth))
        can_saturate = load > 1 + _TOLERANCE
        load_matrix = _build_load_table(route, routes.link, load_per_rate, can_saturate, num_routes)
        self._scale = load_matrix.max(initial=0.0) or 1.0
        self._load_per_rate: FloatArray = (
            np.round(load_matrix / self._scale * _LOAD_QUANTIZATION_STEPS)
            / _LOAD_QUANTIZATION_STEPS
        )
        self._is_on_link = list(np.ascontiguousarray(self._load_per_rate.T > 0))
        self._max_rate: list[float] = (max_rate * self._scale).tolist()
        self._num_flows = np.zeros(num_routes)
        self._caps = np.full(num_routes, np.inf)  # on the rate of one flow of each route
        self._demand = np.zeros(load_matrix.shape[1])  # per link
        self._capacity = np.ones(len(self._demand))
        self._min_capacity = _MIN_DIVISOR * self._capacity
        self._cache: dict[bytes, FloatArray] = {}  # a few workers produce few flow sets

    def add_flows(self, route: int, count: int) -> None:
        """Add flows to a route, or remove them if `count` is negative."""
        self._num_flows[route] = num_flows = self._num_flows.item(route) + count
        self._caps[route] = self._max_rate[route] / num_flows if num_flows else np.inf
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
        """Solve for the rates. The time goes into the number of NumPy calls, not their size."""
        num_flows = self._num_flows
        caps = self._caps
        demand = self._demand
        is_unsettled = num_flows.astype(bool)
        spare_capacity = self._capacity
        rates = np.zeros(len(num_flows))
        num_unsettled = len(is_unsettled.nonzero()[0])
        lowest_cap = caps.item(caps.argmin())
        while num_unsettled:
            inverse_levels = demand / np.maximum(spare_capacity, self._min_capacity)
            link = inverse_levels.argmax()
            rate: Any = 1 / (inverse_levels.item(link) or _MIN_DIVISOR)
            # Routes that reach their cap first keep it, which lowers no other rate.
            if lowest_cap <= rate and len(capped := (is_unsettled & (caps <= rate)).nonzero()[0]):
                settled = capped
                rate = caps[capped]
            else:
                settled = (is_unsettled & self._is_on_link[link]).nonzero()[0]
            rates[settled] = rate
            if num_unsettled := num_unsettled - len(settled):
                flows = num_flows[settled]
                loads = self._load_per_rate.take(settled, 0)
                spare_capacity = spare_capacity - (rate * flows).dot(loads)
                demand = demand - flows.dot(loads)  # quantization keeps this exact
                is_unsettled[settled] = False
        return rates / self._scale


def _build_load_table(
    route: IntArray, link: IntArray, load_per_rate: FloatArray, is_kept: BoolArray, num_routes: int
) -> FloatArray:
    """Return the matrix of each route's load on the kept links, merging equal links.

    One more link carries nothing, so that the matrix is never empty.
    """
    kept_link_index = np.cumsum(is_kept) - 1
    keep = is_kept[link]
    load_matrix = np.zeros((int(is_kept.sum()) + 1, num_routes))
    load_matrix[kept_link_index[link[keep]], route[keep]] = load_per_rate[keep]
    scale = load_matrix.max(initial=0.0) or 1.0
    # Hashing the rows is ten times as fast as `np.unique`, which sorts them.
    first_links: dict[bytes, int] = {}
    for index, loads in enumerate(load_matrix):
        first_links.setdefault(np.round(loads / scale, _LOAD_DIGITS).tobytes(), index)
    return np.ascontiguousarray(load_matrix[[*first_links.values()]].T)


def build_shared_routes(
    clock: Clock,
    routes: Flows,
    bandwidth: FloatArray,
    max_rate: ArrayLike = np.inf,
    *,
    is_scattered: bool = False,
) -> RouteSolver:
    """Build a solver for routes with rate limits: a dense matrix if it fits in memory.

    `is_scattered` messages start one by one and meet few others. A large matrix would then be
    solved whole for each of them.
    """
    max_elements = _MAX_SCATTERED_ELEMENTS if is_scattered else _MAX_TABLE_ELEMENTS
    if len(routes.weight) * len(bandwidth) <= max_elements:
        return RouteTableSolver(clock, routes, bandwidth, max_rate)
    return _FluidRoutes(FluidNetwork(clock, bandwidth), routes, max_rate)


class _FluidRoutes:
    """Simulates messages on fixed routes with a general `FluidNetwork`."""

    def __init__(self, network: FluidNetwork, routes: Flows, max_rate: ArrayLike) -> None:
        self._network = network
        self._routes = routes
        self._max_rate = np.broadcast_to(max_rate, len(routes.weight))

    def unsent_bytes(self, _: int, /) -> Bytes:
        """Return 0, since the general solver shows no message's progress."""
        return 0.0

    def cancel(self, _: int, /) -> None:
        """Leave the messages as they are, since the general solver sends each to its end."""

    def start(self, route: int, size: Bytes) -> simpy.Event:
        """Start a message and return the event of its arrival."""
        route_start, route_end = self._routes.offsets[route : route + 2]
        link = self._routes.link[route_start:route_end]
        fraction = self._routes.fraction[route_start:route_end]
        # The general solver equalizes rates on each flow's busiest link. Weighting by the fraction
        # on that link equalizes the rates of whole messages instead.
        weight = float(fraction.max(initial=0.0)) or 1.0
        limit = weight * float(self._max_rate[route])
        arrived: simpy.Event = self._network.start(
            link, fraction * size, weight=weight, limit=limit
        )
        return arrived


RouteSolver = RouteTableSolver | _FluidRoutes
