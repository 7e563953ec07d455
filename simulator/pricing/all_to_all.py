"""Effective bandwidth and latency of an all-to-all.

A ring leaves a node once, but an all-to-all leaves it from every rank. With g of its n ranks per
node, a fraction (g - 1) / (n - 1) of each rank's traffic stays in the node. The rest shares the
NICs with all other devices of the node, because all groups communicate at once.

Limits: libraries send each block as a separate message, with one protocol. Intra-node and
inter-node sends overlap.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum
from rehearsal.simulator.pricing.link_fits import (
    get_link_fit,
    get_protocol_fits,
    large_message_bandwidth,
    node_bandwidth,
)
from rehearsal.simulator.pricing.placement import CommGroup, build_axis_group, group_ranks_per_node
from rehearsal.simulator.primitives.mesh import GroupLayout, ParallelDims
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Count


def build_all_to_all_group(
    axis: Axis, dims: ParallelDims, cluster: Cluster, profile: Profile
) -> CommGroup:
    """Build the worst-placed group of an axis while all groups run an all-to-all.

    1 / bandwidth = max(1 / fabric rate, inter-node fraction / NIC rate)

    Traffic from a GPU to a NIC also passes through the GPU's fabric port.
    """
    ring = build_axis_group(axis, dims, cluster, profile)
    layout, devices_per_node = dims.device_layout(axis), cluster.devices_per_node
    group_size = layout.ranks
    if group_size <= 1:
        return ring
    num_local_ranks = _min_ranks_per_node(layout, dims, devices_per_node)
    inter_node_fraction = (group_size - num_local_ranks) / (group_size - 1)
    crosses_nodes = inter_node_fraction > 0
    nic_rate = node_bandwidth(cluster, profile, is_collective=True) / devices_per_node
    nic_rate = nic_rate / profile.all_to_all_slowdown
    fits = get_protocol_fits(cluster.fabric, profile)
    fit = next((candidate for candidate in fits if "all-to-all" in candidate.algorithms), fits[0])
    if fit is not fits[0]:
        start = ring.base_latency if crosses_nodes else fit.start
        ring = replace(ring, base_latency=start, hop_latency=fit.hop)
    fabric_rate = minimum(large_message_bandwidth(fit, cluster.fabric), cluster.fabric.copy_rate)
    traffic_factor = 1 + fit.own_part / (group_size - 1)
    time_per_byte = maximum(traffic_factor / fabric_rate, inter_node_fraction / nic_rate)
    hop_latency = get_link_fit(cluster.network, profile).hop if crosses_nodes else ring.hop_latency
    return replace(
        ring, bandwidth=1 / time_per_byte, hop_latency=hop_latency, protocol_params=(), nics=None
    )


def _min_ranks_per_node(layout: GroupLayout, dims: ParallelDims, devices_per_node: int) -> Count:
    """Return the ranks per node of the group that has the fewest."""
    group_size, stride = layout
    is_single_node = dims.ranks_per_stage * dims.pipeline <= devices_per_node
    if is_single_node or devices_per_node % (group_size * stride) == 0:
        return group_size
    num_local_ranks = group_ranks_per_node(layout, devices_per_node)
    return num_local_ranks if num_local_ranks < group_size else 1
