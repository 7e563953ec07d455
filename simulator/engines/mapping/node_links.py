"""The bandwidth of a node's links in a graph, compared with an ideal switch port."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import inf

import numpy as np

from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.engines.network.host_limits import NO_LIMITS, HostLimits
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.pricing.closed_form import CollectiveEstimate
from rehearsal.simulator.pricing.link_fits import host_bandwidth_limit, nic_bandwidth
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.nvlink_domains import NvlinkDomainGraph
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_RATE_TOLERANCE = 1 + 1e-9


def has_switches(router: Router) -> bool:
    """Return whether hosts are connected by switches, so that none forwards traffic."""
    routed_network = _inter_node_network(router)
    return routed_network.num_endpoints == 1 or routed_network.network.num_switches > 0


def compute_host_limits(
    router: Router, cluster: Cluster, profile: Profile, endpoints_per_node: int
) -> HostLimits:
    """Return a node's host limits, where they are below the bandwidth of its links."""
    if _inter_node_network(router).num_endpoints == 1:
        return NO_LIMITS
    port_bandwidth = cluster.adapters_per_node * nic_bandwidth(cluster.network, profile)
    link_bandwidth = port_bandwidth * _relative_link_bandwidths(router, cluster, profile)[1]
    total_limit = host_bandwidth_limit(cluster, profile, is_collective=False)
    collective_limit = host_bandwidth_limit(cluster, profile, is_collective=True)
    return HostLimits(
        endpoints_per_node,
        total_limit if total_limit * _RATE_TOLERANCE < link_bandwidth else inf,
        collective_limit if collective_limit < min(total_limit, link_bandwidth) else inf,
    )


def ideal_switch_clusters(
    router: Router, section: ClusterSection, cluster: Cluster, profile: Profile
) -> tuple[Cluster, Cluster] | None:
    """Return two clusters on ideal switches, which bound the graph's times from below.

    The ports of the first are as fast as a node's fastest link, and those of the second as fast as
    all its links. The result is None if the plan defines its own intra-node PCIe links, which may
    be faster than its fabric.
    """
    node = section.node
    if node is not None and node.pcie is not None and cluster.fabric.kind != "nvlink":
        return None
    fastest_link, all_links = _relative_link_bandwidths(router, cluster, profile)
    return _scale_network(cluster, fastest_link), _scale_network(cluster, all_links)


def lower_bound_estimate(
    algorithm: str, estimate_on: Callable[[int], CollectiveEstimate]
) -> CollectiveEstimate:
    """Return an estimate that a collective cannot beat on the graph.

    A ring uses the protocol that suits one link. Its messages may still split over several links,
    unless NCCL's own estimate sets its time.

    Args:
        estimate_on: Estimates the collective on cluster 0 or 1 of `ideal_switch_clusters`.
    """
    if algorithm != "ring":
        return estimate_on(1)
    estimate = estimate_on(0)
    return estimate if estimate.is_tuner_estimate else estimate._replace(time=estimate_on(1).time)


def _scale_network(cluster: Cluster, factor: Ratio) -> Cluster:
    link = cluster.network
    if factor <= _RATE_TOLERANCE:
        return cluster
    scaled_link = replace(
        link, bandwidth=factor * link.bandwidth, rated_bandwidth=factor * link.rated_bandwidth
    )
    return replace(cluster, network=scaled_link)


def _relative_link_bandwidths(
    router: Router, cluster: Cluster, profile: Profile
) -> tuple[Ratio, Ratio]:
    """Return the fastest link and the most total bandwidth of a node, in ports."""
    network = _inter_node_network(router).network
    is_host_link = network.source < network.num_hosts
    is_rail_network = network.name.startswith("rails,")  # hosts are GPUs, with NVLink
    if is_rail_network or not is_host_link.any():
        return 1.0, 1.0
    port_bandwidth = cluster.adapters_per_node * nic_bandwidth(cluster.network, profile)
    if isinstance(router, NvlinkDomainGraph):  # `cluster` has the NICs of a whole domain
        port_bandwidth *= router.gpus_per_node / router.gpus_per_domain
    relative_bandwidths = network.bandwidth[is_host_link] / port_bandwidth
    host_totals = np.bincount(network.source[is_host_link], relative_bandwidths)
    return float(relative_bandwidths.max()), float(host_totals.max())


def _inter_node_network(router: Router) -> RoutedNetwork:
    router = router.graph if isinstance(router, NvlinkDomainGraph) else router
    routed_network = router.inter_node if isinstance(router, ClusterGraph) else router
    assert isinstance(routed_network, RoutedNetwork), "plans have no other networks"
    return routed_network
