"""Build the cluster's topology graph: inter-node network, intra-node links and routes.

This module imports NumPy, so it is loaded only for plans that set a topology.

Limits: graph links add only `hop_latency`. The per-message latency, software included, belongs to
the link type and is added by the cost model.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from math import isfinite
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.planning.cluster_builder import build_cluster
from rehearsal.simulator.planning.node_traffic import SizedPlan, estimate_node_traffic
from rehearsal.simulator.planning.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.pcie_hosts import on_typical_host
from rehearsal.simulator.planning.shm_transport import HOST_MEMORY_LINK_NAME, build_host_memory_link
from rehearsal.simulator.planning.sites import (
    Sites,
    count_dedicated_servers,
    list_site_clusters,
    locate_cluster_sites,
    locate_sites,
)
from rehearsal.simulator.planning.tables.cluster import (
    ClusterSection,
    NetworkSection,
    NodeSection,
)
from rehearsal.simulator.planning.tables.network_value_types import Cable, Endpoint
from rehearsal.simulator.planning.tables.own_graphs import OwnGraph
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.planning.topology_defaults import (
    resolve_topology_parameters,
    topology_family,
)
from rehearsal.simulator.planning.topology_file import TopologyFile
from rehearsal.topologies import catalogue
from rehearsal.topologies.cluster_graph import ClusterGraph, single_node_network
from rehearsal.topologies.graphs.host_placement import MAX_PLACED_HOSTS, find_best_hosts
from rehearsal.topologies.graphs.network import GraphError, Network
from rehearsal.topologies.graphs.network_file_loader import graph_to_network, read_edge_table
from rehearsal.topologies.graphs.node_from_file import NodeBandwidths, build_node_from_topology
from rehearsal.topologies.graphs.node_graph import NodeGraph
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, default_path_policy
from rehearsal.topologies.graphs.site_network import SiteNetwork, connect_sites
from rehearsal.topologies.graphs.topology_registry import (
    build_node,
    build_topology,
    get_network_parameters,
)
from rehearsal.topologies.node_files.node_topology import connected_components
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import BytesPerSecond, Seconds

_RAIL_OPTIMIZED = "rail-optimized"
# The multiple of the NIC bandwidth that stands in for a missing intra-node fabric.
_NO_FABRIC_BANDWIDTH_FACTOR = 1000.0


class LinkBandwidths(NamedTuple):
    """Effective link bandwidths for large messages.

    Fields:
        network: Per NIC and direction [B/s].
        fabric: From one GPU to all other GPUs of its node [B/s].
        at_line_rate: Returns `network` for a NIC of another line rate. Default: in proportion.
    """

    network: BytesPerSecond
    fabric: BytesPerSecond
    at_line_rate: Callable[[BytesPerSecond], BytesPerSecond] | None = None


class NodePlacement(NamedTuple):
    """Where a job's nodes are in the network.

    Fields:
        sites: None for consecutive nodes at each site, and the stated link between them.
        num_servers: Dedicated parameter servers, whose endpoints follow the job's nodes.
        hosts: The host of each node and dedicated server. Empty for the plan's own list or, without
            one, for node k on host k.
    """

    sites: Sites | None = None
    num_servers: int = 0
    hosts: tuple[int, ...] = ()

    @classmethod
    def from_plan(cls, plan: SizedPlan, profile: Profile) -> NodePlacement:
        """Return the placement of a training plan's nodes and servers."""
        num_servers = count_dedicated_servers(plan.synchronization, plan.cluster)
        given = cls(locate_sites(plan, profile), num_servers)
        hosts = _choose_hosts(plan, given)
        return given._replace(hosts=hosts) if hosts != tuple(range(len(hosts))) else given


DEFAULT_PLACEMENT = NodePlacement()


