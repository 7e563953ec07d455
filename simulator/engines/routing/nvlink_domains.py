"""Placement of a job on a network topology whose NVLink domains span several nodes."""

from __future__ import annotations

from rehearsal.simulator.engines.routing.node_bandwidth import compute_host_limits
from rehearsal.simulator.engines.routing.workload_routing import NetworkPlacement
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.nvlink_domains import NvlinkDomainGraph


def with_nvlink_domains(
    placement: NetworkPlacement, cluster_config: ClusterSection, cluster: Cluster, profile: Profile
) -> NetworkPlacement:
    """Return the job's network placement with nodes grouped into NVLink domains.

    `cluster_config` counts physical nodes, whereas the nodes of `cluster` are the domains.
    """
    gpus_per_node = cluster_config.gpus_per_node
    devices_per_domain = cluster.gpus_per_node
    if devices_per_domain <= gpus_per_node:
        return placement
    assert isinstance(placement.router, ClusterGraph | RoutedNetwork)
    domain_graph = NvlinkDomainGraph(placement.router, gpus_per_node, devices_per_domain)
    host_limits = compute_host_limits(domain_graph, cluster, profile, devices_per_domain)
    return NetworkPlacement(domain_graph, placement.first_device, host_limits)
