"""Where a communication library cannot see the links that limit it."""

from __future__ import annotations

from rehearsal.simulator.algorithms.collectives.algorithm_choice import AUTO_ALGORITHM
from rehearsal.simulator.planning.network.auto_algorithm import has_fixed_algorithms
from rehearsal.simulator.planning.network.sites import PlacedPlan, count_sites, locate_cluster_sites
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import Ratio, Seconds

_MIN_NOTED_RATIO: Ratio = 1.1
_MIN_LONG_LATENCY: Seconds = 0.5e-3  # 100 km of fibre


def has_several_sites(cluster: ClusterSection) -> bool:
    """Return whether `[cluster.sites]` or the plan's own graph has several sites."""
    if count_sites(cluster) > 1:
        return True
    if cluster.network is None or not cluster.network.has_own_graph:
        return False
    from rehearsal.simulator.planning.network.routed_graph import build_routed_network  # noqa: PLC0415 - NumPy
    from rehearsal.topologies.graphs.site_network import find_host_sites  # noqa: PLC0415 - NumPy

    return bool(find_host_sites(build_routed_network(cluster).network))


def has_unseen_links(cluster: ClusterSection) -> bool:
    """Return whether a cluster has several sites, or a graph without switches between its nodes."""
    if has_several_sites(cluster):
        return True
    if cluster.network is None or cluster.network.topology == "switch" or cluster.nodes == 1:
        return False
    from rehearsal.simulator.planning.network.routed_graph import build_routed_network  # noqa: PLC0415 - NumPy

    return not build_routed_network(cluster).network.num_switches


def find_route_latency(cluster: ClusterSection, profile: Profile | None = None) -> Seconds:
    """Return the latency from the first node to the farthest, without that of the link itself."""
    network = cluster.network
    sites = locate_cluster_sites(cluster, profile)
    latency = sites.latency if sites else 0.0
    if network is None or network.topology == "switch" or cluster.nodes == 1:
        return latency
    if not (network.hop_latency or network.has_own_graph):
        return latency
    from rehearsal.simulator.planning.network.routed_graph import (  # noqa: PLC0415 - NumPy
        NodePlacement,
        build_routed_network,
    )
    from rehearsal.topologies.graphs import GraphError  # noqa: PLC0415 - NumPy

    placement = NodePlacement(sites)
    routed = build_routed_network(cluster, placement=placement)
    pairs = [(0, host) for host in range(1, cluster.nodes)]
    try:
        return max(latency, float(routed.routes(pairs, bundled=True).latency.max()))
    except GraphError:  # the prediction reports it if the job needs a host that is cut off
        return float(routed.network.latency.max())


def has_long_links(cluster: ClusterSection) -> bool:
    """Return whether a cluster has several sites, or the latency of a wide-area network."""
    if cluster.network is None or cluster.nodes == 1:
        return False
    latency = find_route_latency(cluster) + (cluster.network.latency or 0.0)
    return latency >= _MIN_LONG_LATENCY or has_several_sites(cluster)


def may_gain_from_custom_algorithm(plan: PlacedPlan) -> bool:
    """Return whether a plan leaves its algorithms open, and the library may lack faster ones."""
    sync = plan.synchronization
    cluster = plan.cluster
    parallelism = plan.parallelism
    worker_size = cluster.num_devices // (sync.workers or parallelism.data)
    averages_replicas = sync.spec.reduces_in_step or sync.all_reduces_parameters
    has_collectives = averages_replicas or worker_size > cluster.gpus_per_node
    if sync.algorithm != AUTO_ALGORITHM or not has_collectives:
        return False
    return has_fixed_algorithms(cluster) and has_unseen_links(cluster)


def is_large_gap(ratio: Ratio | None) -> bool:
    """Return whether custom algorithms gain enough to propose them, given new time ÷ old time."""
    return ratio is not None and ratio * _MIN_NOTED_RATIO < 1
