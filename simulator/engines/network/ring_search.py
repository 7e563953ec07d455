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
from rehearsal.topologies.graphs.ragged_arrays import (
    FloatArray,
    IntArray,
    expand_groups,
    factorize,
    segment_sum,
)

_MAX_TWO_OPT_ROUNDS = 100
_COST_DIGITS = 9  # smaller differences come from summation order
_MAX_BATCH_ELEMENTS = 1 << 22  # orders × links at once, to bound memory


class RingCosts(NamedTuple):
    """The time per byte of each order: on its busiest link, and over all links."""

    busiest: FloatArray
    total: FloatArray

    def argmin(self) -> int:
        """Return the index of the first cheapest order."""
        scale = max(float(self.busiest.max(initial=0.0)), np.finfo(float).tiny)
        rounded = [np.round(cost / scale, _COST_DIGITS) for cost in self]
        return int(np.lexsort((rounded[1], rounded[0]))[0])


class RingHops:
    """The routes of candidate ring hops, from which orders are costed."""

    def __init__(self, router: Router, endpoint_pairs: IntArray) -> None:
        routes = router.routes(endpoint_pairs, bundled=True)
        self.offsets = routes.offsets
        # Only the links in use, so that few hosts of a large network are cheap.
        used_links, self.link = factorize(routes.link)
        self.num_links = max(len(used_links), 1)
        self.time_per_byte: FloatArray = routes.fraction / router.bandwidth[routes.link]
        self.num_hops = len(endpoint_pairs)
        self.bundle_size = _bundle_sizes(router)[used_links] if len(used_links) else np.ones(1)

    def costs(self, orders: IntArray) -> RingCosts:
        """Return the cost of each order, given as a row of hop indices."""
        batch_size = max(_MAX_BATCH_ELEMENTS // self.num_links, 1)
        batch_costs = [
            self._batch_costs(orders[first : first + batch_size])
            for first in range(0, len(orders), batch_size)
        ]
        return RingCosts(*(np.concatenate(column) for column in zip(*batch_costs, strict=True)))

    def _batch_costs(self, orders: IntArray) -> RingCosts:
        shape = len(orders), self.num_links
        hop_index, positions = expand_groups(self.offsets, orders.reshape(-1))
        row = hop_index // orders.shape[1]
        key = row * self.num_links + self.link[positions]
        load = segment_sum(key, self.time_per_byte[positions], shape[0] * shape[1]).reshape(shape)
        return RingCosts(load.max(1), (load * self.bundle_size).sum(1))

    def single_hop_costs(self) -> RingCosts:
        """Return the cost of each hop by itself."""
        hop = np.repeat(np.arange(self.num_hops), np.diff(self.offsets))
        busiest = np.zeros(self.num_hops)
        np.maximum.at(busiest, hop, self.time_per_byte)
        total = segment_sum(hop, self.time_per_byte * self.bundle_size[self.link], self.num_hops)
        return RingCosts(busiest, total)

    @property
    def digest(self) -> bytes:
        """A hash that is equal for hop sets with equal costs."""
        columns = (self.offsets, self.link, self.time_per_byte, self.bundle_size)
        return hashlib.sha256(b"".join(column.tobytes() for column in columns)).digest()


@lru_cache(maxsize=4)
def _bundle_sizes(router: Router) -> IntArray:
    """Return the number of links that each link represents."""
    return np.bincount(router.representative)


class RingSearch:
    """A search over the ring orders of a few hosts.

    Searches on equal parts of a network compare equal, so one cached result serves all.
    """

    def __init__(self, router: Router, hosts: Sequence[int]) -> None:
        self.num_hosts = len(hosts)
        endpoint_pairs = np.stack(
            [np.repeat(hosts, self.num_hosts), np.tile(hosts, self.num_hosts)], 1
        )
        self.hops = RingHops(router, endpoint_pairs)
        self.hop_costs = RingCosts(
            *(
                column.reshape(self.num_hosts, self.num_hosts)
                for column in self.hops.single_hop_costs()
            )
        )
        self._digest = self.hops.digest

    @override
    def __hash__(self) -> int:
        return hash(self._digest)

    @override
    def __eq__(self, other: object) -> bool:
        """Return whether every order costs the same in both searches."""
        return isinstance(other, RingSearch) and self._digest == other._digest

    def costs(self, orders: IntArray) -> RingCosts:
        """Return the cost of each order, given as a row of host indices."""
        return self.hops.costs(orders * self.num_hosts + np.roll(orders, -1, axis=1))

    def exhaustive(self) -> IntArray:
        """Return the best of all orders that start at index 0."""
        return self._best(_all_orders(self.num_hosts))

    def greedy_orders(self) -> IntArray:
        """Return the nearest-neighbour tour from each host."""
        walks = nearest_neighbour_tours(self.hop_costs.total, np.arange(self.num_hosts))
        return np.array([rotate_to_zero(walk) for walk in walks])

    def two_opt(self, orders: IntArray) -> IntArray:
        """Take the best of `orders` and reverse segments while that helps."""
        order = self._best(orders)
        for _ in range(_MAX_TWO_OPT_ROUNDS):
            if self._meets_lower_bound(order):
                break
            improved = self._best(np.concatenate([order[None], _two_opt_moves(order)]))
            if np.array_equal(improved, order):
                break
            order = improved
        return order

    def _best(self, orders: IntArray) -> IntArray:
        """Return the first cheapest order.

        The single-hop costs give an order's total and a lower bound for its busiest link, so link
        loads are summed only for orders that may beat the most promising one.
        """
        hops = orders, np.roll(orders, -1, axis=1)
        lower_bounds = RingCosts(
            self.hop_costs.busiest[hops].max(1), self.hop_costs.total[hops].sum(1)
        )
        most_promising = lower_bounds.argmin()
        (busiest,), (total,) = self.costs(orders[most_promising : most_promising + 1])
        slack = busiest * 10.0**-_COST_DIGITS
        is_candidate = lower_bounds.total < total - slack
        is_candidate[: most_promising + 1] |= (
            lower_bounds.total[: most_promising + 1] <= total + slack
        )
        is_candidate &= lower_bounds.busiest <= busiest + slack
        is_candidate |= lower_bounds.busiest < busiest - slack
        is_candidate[most_promising] = True
        best: IntArray = orders[is_candidate][self.costs(orders[is_candidate]).argmin()]
        return best

    def _meets_lower_bound(self, order: IntArray) -> bool:
        """Return whether every host sends to its nearest, which is optimal."""
        busiest, total = self.costs(order[None])
        is_self = np.eye(self.num_hosts, dtype=bool)
        nearest_costs = [np.where(is_self, np.inf, cost).min(1) for cost in self.hop_costs]
        is_minimal = np.isclose(busiest[0], nearest_costs[0].max(), rtol=1e-9, atol=0)
        return bool(is_minimal and np.isclose(total[0], nearest_costs[1].sum(), 1e-9, 0))


@cache
def _all_orders(num_hosts: int) -> IntArray:
    """Return all orders that start at index 0."""
    return np.array([(0, *rest) for rest in permutations(range(1, num_hosts))], np.int64)


def nearest_neighbour_tours(distance: FloatArray | IntArray, starts: IntArray) -> IntArray:
    """Return one greedy tour per start; ties go to the lowest index."""
    costs = np.asarray(distance, np.float64)
    if distance.dtype.kind == "f":
        costs = (costs / (float(costs.max()) or 1.0)).round(_COST_DIGITS)
    walk, order = np.arange(len(starts)), [starts]
    visited = np.zeros((len(starts), len(distance)))
    for _ in range(len(distance) - 1):
        visited[walk, order[-1]] = np.inf
        order.append((costs[order[-1]] + visited).argmin(1))
    return np.stack(order, 1)


def rotate_to_zero(order: IntArray) -> IntArray:
    """Rotate a ring so that it starts at index 0."""
    return np.roll(order, -int(np.flatnonzero(order == 0)[0]))


def _two_opt_moves(order: IntArray) -> IntArray:
    """Return all orders with one segment reversed; the first entry stays."""
    first, last = np.triu_indices(len(order) - 1, 1)
    first, last = first[:, None] + 1, last[:, None] + 1
    position = np.arange(len(order))
    is_in_segment = (position >= first) & (position <= last)
    neighbours: IntArray = order[np.where(is_in_segment, first + last - position, position)]
    return neighbours