def _choose_hosts(plan: SizedPlan, given: NodePlacement) -> tuple[int, ...]:
    """Return the hosts that `cluster.network.placement` asks for; none if no node may move.

    Links have their data sheet rates, so that calibration does not move any node.
    """
    cluster, section = plan.cluster, plan.cluster.network
    if section is None or section.topology == "switch" or cluster.nodes == 1:
        return ()
    if section.placement != "auto":
        return () if section.placement == "rank" else section.placement
    num_used = cluster.nodes + given.num_servers
    # Rails and NVLink domains connect particular nodes, and a listed ring order is meant for them.
    is_fixed = section.topology == _RAIL_OPTIMIZED or nodes_per_domain(cluster) > 1
    if (
        is_fixed
        or isinstance(plan.synchronization.ring_order, tuple)
        or num_used > MAX_PLACED_HOSTS
    ):
        return ()
    routed = build_routed_network(cluster, placement=given)
    # A job does not evade the slow cables and the traffic that its plan puts on its hosts.
    is_confined = section.degraded or cluster.background
    may_spread = not is_confined and routed.num_endpoints <= MAX_PLACED_HOSTS
    hosts = np.arange(routed.num_endpoints if may_spread else num_used)
    sites = routed.sites if isinstance(routed, SiteNetwork) else (routed,)
    site_of_host = routed.site_of_host[hosts] if isinstance(routed, SiteNetwork) else 0 * hosts
    network = sites[0].network
    num_cables = np.bincount(np.delete(network.source, sites[0].failed), minlength=1)
    has_cycles = not network.num_switches and bool(num_cables.min() > 1)
    traffic = estimate_node_traffic(plan, max(len(hosts), num_used), has_cycles=has_cycles)
    for index, site in enumerate(sites):
        nodes = np.flatnonzero(site_of_host == index)
        hosts[nodes] = nodes[find_best_hosts(site, traffic[:, nodes[:, None], nodes])]
    return tuple(hosts[:num_used].tolist())


def datasheet_bandwidths(cluster: ClusterSection) -> LinkBandwidths:
    """Return each link's data sheet bandwidth times its efficiency [B/s]."""
    hardware = build_cluster(cluster)
    network, fabric = hardware.network, hardware.fabric
    return LinkBandwidths(
        network.efficiency * network.bandwidth, fabric.efficiency * fabric.bandwidth
    )


def build_cluster_graph(
    cluster: ClusterSection,
    bandwidths: LinkBandwidths | None = None,
    *,
    seed: int = 0,
    placement: NodePlacement = DEFAULT_PLACEMENT,
) -> ClusterGraph | RoutedNetwork | None:
    """Build the topology graph of all GPUs, or return None if the plan sets no topology.

    The endpoints are GPUs, numbered node by node. With one GPU per node or a rail-optimized
    topology, the inter-node network is the whole graph.

    Args:
        bandwidths: Defaults to the data sheet values.
        seed: Seed of the path hash for ECMP routing.

    Raises:
        GraphError: If the plan describes no valid graph.
    """
    if not cluster.has_graph:
        return None
    bandwidths = bandwidths or datasheet_bandwidths(cluster)
    routed_network = build_routed_network(cluster, bandwidths, seed=seed, placement=placement)
    network = cluster.network
    is_single_gpu_node = cluster.node is None and cluster.devices_per_node == 1
    if is_single_gpu_node or (network and network.topology == _RAIL_OPTIMIZED):
        return routed_network
    node = _build_node(cluster, bandwidths, count_most_ports(routed_network.network))
    num_nodes = 0 if placement.num_servers or cluster.background else cluster.nodes
    return _build_machine_cached(inter_node=routed_network, node=node, num_nodes=num_nodes)


# Routes and ring orders are cached by the identity of the graph, so equal hardware must
# give the same object. Each cache is keyed only by what its graph depends on: a plan
# with another GPU or layout keeps the network, one with another network the node.
_build_machine_cached = lru_cache(maxsize=4)(ClusterGraph)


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
    if (sites := placement.sites or locate_cluster_sites(cluster)) is None:
        routed = _route_network_cached(build_network(cluster, section, bandwidths), section, seed)
    else:
        routed = _build_site_network(cluster, section, bandwidths, sites, seed)
    hosts = placement.hosts or section.placement
    is_given = isinstance(hosts, str) or hosts == tuple(range(len(hosts)))
    return routed if is_given or section.topology == "switch" else _place_cached(routed, hosts)


