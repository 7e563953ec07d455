"""Placement of a job on a graph whose NVLink domains span several nodes."""

from __future__ import annotations

from rehearsal.simulator.engines.mapping.node_links import compute_host_limits
from rehearsal.simulator.engines.mapping.routing import NetworkPlacement
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.nvlink_domains import NvlinkDomainGraph
from rehearsal.topologies.profile import Profile


def with_nvlink_domains(
    placement: NetworkPlacement, section: ClusterSection, cluster: Cluster, profile: Profile
) -> NetworkPlacement:
    """Return the placement with the graph's nodes grouped into NVLink domains.

    `section` counts physical nodes, whereas the nodes of `cluster` are the domains.
    """
    per_node, per_domain = section.devices_per_node, cluster.devices_per_node
    if per_domain <= per_node:
        return placement
    assert isinstance(placement.router, ClusterGraph | RoutedNetwork)
    domain_graph = NvlinkDomainGraph(placement.router, per_node, per_domain)
    host_limits = compute_host_limits(domain_graph, cluster, profile, per_domain)
    return NetworkPlacement(domain_graph, placement.first_device, host_limits)
