"""Costs of many orders of a ring at once, and the search among them.

An order is a row of places, 0 … n - 1, in the list of the ring's hosts. It costs the
time per byte of its busiest link and, among equals, the sum over all links.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import cache, lru_cache
from itertools import permutations
from typing import NamedTuple

import numpy as np
from typing_extensions import override

from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.arrays import Floats, Integers, expand, renumbered, sums

_MAX_ROUNDS = 100
_DIGITS = 9  # costs that differ less are equal: sums in another order are no better
_BATCH = 1 << 22  # orders × links at once, to bound memory


class Costs(NamedTuple):
    """Costs of some orders.

    Fields:
        busiest: time per byte of the busiest link [s/B].
        total: the same, summed over all links [s/B].
    """

    busiest: Floats
    total: Floats

    def best(self) -> int:
        """The first of the orders that cost least."""
        unit = max(float(self.busiest.max(initial=0.0)), np.finfo(float).tiny)
        rounded = [np.round(cost / unit, _DIGITS) for cost in self]
        return int(np.lexsort((rounded[1], rounded[0]))[0])


class Hops:
    """Routes of some hops, and what orders of these cost."""

    def __init__(self, router: Router, ends: Integers) -> None:
        routes = router.routes(ends, bundled=True)
        self.start = routes.start
        # Only the links in use, so that few hosts of a large network are cheap.
        used, self.link = renumbered(routes.link)
        self.num_links = max(len(used), 1)
        self.time: Floats = routes.fraction / router.bandwidth[routes.link]
        self.num_hops = len(ends)
        self.bundle = _bundle_sizes(router)[used] if len(used) else np.ones(1)

    def costs(self, orders: Integers) -> Costs:
        """Costs of orders, each a row of hops."""
        batch = max(_BATCH // self.num_links, 1)
        parts = [
            self._costs(orders[first : first + batch]) for first in range(0, len(orders), batch)
        ]
        return Costs(*(np.concatenate(part) for part in zip(*parts, strict=True)))

    def _costs(self, orders: Integers) -> Costs:
        shape = len(orders), self.num_links
        of, place = expand(self.start, orders.reshape(-1))
        row = of // orders.shape[1]
        key = row * self.num_links + self.link[place]
        load = sums(key, self.time[place], shape[0] * shape[1]).reshape(shape)
        return Costs(load.max(1), (load * self.bundle).sum(1))

    def times(self) -> Costs:
        """Costs of each hop by itself."""
        hop = np.repeat(np.arange(self.num_hops), np.diff(self.start))
        busiest = np.zeros(self.num_hops)
        np.maximum.at(busiest, hop, self.time)
        total = sums(hop, self.time * self.bundle[self.link], self.num_hops)
        return Costs(busiest, total)

    @property
    def digest(self) -> bytes:
        """Equal for hops whose orders cost the same."""
        columns = (self.start, self.link, self.time, self.bundle)
        return hashlib.sha256(b"".join(each.tobytes() for each in columns)).digest()


@lru_cache(maxsize=4)
def _bundle_sizes(router: Router) -> Integers:
    """Number of links that each link represents [1]."""
    return np.bincount(router.representative)


class Search:
    """A search among all orders of a few hosts.

    Searches on equal parts of a network are equal, so that one result serves for all.
    """

    def __init__(self, router: Router, hosts: Sequence[int]) -> None:
        self.size = len(hosts)
        ends = np.stack([np.repeat(hosts, self.size), np.tile(hosts, self.size)], 1)
        self.hops = Hops(router, ends)
        self.alone = Costs(*(each.reshape(self.size, self.size) for each in self.hops.times()))
        self._digest = self.hops.digest

    @override
    def __hash__(self) -> int:
        """Hash of the costs."""
        return hash(self._digest)

    @override
    def __eq__(self, other: object) -> bool:
        """Whether every order costs the same in both."""
        return isinstance(other, Search) and self._digest == other._digest

    def costs(self, orders: Integers) -> Costs:
        """Costs of orders, each a row of places."""
        return self.hops.costs(orders * self.size + np.roll(orders, -1, axis=1))

    def exact(self) -> Integers:
        """The best of all orders; the first place stays where it is."""
        return self._best(_all_orders(self.size))

    def nearest(self) -> Integers:
        """Walks from each host to the nearest not yet visited."""
        walks = nearest_walks(self.alone.total, np.arange(self.size))
        return np.array([turned(walk) for walk in walks])

    def improved(self, orders: Integers) -> Integers:
        """The best order, with parts turned around while that helps (2-opt)."""
        order = self._best(orders)
        for _ in range(_MAX_ROUNDS):
            if self._is_bound(order):
                break
            after = self._best(np.concatenate([order[None], _with_parts_turned(order)]))
            if np.array_equal(after, order):
                break
            order = after
        return order

    def _best(self, orders: Integers) -> Integers:
        """The first of the orders that cost least.

        An order's hops by themselves give its total and a floor for its busiest link,
        so links are summed only for the orders that may beat the most promising.
        """
        hops = orders, np.roll(orders, -1, axis=1)
        floors = Costs(self.alone.busiest[hops].max(1), self.alone.total[hops].sum(1))
        first = floors.best()
        (busiest,), (total,) = self.costs(orders[first : first + 1])
        slack = busiest * 10.0**-_DIGITS
        is_open = floors.total < total - slack
        is_open[: first + 1] |= floors.total[: first + 1] <= total + slack
        is_open &= floors.busiest <= busiest + slack
        is_open |= floors.busiest < busiest - slack
        is_open[first] = True
        best: Integers = orders[is_open][self.costs(orders[is_open]).best()]
        return best

    def _is_bound(self, order: Integers) -> bool:
        """Whether every host sends to its nearest, which nothing can beat."""
        busiest, total = self.costs(order[None])
        is_self = np.eye(self.size, dtype=bool)
        least = [np.where(is_self, np.inf, cost).min(1) for cost in self.alone]
        is_least = np.isclose(busiest[0], least[0].max(), rtol=1e-9, atol=0)
        return bool(is_least and np.isclose(total[0], least[1].sum(), 1e-9, 0))


@cache
def _all_orders(size: int) -> Integers:
    """All orders that begin with place 0."""
    return np.array([(0, *rest) for rest in permutations(range(1, size))], np.int64)


def nearest_walks(distance: Floats | Integers, starts: Integers) -> Integers:
    """Walks to the nearest place that is left, the least if equal; a row for each.

    Args:
        distance: from each place, by row, to each other.
        starts: where the walks begin.
    """
    costs = np.asarray(distance, np.float64)
    if distance.dtype.kind == "f":
        costs = (costs / (float(costs.max()) or 1.0)).round(_DIGITS)
    walk, order = np.arange(len(starts)), [starts]
    visited = np.zeros((len(starts), len(distance)))
    for _ in range(len(distance) - 1):
        visited[walk, order[-1]] = np.inf
        order.append((costs[order[-1]] + visited).argmin(1))
    return np.stack(order, 1)


def turned(order: Integers) -> Integers:
    """The same ring, beginning with place 0."""
    return np.roll(order, -int(np.flatnonzero(order == 0)[0]))


def _with_parts_turned(order: Integers) -> Integers:
    """All orders with one part of it turned around; the first place stays."""
    first, last = np.triu_indices(len(order) - 1, 1)
    first, last = first[:, None] + 1, last[:, None] + 1
    place = np.arange(len(order))
    inside = (place >= first) & (place <= last)
    changed: Integers = order[np.where(inside, first + last - place, place)]
    return changed