@lru_cache(maxsize=8)
def _place_cached(routed: RoutedNetwork, hosts: tuple[int, ...]) -> RoutedNetwork:
    return routed.with_placement(hosts)


def _build_site_network(
    cluster: ClusterSection,
    section: NetworkSection,
    bandwidths: LinkBandwidths,
    sites: Sites,
    seed: int,
) -> SiteNetwork:
    site_clusters = list_site_clusters(cluster)
    if section.topology == "switch":  # a star, with as many hosts as are needed
        section = section.with_derived(hop_latency=0.0, routing=None, multipath="split")
        min_nodes = 2 - section.spare_hosts
        site_clusters = [s.with_derived(nodes=max(s.nodes, min_nodes)) for s in site_clusters]
    networks = {
        site.nodes: _route_network_cached(build_network(site, section, bandwidths), section, seed)
        for site in {site.nodes: site for site in site_clusters}.values()
    }
    return _connect_sites_cached(
        tuple(networks[site.nodes] for site in site_clusters),
        sites.list_node_sites(cluster.devices_per_node),
        bandwidth=sites.bandwidth,
        latency=sites.latency,
        hosts_per_node=cluster.devices_per_node if section.topology == _RAIL_OPTIMIZED else 1,
    )


_connect_sites_cached = lru_cache(maxsize=8)(connect_sites)


@lru_cache(maxsize=8)
def _route_network_cached(network: Network, section: NetworkSection, seed: int) -> RoutedNetwork:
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
        failed=tuple(sorted(set(failed_links))),
    )


def build_network(
    cluster: ClusterSection, section: NetworkSection, bandwidths: LinkBandwidths
) -> Network:
    """Build the inter-node topology graph, before any links fail or degrade.

    Raises:
        GraphError: If the topology parameters are invalid.
    """
    if section.has_own_graph:
        return _build_own_network(cluster, section, bandwidths)
    family = topology_family(section)
    host_bandwidth = bandwidths.network * section.adapters_per_node
    if family == "switch":
        family = "star"
    parameters: dict[str, Any] = resolve_topology_parameters(cluster, section)
    num_hosts = cluster.nodes + section.spare_hosts
    if family == _RAIL_OPTIMIZED:
        parameters |= {"servers": num_hosts, "rails": cluster.devices_per_node}
        parameters |= {"fabric_bandwidth": _fabric_bandwidth(bandwidths), "fabric_latency": 0.0}
        # The hosts of this graph are single GPUs, which share their node's NICs.
        host_bandwidth /= cluster.devices_per_node
    elif "hosts" in get_network_parameters(family) and not section.dimension:
        parameters["hosts"] = num_hosts
    return _build_network_cached(
        family, bandwidth=host_bandwidth, latency=section.hop_latency, **parameters
    )


def load_own_graph(section: NetworkSection, bandwidth: BytesPerSecond = 1.0) -> Network:
    """Load the plan's edges or its graph file. Edges without a line rate get `bandwidth`."""
    if isinstance(graph := section.topology, OwnGraph):
        return _load_edges_cached(graph, bandwidth, section.hop_latency)
    return build_topology(
        "file", path=section.file, bandwidth=bandwidth, latency=section.hop_latency
    )


