"""Flows on a few hundred routes that are known before, thousands of messages at a time.

All flows on one route have the same rate, and are over in virtual time, as those of
`EqualFlows`. What a route puts on links is a row of a table, so that fair rates are a
few products of matrices. Most links are not in it: those that stay below their
bandwidth even if every route has all that its narrowest link gives.
"""

from __future__ import annotations

import heapq
from itertools import count
from typing import Any

import numpy as np

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.topologies.graphs.arrays import Booleans, Floats, Integers, sums
from rehearsal.topologies.units import Bytes, Seconds

_SAME = 2.0**-40  # of the clock's time, or a link's bandwidth: what rounding leaves
_FINE = 2.0**36  # of which sums over 2 ** 17 flows are exact
_KNOWN = 1 << 12  # sets of flows whose rates are remembered
_DIGITS = 10  # after which shares of two links' bandwidths are the same


class RoutedFlows:
    """Messages under way, each on one of some known routes.

    Args:
        clock: of the simulation.
        routes: links of each, and the share of a message on them.
        bandwidth: of every link, above 0 [B/s].
    """

    def __init__(self, clock: Clock, routes: Flows, bandwidth: Floats) -> None:
        """Begin with no message."""
        self.clock = clock
        self._routes, self._num_links = routes, len(bandwidth)
        self._fair = FairTable(routes, bandwidth)
        number = len(routes.weight)
        self._is_apart = np.diff(routes.start).tolist()  # 0: both ends are one host
        self._count = np.zeros(number)
        self._rate = np.zeros(number)
        self._moved = np.zeros(number)  # by a message that never ends [B]
        self._next = np.full(number, np.inf)  # where the first message is over [B]
        self._sent = np.zeros(number)  # by all messages [B]
        self._ends: list[list[tuple[Bytes, int, Any]]] = [[] for _ in range(number)]
        self._order = count()
        self._since: Seconds = clock.now
        self._alarm: Seconds = np.inf
        self._is_waiting = False  # for the rates of this instant

    def start(self, route: int, size: Bytes) -> Any:
        """An event that triggers when a message of some bytes has arrived."""
        done = self.clock.event()
        if size <= 0 or not self._is_apart[route]:
            done.succeed()
            return done
        self._advance()
        ends = self._ends[route]
        heapq.heappush(ends, (float(self._moved[route]) + size, next(self._order), done))
        self._next[route] = ends[0][0]
        self._count[route] += 1
        self._fair.change(route, 1)
        self._change()
        return done

    def carried(self) -> Floats:
        """Bytes that every link has carried until now [B]."""
        self._advance()
        each = np.repeat(self._sent, np.diff(self._routes.start)) * self._routes.share
        return sums(self._routes.link, each, self._num_links)

    def _advance(self) -> None:
        """Move all messages up to now."""
        time = self.clock.now - self._since
        if time > 0:
            self._since = self.clock.now
            moved = time * self._rate
            self._moved += moved
            self._sent += moved * self._count

    def _change(self) -> None:
        """Give new rates once all that happens in this instant has happened."""
        if not self._is_waiting:
            self._is_waiting = True
            self.clock.timeout(0.0).callbacks.append(self._solve)

    def _solve(self, _: Any) -> None:
        self._is_waiting = False
        self._rate = self._fair.rates()
        self._wake()

    def _wake(self) -> None:
        """Look again when the first message is over, if no earlier alarm does."""
        busy = self._count.nonzero()[0]
        if not len(busy):
            return
        left = (self._next[busy] - self._moved[busy]) / self._rate[busy]
        wait = max(float(left.min()), 0.0)
        if self.clock.now + wait < self._alarm:
            self._alarm = self.clock.now + wait
            self.clock.timeout(wait, self._alarm).callbacks.append(self._look)

    def _look(self, timer: Any) -> None:
        """End the messages whose last byte has arrived."""
        if timer.value != self._alarm:
            return
        self._alarm = np.inf
        self._advance()
        moved = self._moved + self._rate * (_SAME * self.clock.now)
        over = (self._next <= moved).nonzero()[0].tolist()
        for route in over:
            ends = self._ends[route]
            while ends and ends[0][0] <= moved[route]:
                self._count[route] -= 1
                self._fair.change(route, -1)
                heapq.heappop(ends)[2].succeed()
            self._next[route] = ends[0][0] if ends else np.inf
            if not ends:
                self._moved[route] = 0.0
        if over:
            self._change()
        else:
            self._wake()


