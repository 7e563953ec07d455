"""A cluster graph whose NVLink domains span nodes, as in a GB200 NVL72 rack.

Two GPUs of one domain exchange data over their NVLink ports, which the graph already
has as the links to each node's switch. All other pairs take the graph's own routes.

Limits: the NVLink switches of a domain are non-blocking, and a message between domains
is relayed over NVLink only inside the nodes at its ends.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.route_table import Routes, concat_routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.site_network import SiteNetwork


@dataclass(frozen=True, slots=True)
class NvlinkDomainGraph:
    """A cluster topology in which the GPUs of consecutive nodes share an NVLink switch.

    Fields:
        graph: A cluster of NVSwitch nodes, or a rail-optimized network.
        gpus_per_node: At least 2.
        gpus_per_domain: A multiple of `gpus_per_node`.
    """

    graph: ClusterGraph | RoutedNetwork
    gpus_per_node: int
    gpus_per_domain: int

    @property
    def num_endpoints(self) -> int:
        """The total number of GPUs."""
        return self.graph.num_endpoints

    @property
    def bandwidth(self) -> FloatArray:
        """Bandwidth of every link [B/s]."""
        return self.graph.bandwidth

    @property
    def representative(self) -> IntArray:
        """For each link, the index of the link that stands for its bundle of equivalent links."""
        return self.graph.representative

    def link_name(self, link: int) -> str:
        """Return the name of a link."""
        return self.graph.link_name(link)

    def describe(self) -> str:
        """Return a text description of the topology and the size of its NVLink domains."""
        return f"{self.graph.describe()}\nNVLink domains of {self.gpus_per_domain} GPUs"

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return the routes of GPU pairs. See `ClusterGraph.routes`."""
        endpoints = np.asarray(pairs, np.int64).reshape(-1, 2)
        domain = endpoints // self.gpus_per_domain
        node = endpoints // self.gpus_per_node
        is_direct = (domain[:, 0] == domain[:, 1]) & (node[:, 0] != node[:, 1])
        # The sender's link to its switch, and the reverse of the receiver's (index + 1).
        link = np.sort(self._nvlink_uplinks(endpoints[is_direct]) + np.arange(2)).ravel()
        offsets = np.arange(0, len(link) + 1, 2)
        nvlink_routes = Routes(offsets, link, np.ones(len(link)), np.zeros(len(link) // 2))
        network_routes = self.graph.routes(endpoints[~is_direct], bundled=bundled)
        route_order = np.empty(len(endpoints), np.int64)
        route_order[np.argsort(is_direct, kind="stable")] = np.arange(len(endpoints))
        return concat_routes([network_routes, nvlink_routes]).select(route_order)

    def _nvlink_uplinks(self, gpus: IntArray) -> IntArray:
        """Return the link from each GPU to its node's NVLink switch."""
        graph = self.graph
        if isinstance(graph, SiteNetwork):
            return graph.first_links[graph.site_of_host[gpus]] + 4 * graph.local_host[gpus]
        if isinstance(graph, RoutedNetwork):
            hosts = np.array(graph.hosts)[gpus] if graph.hosts else gpus
            return 4 * hosts  # the first of each host's two cables
        node, local_rank = np.divmod(gpus, self.gpus_per_node)
        first_link = graph.inter_node.network.num_links + node * graph.node.network.num_links
        return np.asarray(first_link + 2 * local_rank)
