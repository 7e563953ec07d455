"""Add routes, failed and degraded cables, sites and a placement to the inter-node graph."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.planning.network.flows_and_pxn import count_hashed_flows
from rehearsal.simulator.planning.network.inter_node_graph import (
    build_network,
    count_hosts_per_node,
    find_cable_links,
)
from rehearsal.simulator.planning.network.link_bandwidths import (
    LinkBandwidths,
    datasheet_bandwidths,
)
from rehearsal.simulator.planning.network.sites import (
    Sites,
    list_site_clusters,
    locate_cluster_sites,
)
from rehearsal.simulator.planning.network.typical_random_graph import is_random_graph
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection
from rehearsal.topologies.cluster_graph import single_node_network
from rehearsal.topologies.graphs.network import Network
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, default_path_policy
from rehearsal.topologies.graphs.site_network import SiteNetwork, connect_sites
from rehearsal.units import Count


class NodePlacement(NamedTuple):
    """Where a job's nodes are in the network.

    Fields:
        sites: None for consecutive nodes at each site, and the stated link between them.
        num_servers: Dedicated parameter servers, whose endpoints follow the job's nodes.
        hosts: The host of each node and dedicated server. Empty for the plan's own list or, without
            one, for node k on host k.
        group_gpus: The GPUs of a process group on one node, for ECMP's flows; None for all.
    """

    sites: Sites | None = None
    num_servers: int = 0
    hosts: tuple[int, ...] = ()
    group_gpus: Count | None = None


DEFAULT_PLACEMENT = NodePlacement()


class _Hashing(NamedTuple):
    """What decides the paths of ECMP, apart from the cluster."""

    seed: int
    group_gpus: Count | None


def build_routed_network(
    cluster: ClusterSection,
    bandwidths: LinkBandwidths | None = None,
    *,
    seed: int = 0,
    placement: NodePlacement = DEFAULT_PLACEMENT,
) -> RoutedNetwork:
    """Build the inter-node network and its routes.

    Endpoint k is node k, on whichever host it is placed. A plan without an inter-node topology gets
    a star at each site, or a single host. The arguments are those of `build_cluster_graph`.

    Raises:
        GraphError: If the network is invalid, or lacks a named link or a path.
    """
    section = cluster.network
    if section is None or cluster.nodes < 2:
        return single_node_network()
    bandwidths = bandwidths or datasheet_bandwidths(cluster)
    hashing = _Hashing(seed, placement.group_gpus)
    if (sites := placement.sites or locate_cluster_sites(cluster)) is None:
        routed = _route_network(cluster, section, bandwidths, hashing)
    else:
        routed = _build_site_network(cluster, section, bandwidths, sites, hashing)
    hosts = placement.hosts or section.placement
    if isinstance(hosts, str) or hosts == tuple(range(len(hosts))):  # node k is on host k
        return routed
    if section.topology == "switch":  # all its hosts are alike
        return routed
    return _place_cached(routed, hosts, count_hosts_per_node(cluster))


@lru_cache(maxsize=8)
def _place_cached(routed: RoutedNetwork, hosts: tuple[int, ...], num_rails: int) -> RoutedNetwork:
    return routed.with_placement(
        [host * num_rails + rail for host in hosts for rail in range(num_rails)]
    )


def _build_site_network(
    cluster: ClusterSection,
    section: NetworkSection,
    bandwidths: LinkBandwidths,
    sites: Sites,
    hashing: _Hashing,
) -> SiteNetwork:
    site_clusters = list_site_clusters(cluster)
    if section.topology == "switch":  # a star, with as many hosts as are needed
        section = section.with_derived(hop_latency=0.0, routing=None, multipath="split")
        min_nodes = 2 - section.spare_hosts
        site_clusters = [s.with_derived(nodes=max(s.nodes, min_nodes)) for s in site_clusters]
    # Sites of equal size share one graph.
    site_by_size = {site.nodes: site for site in site_clusters}
    networks = {
        size: _route_network(site, section, bandwidths, hashing)
        for size, site in site_by_size.items()
    }
    return _connect_sites_cached(
        tuple(networks[site.nodes] for site in site_clusters),
        sites.list_node_sites(cluster.gpus_per_node),
        bandwidth=sites.bandwidth,
        latency=sites.latency,
        hosts_per_node=count_hosts_per_node(cluster),
    )


_connect_sites_cached = lru_cache(maxsize=8)(connect_sites)


def _route_network(
    cluster: ClusterSection, section: NetworkSection, bandwidths: LinkBandwidths, hashing: _Hashing
) -> RoutedNetwork:
    """Build the routed network of one site. A hash that the plan states overrides the given one."""
    seed, group_gpus = hashing
    if section.seed is not None and not is_random_graph(section):
        seed = section.seed
    network = build_network(cluster, section, bandwidths)
    num_flows = count_hashed_flows(cluster, section, group_gpus)
    return _route_network_cached(network, section, seed, num_flows)


@lru_cache(maxsize=8)
def _route_network_cached(
    network: Network, section: NetworkSection, seed: int, num_flows: int
) -> RoutedNetwork:
    bandwidth_factors = {
        link: cable.factor
        for cable in section.degraded
        for link in find_cable_links(network, cable.link)
    }
    failed_links = [
        link for endpoints in section.failed for link in find_cable_links(network, endpoints)
    ]
    return RoutedNetwork(
        network=network.with_degraded_links(bandwidth_factors) if bandwidth_factors else network,
        paths=section.routing or default_path_policy(network),
        spread=section.multipath,
        seed=seed,
        num_flows=num_flows,
        failed=tuple(sorted(set(failed_links))),
    )