@lru_cache(maxsize=8)
def _load_edges_cached(graph: OwnGraph, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    return graph_to_network(graph, read_edge_table(graph.table), bandwidth, latency)


@lru_cache(maxsize=8)
def _set_rates_cached(network: Network, rates: tuple[BytesPerSecond, ...]) -> Network:
    return replace(network, bandwidth=np.array(rates))


def _build_own_network(
    cluster: ClusterSection, section: NetworkSection, bandwidths: LinkBandwidths
) -> Network:
    """Load a user's graph, whose edges state the line rate of all NICs of a cable together.

    A file is read each time, because it may change between two calls.
    """
    num_nics, line_rate = section.adapters_per_node, build_cluster(cluster).network.bandwidth
    network = load_own_graph(section, num_nics * line_rate)
    achieve = bandwidths.at_line_rate or (lambda rate: rate / line_rate * bandwidths.network)
    rates, rate_index = np.unique(network.bandwidth / num_nics, return_inverse=True)
    achieved_rates = np.array([achieve(rate) for rate in rates.tolist()])
    return _set_rates_cached(network, tuple(num_nics * achieved_rates[rate_index]))


_build_network_cached = lru_cache(maxsize=8)(build_topology)


def find_cable_links(network: Network, endpoints: Cable) -> tuple[int, ...]:
    """Return the directed links, in both directions, between two graph nodes.

    Raises:
        GraphError: If a node or the cable does not exist.
    """
    source, target = (_find_node_index(network, endpoint) for endpoint in endpoints)
    links = (*network.links_between(source, target), *network.links_between(target, source))
    if not links:
        neighbours = np.unique(network.target[network.source == source]).tolist()
        names = ", ".join(network.labels[node] for node in neighbours[:6])
        ellipsis = ", ..." if len(neighbours) > 6 else ""
        raise GraphError(
            f"no link connects {network.labels[source]} and {network.labels[target]};"
            f" {network.labels[source]} is connected to {names}{ellipsis}"
        )
    return links


def _find_node_index(network: Network, endpoint: Endpoint) -> int:
    """Return the index of a graph node that is given by index or label."""
    if isinstance(endpoint, int):
        if endpoint < network.num_nodes:
            return endpoint
        hint = f"node indices are 0 to {network.num_nodes - 1}"
        raise GraphError(f"there is no node {format_value(endpoint)}; {hint}")
    # Plans call a machine a node, and graphs call it a host.
    for label in (endpoint, endpoint.replace("node", "host")):
        if label in network.labels:
            return network.labels.index(label)
    close_matches = difflib.get_close_matches(endpoint, network.labels, n=1)
    suggestion = f"did you mean {close_matches[0]!r}? " if close_matches else ""
    label_range = f"{network.labels[0]!r} … {network.labels[-1]!r}"
    raise GraphError(
        f"there is no node {format_value(endpoint)}; {suggestion}the nodes are {label_range}"
    )


def count_most_ports(network: Network) -> int:
    """Return the cables of the host that has the most."""
    degree = np.bincount(network.source, minlength=1)[: network.num_hosts]
    return int(degree.max(initial=1))


def _build_node(cluster: ClusterSection, bandwidths: LinkBandwidths, num_ports: int) -> NodeGraph:
    """Build the intra-node graph, with the NIC bandwidth multiplied by `num_ports`."""
    section = cluster.node or NodeSection()
    num_nics = cluster.network.adapters_per_node if cluster.network else 0
    topology_file = cluster.read_topology_file() if cluster.node else None
    nic_bandwidth = bandwidths.network * num_ports
    if topology_file:
        return _build_node_from_file(cluster, topology_file, bandwidths, nic_bandwidth)
    parameters = _get_node_parameters(section)
    if "pcie_bandwidth" in parameters:
        parameters["pcie_bandwidth"] = _effective_pcie_bandwidth(
            cluster, parameters["pcie_bandwidth"]
        )
    return _build_node_cached(
        section.topology,
        devices=cluster.devices_per_node,
        adapters=num_nics,
        adapter_bandwidth=nic_bandwidth if num_nics else _fabric_bandwidth(bandwidths),
        bandwidth=_fabric_bandwidth(bandwidths),
        **parameters,
    )


@lru_cache(maxsize=8)
def _build_node_cached(topology: str, **parameters: Any) -> NodeGraph:
    return build_node(topology, latency=0.0, **parameters)


def _build_node_from_file(
    cluster: ClusterSection,
    topology_file: TopologyFile,
    bandwidths: LinkBandwidths,
    nic_bandwidth: BytesPerSecond,
) -> NodeGraph:
    """Build the intra-node graph of a topology file, with the plan's PCIe overrides."""
    parameters = _get_node_parameters(cluster.node or NodeSection())
    host_link_name = catalogue.get_device(cluster.device).pcie_link_name or topology_file.fabric
    host_link = catalogue.get_link(host_link_name)
    via_host_memory = build_cluster(cluster).fabric.name == HOST_MEMORY_LINK_NAME
    use_datasheet = topology_file.max_nvlinks or via_host_memory
    slot_bandwidth = (
        host_link.efficiency * host_link.bandwidth
        if use_datasheet
        else _fabric_bandwidth(bandwidths)
    )
    pcie_bandwidth = parameters.get("pcie_bandwidth", slot_bandwidth)
    bridge_bandwidth = parameters.get("bridge_bandwidth", pcie_bandwidth)
    pcie_bandwidth = _effective_pcie_bandwidth(cluster, pcie_bandwidth)
    node_topology = topology_file.node_topology
    num_islands = len(connected_components(node_topology.num_devices, node_topology.nvlinks))
    if topology_file.max_nvlinks and num_islands > 1 and "pcie_bandwidth" not in parameters:
        # A ring crosses the host once per group of bridged GPUs, as it does per GPU without them.
        pcie_bandwidth = min(pcie_bandwidth, _typical_pcie_bandwidth(cluster, num_islands))
    node_bandwidths = NodeBandwidths(
        nvlink=topology_file.nvlink_fraction * _fabric_bandwidth(bandwidths),
        pcie=pcie_bandwidth,
        switch_uplink=bridge_bandwidth,
        socket=parameters.get("socket_bandwidth", bridge_bandwidth),
        nic=nic_bandwidth,
    )
    num_nics = cluster.network.adapters_per_node if cluster.network else 0
    if via_host_memory:  # NCCL_P2P_DISABLE=1 turns NVLink off as well
        num_gpus = node_topology.num_devices
        node_topology = node_topology._replace(nvlinks=((0,) * num_gpus,) * num_gpus)
    return build_node_from_topology(
        node_topology, num_nics, node_bandwidths, topology_file.max_nvlinks
    )


def _effective_pcie_bandwidth(
    cluster: ClusterSection, pcie_bandwidth: BytesPerSecond
) -> BytesPerSecond:
    """Return a GPU's PCIe bandwidth, which is lower without peer-to-peer access."""
    if _has_peer_to_peer(cluster):
        return pcie_bandwidth
    return min(pcie_bandwidth, _typical_pcie_bandwidth(cluster, 2))


def _has_peer_to_peer(cluster: ClusterSection) -> bool:
    if cluster.peer_to_peer is None:
        return catalogue.get_device(cluster.device).peer_to_peer
    return cluster.peer_to_peer


def _typical_pcie_bandwidth(cluster: ClusterSection, num_gpus: int) -> BytesPerSecond:
    """Return the rate of each of `num_gpus` GPUs that send over a typical host's PCIe at once."""
    device = catalogue.get_device(cluster.device)
    slot = catalogue.get_link(device.pcie_link_name)
    link = slot if _has_peer_to_peer(cluster) else build_host_memory_link(device)
    link = on_typical_host(device, link, num_gpus)
    return link.efficiency * link.bandwidth


def build_datasheet_node(cluster: ClusterSection) -> NodeGraph:
    """Build the intra-node graph with the data sheet bandwidths.

    Raises:
        GraphError: If the plan describes no valid node.
    """
    return _build_node(cluster, datasheet_bandwidths(cluster), 1)


def _fabric_bandwidth(bandwidths: LinkBandwidths) -> BytesPerSecond:
    """Return the intra-node bandwidth; without a fabric it is never the bottleneck."""
    if isfinite(bandwidths.fabric):
        return bandwidths.fabric
    nic_bandwidth = bandwidths.network if isfinite(bandwidths.network) else 1.0
    return _NO_FABRIC_BANDWIDTH_FACTOR * nic_bandwidth


def _get_node_parameters(section: NodeSection) -> dict[str, Any]:
    """Return the keyword arguments that `[cluster.node]` gives the intra-node graph builder."""
    parameters: dict[str, Any] = {}
    for name in ("switches", "links", "adapters_on"):
        if getattr(section, name) is not None:
            parameters[name] = getattr(section, name)
    for name in ("pcie", "bridge", "socket"):
        link_name = getattr(section, name)
        if link_name is not None:
            link_spec = catalogue.get_link(link_name)
            parameters[f"{name}_bandwidth"] = link_spec.efficiency * link_spec.bandwidth
    return parameters
