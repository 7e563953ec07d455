"""Neighbour graphs that follow the cables of a topology: an ordered ring, or the graph's edges.

Both are found between *places*: the nodes of one worker, or the one node that several workers
share. Links have their data sheet rates, so that calibration does not change the neighbours.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.network.ring_order import best_ring_order, best_two_way_order
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.network.flows_and_pxn import without_hashing
from rehearsal.simulator.planning.network.inter_node_graph import count_hosts_per_node
from rehearsal.simulator.planning.network.neighbor_graphs import (
    NeighborLists,
    build_ring,
    start_at_next_worker,
)
from rehearsal.simulator.planning.network.routed_graph import NodePlacement, build_routed_network
from rehearsal.simulator.planning.network.worker_layout import even_worker_layout
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.workers.gossip_graphs import iter_depth_first, to_undirected
from rehearsal.topologies.graphs.network import PartitionError
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.site_network import SiteNetwork

_MAX_ROUTED_NODES = 4  # of each worker while ring orders are compared


def follow_cables(plan: ResolvedPlan, num_workers: int, placement: NodePlacement) -> NeighborLists:
    """Return each worker's neighbours for `ring` or `topology`.

    Raises:
        Infeasible: Failed links separate the workers.
    """
    cluster = plan.cluster
    sync = plan.synchronization
    workers = even_worker_layout(cluster, num_workers)
    places = _Places(
        routed_network=build_routed_network(without_hashing(cluster), placement=placement),
        num_endpoints=cluster.nodes // workers.nodes_per_worker,
        nodes_per_place=workers.nodes_per_worker,
        hosts_per_node=count_hosts_per_node(cluster),
    )
    try:
        order = places.order_ring(sync.ring_order)
    except PartitionError as error:
        raise Infeasible(str(error)) from None
    size = workers.workers_per_node
    if sync.neighbors == "topology" and any(cabled := places.list_cabled()):
        return _spread_over_workers(_join_components(cabled, order), size)
    return build_ring([place * size + worker for place in order for worker in range(size)])


@dataclass(frozen=True, slots=True, kw_only=True)
class _Places:
    """A `Router` between places, in which each node sends to its counterpart."""

    routed_network: RoutedNetwork
    num_endpoints: int
    nodes_per_place: int
    hosts_per_node: int

    @property
    def bandwidth(self) -> FloatArray:
        return self.routed_network.bandwidth

    @property
    def representative(self) -> IntArray:
        return self.routed_network.representative

    @property
    def _hosts_per_place(self) -> int:
        return self.nodes_per_place * self.hosts_per_node

    def describe(self) -> str:
        return self.routed_network.describe()

    def link_name(self, link: int) -> str:
        return self.routed_network.link_name(link)

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        step = ceil(self.nodes_per_place / _MAX_ROUTED_NODES) * self.hosts_per_node
        hosts = np.arange(0, self._hosts_per_place, step)
        endpoints = np.reshape(pairs, (-1, 1, 2)) * self._hosts_per_place + hosts[:, None]
        routes = self.routed_network.routes(endpoints.reshape(-1, 2), bundled=bundled)
        stride = len(hosts)
        return Routes(
            routes.offsets[::stride], routes.link, routes.fraction, routes.latency[::stride]
        )

    def order_ring(self, node_order: str | Sequence[int]) -> Sequence[int]:
        """Return the places in the order that `synchronization.ring_order` asks for."""
        if node_order == "rank":
            return range(self.num_endpoints)
        if not isinstance(node_order, str):
            return [*dict.fromkeys(node // self.nodes_per_place for node in node_order)]
        network = self.routed_network
        stride = self._hosts_per_place
        # Only the search on the network itself knows good orders for large grids and for sites.
        one_way = best_ring_order(network, range(0, self.num_endpoints * stride, stride))
        order = tuple(host // stride for host in one_way.hosts)
        # In tiers of switches, an even split doubles the load of every order alike.
        site = network.site if isinstance(network, SiteNetwork) else network
        is_doubled = site.network.levels and site.spread == "split"
        if is_doubled:
            return order
        if self.nodes_per_place > 1:  # the search above saw only the first node of each
            order = best_ring_order(self, order).hosts
        return best_two_way_order(self, order)

    def list_cabled(self) -> NeighborLists:
        """Return, for each place, those to which it has a working cable of its own."""
        network = self.routed_network.network
        ends = np.delete(
            np.stack([network.source, network.target], 1), self.routed_network.failed, 0
        )
        # Switches and unused hosts are numbered after the job's hosts.
        ends = ends[ends.max(1) < self.num_endpoints * self._hosts_per_place]
        graph: list[list[int]] = [[] for _ in range(self.num_endpoints)]
        for place, peer in np.unique(ends // self._hosts_per_place, axis=0).tolist():
            if place != peer:
                graph[place].append(peer)
        return graph


def _join_components(graph: NeighborLists, order: Sequence[int]) -> NeighborLists:
    """Add the edges of a ring that connect what no cables do, such as sites."""
    component = {place: root for place, root, _ in iter_depth_first(graph)}
    joined = [list(peers) for peers in graph]
    for place, peer in zip(order, [*order[1:], order[0]], strict=True):
        if component[place] != component[peer]:
            joined[place].append(peer)
    return to_undirected(joined)


def _spread_over_workers(graph: NeighborLists, workers_per_place: int) -> NeighborLists:
    """Give a place's edges to its workers in turn, and connect those workers in a ring."""
    ends = {
        (place, peer): place * workers_per_place + index % workers_per_place
        for place, peers in enumerate(graph)
        for index, peer in enumerate(peers)
    }
    local_ring = build_ring(range(workers_per_place))
    neighbors = [
        [place * workers_per_place + peer for peer in peers]
        for place in range(len(graph))
        for peers in local_ring
    ]
    for (place, peer), worker in ends.items():
        neighbors[worker].append(ends[peer, place])
    return start_at_next_worker(neighbors)
