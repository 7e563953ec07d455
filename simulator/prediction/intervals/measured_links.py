"""What a profile's measurements say about the network of a plan."""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.shared_fabric import count_fitted_nodes
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster


def has_measured_links(cluster: Cluster, profile: Profile) -> bool:
    """Return whether the calibration profile has measurements for the cluster's links.

    RDMA networks need none: all libraries reach a similar fraction of their data-sheet rate.
    """
    fabric = cluster.fabric
    network = cluster.network
    return (cluster.gpus_per_node == 1 or fabric.name in profile.links) and (
        cluster.num_nodes == 1 or network.name in profile.links or network.kind in RDMA_KINDS
    )


def find_closest_measurement(cluster: Cluster, profile: Profile) -> MeasuredNetwork | None:
    """Return the measurement of a cluster's link that leaves least open of its rate."""
    if cluster.num_nodes == 1 or cluster.network.bus_bandwidth:
        return None
    networks = []
    for network, _, outcome in profile.followed_rates:
        # A record with neither does not say how much its time depended on the network.
        is_known = network.is_absolute or network.time_range != (1.0, 1.0)
        if is_known and network.link == cluster.network.name and outcome != "capped":
            networks.append(network)
    return min(networks, key=lambda each: each.time_range[1] / each.time_range[0], default=None)


def has_unmeasured_network(plan: ResolvedPlan) -> bool:
    """Return whether a plan crosses NICs at a rate that neither it nor its profile knows."""
    cluster = plan.built_cluster
    if cluster.num_nodes == 1 or not cluster.network.is_nic or cluster.network.bus_bandwidth:
        return False
    return not count_fitted_nodes(cluster, plan.profile) or has_bounded_network(plan)


def has_bounded_network(plan: ResolvedPlan) -> bool:
    """Return whether the profile's measurements hardly depend on the plan's network."""
    measurement = find_closest_measurement(plan.built_cluster, plan.profile)
    return measurement is not None and measurement.is_lower_bound
