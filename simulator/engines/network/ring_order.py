"""Find the order of a ring's hosts that minimizes the load on its busiest link.

Every host sends the same amount to the next, so the busiest link sets the time. Ties are broken by
the total load on all links.

Up to 8 hosts, all orders are tried. Beyond that, the initial order is kept unless a heuristic beats
it: by host number, a snake through a grid, nearest neighbour, a cycle of direct cables, or node by
node. Up to 64 hosts, a 2-opt local search then improves the cheapest one.

A Clos network without failed or degraded links needs no search. A ring in host order enters and
leaves each leaf and pod once, which is the minimum. On rails, only the nodes are ordered.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import permutations
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike
from typing_extensions import override

from rehearsal.simulator.engines.network.disjoint_cycles import find_cable_cycles
from rehearsal.simulator.engines.network.rail_relays import RelayRouter
from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.cluster_graph import ClusterGraph, single_node_network
from rehearsal.topologies.graphs.closed_form_routing import ClosRouting, find_rail_relay
from rehearsal.topologies.graphs.network import Network
from rehearsal.topologies.graphs.node_graph import NodeGraph
from rehearsal.topologies.graphs.ragged_arrays import (
    FloatArray,
    IntArray,
    expand_groups,
    factorize,
    segment_sum,
)
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.shortest_paths import host_hop_matrix
from rehearsal.topologies.graphs.site_network import SiteNetwork

MAX_EXHAUSTIVE_HOSTS = 8
MAX_TWO_OPT_HOSTS = 64
_MAX_GREEDY_HOSTS = 1_100  # needs all pairwise distances

_MAX_TWO_OPT_ROUNDS = 100
_NUM_TWO_WAY_STARTS = 16  # one start was not enough on meshes with an odd number of nodes
_COST_DIGITS = 9  # smaller differences come from summation order
_MAX_BATCH_ELEMENTS = 1 << 22  # orders × links at once, to bound memory

Rings = tuple[tuple[int, ...], ...]
"""Rings of equal length that send at the same time, each as its hosts in order."""


class RingCosts(NamedTuple):
    """The time per byte of each ring order: on its busiest link, and summed over links."""

    busiest: FloatArray
    total: FloatArray

    def argmin(self) -> int:
        """Return the index of the cheapest ring order; ties go to the first."""
        scale = max(float(self.busiest.max(initial=0.0)), np.finfo(float).tiny)
        rounded = [np.round(cost / scale, _COST_DIGITS) for cost in self]
        # `lexsort` sorts by its last key first.
        return int(np.lexsort((rounded[1], rounded[0]))[0])


class RingHops:
    """The routes between pairs of hosts, from which ring orders' link loads are computed."""

    def __init__(self, router: Router, endpoint_pairs: IntArray) -> None:
        routes = router.routes(endpoint_pairs, bundled=True)
        self.offsets = routes.offsets
        # Only the links in use, so that few hosts of a large network are cheap.
        used_links, self.link = factorize(routes.link)
        self.num_links = max(len(used_links), 1)
        self.time_per_byte: FloatArray = routes.fraction / router.bandwidth[routes.link]
        self.num_hops = len(endpoint_pairs)
        bundle_sizes = np.bincount(router.representative)  # links that each link represents
        self.bundle_size = bundle_sizes[used_links] if len(used_links) else np.ones(1)

    def costs(self, orders: IntArray) -> RingCosts:
        """Return the time per byte of each ring order, given as a row of host-pair indices."""
        batch_size = max(_MAX_BATCH_ELEMENTS // self.num_links, 1)
        batch_costs = [
            self._batch_costs(orders[batch_start : batch_start + batch_size])
            for batch_start in range(0, len(orders), batch_size)
        ]
        return RingCosts(
            *(np.concatenate(cost_arrays) for cost_arrays in zip(*batch_costs, strict=True))
        )

    def _batch_costs(self, orders: IntArray) -> RingCosts:
        shape = len(orders), self.num_links
        hop_index, positions = expand_groups(self.offsets, orders.reshape(-1))
        order_index = hop_index // orders.shape[1]
        order_link_index = order_index * self.num_links + self.link[positions]
        load = segment_sum(
            order_link_index, self.time_per_byte[positions], shape[0] * shape[1]
        ).reshape(shape)
        return RingCosts(load.max(1), (load * self.bundle_size).sum(1))

    def single_hop_costs(self) -> RingCosts:
        """Return the time per byte of each host pair's route when it is used alone."""
        hop = np.repeat(np.arange(self.num_hops), np.diff(self.offsets))
        busiest = np.zeros(self.num_hops)
        np.maximum.at(busiest, hop, self.time_per_byte)
        total = segment_sum(hop, self.time_per_byte * self.bundle_size[self.link], self.num_hops)
        return RingCosts(busiest, total)

    @property
    def digest(self) -> bytes:
        """A hash of the routes that is equal whenever all ring orders rank the same."""
        # The same graph with faster cables has the same best ring.
        relative_times = self.time_per_byte / (self.time_per_byte.max(initial=0.0) or 1.0)
        arrays = (self.offsets, self.link, relative_times.round(_COST_DIGITS), self.bundle_size)
        return hashlib.sha256(b"".join(array.tobytes() for array in arrays)).digest()


class RingSearch:
    """A search over the ring orders of a few hosts.

    Searches on equal parts of a network compare equal, so one cached result serves all.
    """

    def __init__(self, router: Router, hosts: Sequence[int]) -> None:
        self.num_hosts = len(hosts)
        pairs = np.stack([np.repeat(hosts, self.num_hosts), np.tile(hosts, self.num_hosts)], 1)
        self.hops = RingHops(router, pairs)
        shape = (self.num_hosts, self.num_hosts)
        self.hop_costs = RingCosts(*(cost.reshape(shape) for cost in self.hops.single_hop_costs()))
        self._digest = self.hops.digest

    @override
    def __hash__(self) -> int:
        return hash(self._digest)

    @override
    def __eq__(self, other: object) -> bool:
        """Return whether every order costs the same in both searches, up to a common factor."""
        return isinstance(other, RingSearch) and self._digest == other._digest

    def costs(self, orders: IntArray) -> RingCosts:
        """Return the time per byte of each ring order, given as a row of host indices."""
        return self.hops.costs(orders * self.num_hosts + np.roll(orders, -1, axis=1))

    def exhaustive(self) -> IntArray:
        """Return the cheapest ring order by trying all that start at host 0."""
        return self._best(_all_orders(self.num_hosts))

    def greedy_orders(self) -> IntArray:
        """Return the nearest-neighbour tour from each host."""
        tours = nearest_neighbour_tours(self.hop_costs.total, np.arange(self.num_hosts))
        return np.array([rotate_to_zero(tour) for tour in tours])

    def two_opt(self, orders: IntArray) -> IntArray:
        """Reverse segments of the cheapest of `orders` while that lowers its cost (2-opt)."""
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
        """Return the cheapest of the ring orders; ties go to the first.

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
        # Ties go to the first order, so only earlier ones can win with an equal cost.
        earlier = slice(most_promising + 1)
        is_candidate[earlier] |= lower_bounds.total[earlier] <= total + slack
        is_candidate &= lower_bounds.busiest <= busiest + slack
        is_candidate |= lower_bounds.busiest < busiest - slack
        is_candidate[most_promising] = True
        best_order: IntArray = orders[is_candidate][self.costs(orders[is_candidate]).argmin()]
        return best_order

    def _meets_lower_bound(self, order: IntArray) -> bool:
        """Return whether every host sends to its nearest, which is optimal."""
        busiest, total = self.costs(order[None])
        is_self = np.eye(self.num_hosts, dtype=bool)
        nearest_costs = [np.where(is_self, np.inf, cost).min(1) for cost in self.hop_costs]
        is_minimal = np.isclose(busiest[0], nearest_costs[0].max(), rtol=1e-9, atol=0)
        return bool(is_minimal and np.isclose(total[0], nearest_costs[1].sum(), 1e-9, 0))


@cache
def _all_orders(num_hosts: int) -> IntArray:
    """Return all permutations of the hosts that start with host 0, one per row."""
    return np.array([(0, *rest) for rest in permutations(range(1, num_hosts))], np.int64)


def nearest_neighbour_tours(distance: FloatArray | IntArray, starts: IntArray) -> IntArray:
    """Return a nearest-neighbour tour from each start host; ties go to the lowest index."""
    costs = np.asarray(distance, np.float64)
    if distance.dtype.kind == "f":
        costs = (costs / (float(costs.max()) or 1.0)).round(_COST_DIGITS)
    tour_index = np.arange(len(starts))
    order = [starts]
    visited = np.zeros((len(starts), len(distance)))
    for _ in range(len(distance) - 1):
        visited[tour_index, order[-1]] = np.inf
        order.append((costs[order[-1]] + visited).argmin(1))
    return np.stack(order, 1)


def rotate_to_zero(order: IntArray) -> IntArray:
    """Rotate a ring so that it starts at index 0."""
    return np.roll(order, -int(np.flatnonzero(order == 0)[0]))


def _two_opt_moves(order: IntArray) -> IntArray:
    """Return all ring orders with one stretch of hosts reversed; the first host stays."""
    starts, ends = np.triu_indices(len(order) - 1, 1)
    reversal_start = starts[:, None] + 1
    reversal_end = ends[:, None] + 1
    position = np.arange(len(order))
    is_reversed = (position >= reversal_start) & (position <= reversal_end)
    neighbours: IntArray = order[
        np.where(is_reversed, reversal_start + reversal_end - position, position)
    ]
    return neighbours


@dataclass(frozen=True, slots=True, kw_only=True)
class RingOrder:
    """An order of hosts around a ring; the last sends to the first.

    Its loads are routed when they are read, because only a report shows them.

    Fields:
        initial_rings: The order that was passed in, and those of any rings that run beside it.
        rings: The same rings in their new orders.
    """

    hosts: tuple[int, ...]
    is_optimal: bool
    router: Router
    initial_rings: Rings
    rings: Rings

    @classmethod
    def of_one_ring(
        cls,
        router: Router,
        initial: Sequence[int],
        hosts: Sequence[int],
        *,
        is_optimal: bool = False,
    ) -> RingOrder:
        """Return the new order `hosts` of a ring that runs alone."""
        ring = tuple(hosts)
        initial_rings = (tuple(initial),)
        return cls(
            hosts=ring,
            is_optimal=is_optimal,
            router=router,
            initial_rings=initial_rings,
            rings=(ring,),
        )

    @property
    def load(self) -> float:
        """The time of the busiest link per byte that each host sends [s/B]."""
        return _bottleneck_load(self.router, self.rings)

    @property
    def initial_load(self) -> float:
        """The `load` of the order that was passed in [s/B]."""
        return _bottleneck_load(self.router, self.initial_rings)


def ring_load(router: Router, hosts: Sequence[int]) -> float:
    """Return the time per byte of the busiest link of a ring in this order [s/B].

    load = max over links of Σ fraction of each hop's bytes ÷ bandwidth

    Assumes: every host sends the same amount at the same time.
    """
    return _bottleneck_load(router, (tuple(hosts),))


def best_ring_order(router: Router, hosts: Sequence[int]) -> RingOrder:
    """Return the ring order found that loads the busiest link least, from `hosts[0]` on.

    The order of `hosts` is kept unless another has a lower load.
    """
    return _cached_best_order(router, tuple(hosts))


@dataclass(frozen=True, slots=True)
class TwoWayRouter:
    """A router whose route for a pair is that of an exchange: there and back at once."""

    one_way: Router

    @property
    def num_endpoints(self) -> int:
        """The number of endpoints."""
        return self.one_way.num_endpoints

    @property
    def bandwidth(self) -> FloatArray:
        """The bandwidth of every link [B/s]."""
        return self.one_way.bandwidth

    @property
    def representative(self) -> IntArray:
        """For each link, the link that is simulated in its place."""
        return self.one_way.representative

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return the links of both directions of each pair."""
        forward = np.reshape(pairs, (-1, 2))
        both_ways = np.hstack([forward, forward[:, ::-1]]).reshape(-1, 2)
        routes = self.one_way.routes(both_ways, bundled=bundled)
        return Routes(routes.offsets[::2], routes.link, routes.fraction, routes.latency[::2])

    def describe(self) -> str:
        """Return a description of the network."""
        return self.one_way.describe()

    def link_name(self, link: int) -> str:
        """Return the name of a link."""
        return self.one_way.link_name(link)


@lru_cache(maxsize=256)
def best_two_way_order(
    router: Router, order: tuple[int, ...], min_load: float = 0.0
) -> tuple[int, ...]:
    """Return the best order found for rings in both directions, given the best for one.

    The two differ where a hop takes several cables, whose reverse links the other ring needs.
    An `order` whose load meets the lower bound `min_load` [s/B] needs no search.
    """
    two_way = TwoWayRouter(router)
    if ring_load(two_way, order) <= max(ring_load(router, order), _round_load(min_load)):
        return order
    if not MAX_EXHAUSTIVE_HOSTS < len(order) <= MAX_TWO_OPT_HOSTS:
        return best_ring_order(two_way, order).hosts
    indices = _run_search(RingSearch(two_way, order), (), has_restarts=True)
    return tuple(order[index] for index in indices)


@lru_cache(maxsize=256)
def _cached_best_order(router: Router, hosts: tuple[int, ...]) -> RingOrder:
    """Search for the best ring order, cached for all plans on the same network topology."""
    ring = np.array(hosts, np.int64)
    if isinstance(router, RelayRouter):
        order = _order_nodes_on_rails(router, ring)
    elif len(ring) <= MAX_EXHAUSTIVE_HOSTS:
        order = _run_search(RingSearch(router, hosts), ())
    else:
        # Too many orders to try all. The given order and those that suit the topology are the
        # starts of a local search, or the only candidates if the ring is too long for that.
        candidates = (np.arange(len(ring)), *_iter_heuristic_orders(router, ring))
        orders = np.array(list({order.tobytes(): order for order in candidates}.values()))
        if len(ring) <= MAX_TWO_OPT_HOSTS and not _is_healthy_clos(router):
            order = _run_search(RingSearch(router, hosts), tuple(map(tuple, orders.tolist())))
        else:
            order = orders[_order_costs(router, ring[orders]).argmin() if len(orders) > 1 else 0]
    is_optimal = len(ring) <= MAX_EXHAUSTIVE_HOSTS
    return RingOrder.of_one_ring(router, hosts, ring[order].tolist(), is_optimal=is_optimal)


def _order_nodes_on_rails(router: RelayRouter, ring: IntArray) -> IntArray:
    """Return a ring order that visits the nodes in the best order for the first GPU's rail."""
    on_rail = find_rail_relay(ring, ring[:1], router.num_rails).tolist()
    best_hosts = best_ring_order(router.graph, [*dict.fromkeys(on_rail)]).hosts
    position = {host: index for index, host in enumerate(best_hosts)}
    return np.argsort([position[host] for host in on_rail], kind="stable")


def common_ring_order(router: Router, rings: Rings) -> list[RingOrder]:
    """Order many rings of one shape with a search for only the first.

    All rings take the first's permutation unless their initial order is better. Loads are those of
    all rings at once.
    """
    initial_orders = np.array(rings, np.int64)
    index_by_host = {host: index for index, host in enumerate(rings[0])}
    best_hosts = _cached_best_order(router, rings[0]).hosts
    reordered = initial_orders[:, [index_by_host[host] for host in best_hosts]]
    best_rings = rings
    if best_hosts != rings[0]:
        # The axes of `orders` are the candidate, the ring and the position in the ring.
        orders = np.stack([initial_orders, reordered])
        best_rings = tuple(map(tuple, orders[_order_costs(router, orders).argmin()].tolist()))
    return [
        RingOrder(
            hosts=hosts, is_optimal=False, router=router, initial_rings=rings, rings=best_rings
        )
        for hosts in best_rings
    ]


def _is_healthy_clos(router: Router) -> bool:
    """Return whether the topology is an intact tree of switches within and across nodes."""
    if isinstance(router, ClusterGraph):
        node = router.node.network
        is_star = node.num_switches == 1 and node.num_links == 2 * node.num_hosts
        return is_star and _is_healthy_clos(router.inter_node)
    if isinstance(router, SiteNetwork):
        return all(map(_is_healthy_clos, router.sites))
    return (
        isinstance(router, RoutedNetwork)
        and isinstance(router.network.layout, ClosRouting)
        and router.spread == "split"
        and not (router.failed or router.network.degraded_links)
    )


@lru_cache(maxsize=16)
def _run_search(
    search: RingSearch, initial_orders: tuple[tuple[int, ...], ...], *, has_restarts: bool = False
) -> IntArray:
    """Return the best ring order: by 2-opt with restarts or from given orders, or exhaustively."""
    if has_restarts:  # for two-way rings, where one start often leaves a link that both use
        num_hosts = search.num_hosts
        starts = search.greedy_orders()[:: -(-num_hosts // _NUM_TWO_WAY_STARTS)]
        orders = np.array(
            [search.two_opt(start[None]) for start in (np.arange(num_hosts), *starts)]
        )
        return np.asarray(orders[search.costs(orders).argmin()])
    if not initial_orders:
        return search.exhaustive()
    return search.two_opt(np.concatenate([np.array(initial_orders), search.greedy_orders()]))


def _bottleneck_load(router: Router, rings: Rings) -> float:
    (load,) = _order_costs(router, np.array([rings], np.int64)).busiest
    return _round_load(load)


def _round_load(load: float) -> float:
    """Remove the rounding noise from a sum of fractions."""
    return float(f"{load:.12g}")


def _order_costs(router: Router, orders: IntArray) -> RingCosts:
    """Return the time per byte of each ring order, for one ring or several at once."""
    endpoint_pairs = np.stack([orders, np.roll(orders, -1, axis=-1)], -1)
    hop_indices = np.arange(orders.size).reshape(len(orders), -1)
    return RingHops(router, endpoint_pairs.reshape(-1, 2)).costs(hop_indices)


def _iter_heuristic_orders(router: Router, ring: IntArray) -> Iterator[IntArray]:
    """Yield candidate ring orders that suit the kind of topology, starting at host 0."""
    # Hosts with adjacent numbers usually share a switch or a cable.
    yield rotate_to_zero(np.argsort(ring, kind="stable"))
    if isinstance(router, ClusterGraph) and router.inter_node.num_endpoints > 1:
        yield from _iter_node_by_node_orders(router, ring)
    if not isinstance(router, RoutedNetwork):
        return
    if router.hosts and router.network.num_switches:  # the same, before the placement
        yield rotate_to_zero(np.argsort(np.array(router.hosts)[ring]))
    if isinstance(router, SiteNetwork):
        yield _site_by_site_order(router, ring)
    elif router.network.shape:  # a torus or mesh
        yield rotate_to_zero(np.argsort(snake_positions(router.network)[ring], kind="stable"))
    elif not router.network.levels and MAX_TWO_OPT_HOSTS < len(ring) <= _MAX_GREEDY_HOSTS:
        yield nearest_neighbour_tours(_hop_distances(router, ring), np.zeros(1, np.int64))[0]
    if not router.network.num_switches:
        # A Hamiltonian cycle gives each hop a cable of its own.
        hosts = tuple(ring.tolist())
        for cycles in find_cable_cycles(router, hosts):
            yield np.array([hosts.index(host) for host in cycles[0]])


def _site_by_site_order(network: SiteNetwork, ring: IntArray) -> IntArray:
    """Return a ring order that visits each site once, in the best order for its own network."""
    sites = network.site_of_host[ring]
    hosts = network.local_host[ring]
    order = []
    for site in dict.fromkeys(sites.tolist()):
        members = np.flatnonzero(sites == site)
        member_by_host = dict(zip(hosts[members].tolist(), members.tolist(), strict=True))
        best_hosts = best_ring_order(network.sites[site], list(member_by_host)).hosts
        order += [member_by_host[host] for host in best_hosts]
    return np.array(order)


def _hop_distances(routed_network: RoutedNetwork, hosts: IntArray) -> IntArray:
    """Return the matrix of hop counts between hosts.

    It only guides a heuristic, so failed links of a switched layout are ignored.
    """
    network = routed_network.network
    if network.layout is not None and (network.num_switches or not routed_network.failed):
        return network.layout.hops(hosts[:, None], hosts)
    return host_hop_matrix(network, hosts, routed_network.failed)


def snake_positions(network: Network) -> IntArray:
    """Return each host's position on a snake through a grid.

    The snake runs back and forth along the last dimension, so consecutive hosts are neighbours in
    the grid.
    """
    host = np.arange(network.num_hosts)
    position = np.zeros_like(host)
    stride = network.num_hosts
    for size in network.shape:
        stride //= size
        coordinate = host // stride % size
        position = position * size + np.where(position % 2 == 0, coordinate, size - 1 - coordinate)
    return position


@lru_cache(maxsize=8)  # ring orders are cached by the identity of the router
def _isolate_node(node: NodeGraph) -> ClusterGraph:
    return ClusterGraph(inter_node=single_node_network(), node=node)


def _iter_node_by_node_orders(topology: ClusterGraph, ring: IntArray) -> Iterator[IntArray]:
    """Yield ring orders that visit each node once, with every possible entry device.

    Nodes are in the best order for the network, and devices in the best for their node.
    """
    node, device = np.divmod(ring, topology.node.num_devices)
    node_ids, first_index, node_index = np.unique(node, return_index=True, return_inverse=True)
    nodes = best_ring_order(topology.inter_node, node[np.sort(first_index)].tolist()).hosts
    single_node = _isolate_node(topology.node)
    local_position = np.zeros(len(ring), np.int64)
    has_device = np.zeros((len(node_ids), topology.node.num_devices), bool)
    has_device[node_index, device] = True
    # Most nodes take part with the same devices, which are ordered once.
    for mask in {row.tobytes(): row for row in has_device}.values():
        local_ring = best_ring_order(single_node, np.flatnonzero(mask).tolist()).hosts
        position_of_device = np.zeros(len(mask), np.int64)
        position_of_device[list(local_ring)] = range(len(local_ring))
        is_alike = (has_device == mask).all(1)[node_index]
        local_position[is_alike] = position_of_device[device[is_alike]]
    node_position = np.argsort(np.array(nodes))[node_index]
    node_size = has_device.sum(1)[node_index]
    for direction in (1, -1):
        for shift in range(int(node_size.max())):
            position_in_node = (direction * local_position + shift) % node_size
            yield rotate_to_zero(np.lexsort((position_in_node, node_position)))