class FairTable:
    """Max-min fair rates of flows on known routes, by progressive filling.

    Parts of links are whole multiples of a small one, so that sums over flows that come
    and go stay exact, and a link that nobody is left on has a sum of 0.

    Args:
        routes: each with a link or none.
        bandwidth: of every link, above 0 [B/s].

    Source: Bertsekas and Gallager, Data Networks, 2nd edition, section 6.5.2.
    """

    def __init__(self, routes: Flows, bandwidth: Floats) -> None:
        """Find the links that can be full."""
        number, hops = len(routes.weight), np.diff(routes.start)
        route = np.repeat(np.arange(number), hops)
        part = routes.share / bandwidth[routes.link]  # that 1 B/s takes of a link
        most = np.zeros(number)
        np.maximum.at(most, route, part)
        with np.errstate(divide="ignore"):
            limit: Floats = 1 / most
        load = sums(routes.link, part * limit[route], len(bandwidth))
        table = _table(route, routes.link, part, load > 1 + _SAME, number)
        self._unit = table.max(initial=0.0) or 1.0
        self._part: Floats = np.round(table / self._unit * _FINE) / _FINE
        self._limit = limit * self._unit
        self._flows = np.zeros(number)
        self._pull = np.zeros(table.shape[1])  # of all flows on each link
        self._known: dict[bytes, Floats] = {}  # few workers have few sets of flows

    def change(self, route: int, flows: int) -> None:
        """Add some flows on a route, or take them away."""
        self._flows[route] += flows
        self._pull += flows * self._part[route]

    def rates(self) -> Floats:
        """Rate of each flow on every route; 0 where there is none [B/s]."""
        key = self._flows.tobytes()
        found = self._known.get(key)
        if found is None:
            found = self._filled()
            if len(self._known) < _KNOWN:
                self._known[key] = found
        return found

    def _filled(self) -> Floats:
        part, flows = self._part, self._flows
        rates = np.zeros(len(flows))
        free, pull = np.ones(part.shape[1]), self._pull
        busy = flows.nonzero()[0]
        while len(busy):
            crossed = pull.nonzero()[0]
            levels = np.maximum(free[crossed], 0.0) / pull[crossed]
            level = float(levels.min(initial=np.inf))
            alone = self._limit[busy] / flows[busy]
            # Routes that reach their limit first keep it, and no other rate falls.
            is_over = alone <= level
            if is_over.any():
                rates[busy[is_over]] = alone[is_over]
            else:
                is_over = part[busy, crossed[levels.argmin()]] > 0
                rates[busy[is_over]] = level
            over, busy = busy[is_over], busy[~is_over]
            if len(busy):
                parts = part[over]
                free = free - (rates[over] * flows[over]) @ parts
                pull = pull - flows[over] @ parts  # exactly what is left
        return rates / self._unit


def _table(route: Integers, link: Integers, part: Floats, is_kept: Booleans, number: int) -> Floats:
    """Parts of kept links by route; links that all routes load alike are one column."""
    place = np.cumsum(is_kept) - 1
    keep = is_kept[link]
    table = np.zeros((int(is_kept.sum()), number))
    table[place[link[keep]], route[keep]] = part[keep]
    scale = table.max(initial=0.0) or 1.0
    _, first = np.unique(np.round(table / scale, _DIGITS), axis=0, return_index=True)
    return np.ascontiguousarray(table[np.sort(first)].T)
