"""Whether a step waits for a network that nobody has measured."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.prediction.intervals.shared_fabric import count_fitted_nodes
from rehearsal.simulator.prediction.intervals.unmeasured_link_range import find_closest_measurement
from rehearsal.simulator.prediction.results.fast_step_estimate import estimate_step
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.units import Ratio, Seconds

MIN_WAITING_SHARE: Ratio = 0.15
"""The share of a step from which the network's error rivals that of the kernels."""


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


def waits_for_unmeasured_network(plan: ResolvedPlan, breakdown: Breakdown) -> bool:
    """Return whether a measurement of two nodes would tell the most about a step."""
    if breakdown.exposed_communication_s < MIN_WAITING_SHARE * breakdown.total:
        return False
    if plan.synchronization.bandwidth or not has_unmeasured_network(plan):
        return False
    cluster = plan.built_cluster
    is_all_between_nodes = cluster.gpus_per_node == 1 or plan.parallelism.data == plan.world_size
    if (
        is_all_between_nodes
        or plan.simulates_workers
        or plan.source.rollout
        or count_sites(plan.cluster) > 1
    ):
        return True
    # TP, CP and EP may wait within a node. Half the rate doubles only the wait for the network.
    half_rate = node_bandwidth(cluster, plan.profile) / 2
    network = replace(cluster.network, bus_bandwidth=((2, half_rate),))
    slower = replace(plan, built_cluster=replace(cluster, network=network))
    return _estimate_time(slower) > (1 + MIN_WAITING_SHARE) * breakdown.total


def _estimate_time(plan: ResolvedPlan) -> Seconds:
    """Return a step time without contention, which only chooses the advice and is never shown."""
    if estimate := estimate_step(plan):
        return estimate.step_time_s
    return step_time_with_profile(plan, plan.profile)
