"""Build the graph of the network between nodes, and find the cables that a plan names in it."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Any

import numpy as np

from rehearsal.parsing.name_matching import closest_name
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.network.link_bandwidths import (
    LinkBandwidths,
    datasheet_bandwidths,
    fabric_bandwidth,
)
from rehearsal.simulator.planning.network.topology_defaults import (
    resolve_topology_parameters,
    topology_family,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.planning.sections.network_value_types import Cable, Endpoint
from rehearsal.simulator.planning.sections.own_graphs import OwnGraph
from rehearsal.topologies.graphs.cable_names import list_vertex_names
from rehearsal.topologies.graphs.network import GraphError, Network
from rehearsal.topologies.graphs.network_file_loader import graph_to_network, read_edge_table
from rehearsal.topologies.graphs.topology_registry import build_topology, get_network_parameters
from rehearsal.units import BytesPerSecond, Seconds

RAIL_OPTIMIZED = "rail-optimized"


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
    host_bandwidth = bandwidths.network * section.nics_per_node
    if family == "switch":
        family = "star"
    parameters: dict[str, Any] = resolve_topology_parameters(cluster, section)
    num_hosts = cluster.nodes + section.spare_hosts
    if family == RAIL_OPTIMIZED:
        parameters |= {"servers": cluster.nodes, "rails": cluster.gpus_per_node}
        parameters |= {"fabric_bandwidth": fabric_bandwidth(bandwidths), "fabric_latency": 0.0}
        # The hosts of this graph are single GPUs, which share their node's NICs.
        host_bandwidth /= cluster.gpus_per_node
    elif "hosts" in get_network_parameters(family) and not section.dimension:
        parameters["hosts"] = num_hosts
    return _build_network_cached(
        family, bandwidth=host_bandwidth, latency=section.hop_latency, **parameters
    )


def count_hosts_per_node(cluster: ClusterSection) -> int:
    """Return the hosts of the graph that one node is: its GPUs on rails, and otherwise one."""
    if cluster.network and cluster.network.topology == RAIL_OPTIMIZED:
        return cluster.gpus_per_node
    return 1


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
    num_nics = section.nics_per_node
    line_rate = build_cluster(cluster).network.bandwidth
    network = load_own_graph(section, num_nics * line_rate)
    # Replace each distinct line rate of a NIC by the rate that it achieves.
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
        # A leaf has many hosts, which must not hide its spines from a user who asks for a switch.
        if target >= network.num_hosts:
            neighbours.sort(key=lambda node: node < network.num_hosts)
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
        hint = f"hosts and switches are numbered 0 to {network.num_nodes - 1}"
        raise GraphError(f"there is no host or switch {format_value(endpoint)}; {hint}")
    # Plans call a machine a node, and graphs call it a host.
    for label in (endpoint, endpoint.replace("node", "host")):
        if label in network.labels:
            return network.labels.index(label)
    closest = closest_name(endpoint, network.labels)
    suggestion = f"did you mean {closest!r}? " if closest else ""
    names = ", ".join(list_vertex_names(network))
    raise GraphError(
        f"there is no host or switch {format_value(endpoint)}; {suggestion}the graph has {names}"
    )


def count_most_ports(network: Network) -> int:
    """Return the cables of the host that has the most."""
    return max([1, *_count_cables(network)])


def list_host_cables(cluster: ClusterSection, section: NetworkSection) -> list[int]:
    """Return the number of cables of each host of one site, before any fail."""
    return _count_cables(build_network(cluster, section, datasheet_bandwidths(cluster)))


def _count_cables(network: Network) -> list[int]:
    degrees = np.bincount(network.source, minlength=network.num_hosts)
    return [*degrees[: network.num_hosts].tolist()]
