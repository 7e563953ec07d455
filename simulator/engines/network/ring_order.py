"""The order of a ring on a graph: which host sends to which, so that no link is hot.

In a ring every host sends as much to the next. The busiest link sets the pace, so an
order is worth the time per byte of its worst link, and among equals the sum over all
links, the way its bytes have to go.

Up to 8 hosts all orders are tried. Beyond, orders that suit the kind of network are
compared with the given one, which is kept unless one is better: by number; along a
snake through a grid; to the nearest host not yet visited; node by node where there are
several devices in each. Up to 64 hosts the best of these is improved by 2-opt, which
turns a part of the ring around wherever that helps. That is no proof of the best.

A healthy Clos network needs no search: a ring in the order of host numbers enters and
leaves each leaf and each pod once, which is the least that any ring can do.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from rehearsal.simulator.engines.network.ring_search import (
    Costs,
    Hops,
    Search,
    nearest_walks,
    turned,
)
from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.arrays import Integers, grouped
from rehearsal.topologies.graphs.layouts import Tiers
from rehearsal.topologies.graphs.network import Network
from rehearsal.topologies.graphs.paths import host_hops
from rehearsal.topologies.graphs.wiring import Wiring
from rehearsal.topologies.machine import Machine, alone

MAX_EXACT = 8
MAX_SEARCHED = 64
_MAX_NEAREST = 1_100  # hosts of which all distances are found


@dataclass(frozen=True, slots=True, kw_only=True)
class RingOrder:
    """An order of hosts around a ring.

    Fields:
        hosts: in order; the last sends to the first.
        load: seconds that the worst link needs for each byte a host sends [s/B].
        given_load: the same for the order that was given [s/B].
        is_exact: whether no order is better.
    """

    hosts: tuple[int, ...]
    load: float
    given_load: float
    is_exact: bool


def ring_load(router: Router, hosts: Sequence[int]) -> float:
    """Time per byte of the worst link of a ring in this order [s/B].

    load = max over links of Σ fraction of each hop's bytes ÷ bandwidth

    Args:
        router: links and routes.
        hosts: endpoints in order; the last sends to the first.

    Assumes: every host sends the same amount at the same time.

    Source: derived above.
    """
    return _loads(router, np.array(hosts, np.int64)[None])[0]


def best_ring_order(router: Router, hosts: Sequence[int]) -> RingOrder:
    """The best order found for a ring; it begins with the first host.

    Args:
        router: links and routes; of a `Wiring` or `Machine` the shape is used too.
        hosts: endpoints that take part, each once, in the order to beat.
    """
    return _best_order(router, tuple(hosts))


@lru_cache(maxsize=256)
def _best_order(router: Router, hosts: tuple[int, ...]) -> RingOrder:
    """Kept for other plans on the same graph, such as the layouts of a search."""
    ring = np.array(hosts, np.int64)
    if len(ring) <= MAX_EXACT:
        order = _searched(Search(router, hosts), ())
    else:
        suited = (np.arange(len(ring)), *_suited(router, ring))
        orders = np.array(list({each.tobytes(): each for each in suited}.values()))
        if len(ring) <= MAX_SEARCHED and not _is_healthy_clos(router):
            order = _searched(Search(router, hosts), tuple(map(tuple, orders.tolist())))
        else:
            order = orders[_costs(router, ring[orders]).best() if len(orders) > 1 else 0]
    load, given_load = _loads(router, np.stack([ring[order], ring]))
    return RingOrder(
        hosts=tuple(ring[order].tolist()),
        load=load,
        given_load=given_load,
        is_exact=len(ring) <= MAX_EXACT,
    )


@lru_cache(maxsize=64)
def common_ring_order(router: Router, rings: tuple[tuple[int, ...], ...]) -> list[RingOrder]:
    """Orders of many rings of one shape, from a search for the first alone.

    All take the first's order of places, unless they load the links less as given.
    Loads are those of all rings at once.

    Args:
        router: links and routes.
        rings: their endpoints, in the order to beat.
    """
    given = np.array(rings, np.int64)
    places = {host: place for place, host in enumerate(rings[0])}
    moved = given[:, [places[host] for host in _best_order(router, rings[0]).hosts]]
    orders = given[None] if np.array_equal(moved, given) else np.stack([given, moved])
    costs = _costs(router, orders)
    best = costs.best()
    load, given_load = (_rounded(costs.busiest[each]) for each in (best, 0))
    return [
        RingOrder(hosts=tuple(hosts), load=load, given_load=given_load, is_exact=False)
        for hosts in orders[best].tolist()
    ]


def _is_healthy_clos(router: Router) -> bool:
    """Whether the graph acts as a tree of switches, inside nodes and between them."""
    if isinstance(router, Machine):
        node = router.node.network
        is_star = node.num_switches == 1 and node.num_links == 2 * node.num_hosts
        return is_star and _is_healthy_clos(router.wiring)
    return (
        isinstance(router, Wiring)
        and isinstance(router.network.layout, Tiers)
        and router.spread == "split"
        and not (router.failed or router.network.slowed)
    )


@lru_cache(maxsize=16)
def _searched(search: Search, suited: tuple[tuple[int, ...], ...]) -> Integers:
    """The best of all orders, or the best found from some that suit the network."""
    if not suited:
        return search.exact()
    return search.improved(np.concatenate([np.array(suited), search.nearest()]))


def _loads(router: Router, orders: Integers) -> list[float]:
    return [_rounded(load) for load in _costs(router, orders).busiest]


def _rounded(load: float) -> float:
    """The number that a sum of fractions means."""
    return float(f"{load:.12g}")


def _costs(router: Router, orders: Integers) -> Costs:
    """Costs of orders, each a row of hosts, or a row for each of several rings."""
    ends = np.stack([orders, np.roll(orders, -1, axis=-1)], -1)
    places = np.arange(orders.size).reshape(len(orders), -1)
    return Hops(router, ends.reshape(-1, 2)).costs(places)


def _suited(router: Router, ring: Integers) -> Iterator[Integers]:
    """Orders of places that suit a kind of network; they begin with place 0."""
    yield turned(np.argsort(ring, kind="stable"))
    if isinstance(router, Machine):
        yield from _node_by_node(router, ring)
    if not isinstance(router, Wiring):
        return
    if router.network.shape:
        yield turned(np.argsort(snake(router.network)[ring], kind="stable"))
    elif not router.network.levels and MAX_SEARCHED < len(ring) <= _MAX_NEAREST:
        yield nearest_walks(_hops(router, ring), np.zeros(1, np.int64))[0]


def _hops(wiring: Wiring, hosts: Integers) -> Integers:
    """Links from each of some hosts, by row, to each other [1].

    They only suggest an order, so the failed links of a switched layout do not count.
    """
    network = wiring.network
    if network.layout is not None and (network.num_switches or not wiring.failed):
        return network.layout.hops(hosts[:, None], hosts)
    return host_hops(network, hosts, wiring.failed)


def snake(network: Network) -> Integers:
    """Position of each host along a snake through a grid [1].

    Neighbours on the snake are neighbours in the grid. It runs along the last
    dimension, there and back again.
    """
    host = np.arange(network.num_hosts)
    place = np.zeros_like(host)
    left = network.num_hosts
    for size in network.shape:
        left //= size
        along = host // left % size
        place = place * size + np.where(place % 2 == 0, along, size - 1 - along)
    return place


@lru_cache(maxsize=4)
def _one_node(machine: Machine) -> Machine:
    return Machine(wiring=alone(), node=machine.node)


def _node_by_node(machine: Machine, ring: Integers) -> Iterator[Integers]:
    """Orders that pass each node once, entering it at one device or another.

    Nodes are in the best order for their network, devices in that for their node.
    """
    node, device = np.divmod(ring, machine.node.num_devices)
    names, first, of = np.unique(node, return_index=True, return_inverse=True)
    nodes = best_ring_order(machine.wiring, node[np.sort(first)].tolist()).hosts
    inner = _one_node(machine)
    circles: dict[tuple[int, ...], tuple[int, ...]] = {}
    rank = np.zeros(len(ring), np.int64)
    members, start = grouped(of, len(names))
    for part in np.split(members, start[1:-1]):
        part = part[np.argsort(device[part])]  # noqa: PLW2901 - the same, in order
        inside = tuple(device[part].tolist())
        if inside not in circles:
            circles[inside] = best_ring_order(inner, inside).hosts
        rank[part] = np.argsort(np.array(circles[inside]))
    turn, size = np.argsort(np.array(nodes))[of], np.diff(start)[of]
    for step in (1, -1):
        for shift in range(int(size.max())):
            yield turned(np.lexsort(((step * rank + shift) % size, turn)))
