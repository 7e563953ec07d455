"""A shared fabric: the slow end of the networks that a plan may run on.

Predictions assume a tuned fabric, on which a group of any size gets nearly the line rate of its
NICs. Where jobs share switches, large groups get a fraction of it, and ring steps take longer.
Two nodes share a switch, and say nothing about the switches above it. So ranges and advice consider
both kinds until a measurement spans a quarter of the plan's nodes.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    list_measured_networks,
)
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    MIN_MEASURED_SHARE,
    get_calibration_record,
)
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.effective_link_rates import get_bus_bandwidths, get_ring_step
from rehearsal.simulator.timing.link_latency import resolve_latency
from rehearsal.simulator.timing.nccl.tuning_constants import MAX_GPUS_PER_BOARD
from rehearsal.topologies.bus_bandwidths import MIN_WIRE_RATE_NODES, TREE_GAIN
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import (
    BytesPerSecond,
    Count,
    Ratio,
    Seconds,
    format_exact_quantity,
    parse_quantity,
)

# The median all-reduce bus bandwidth by nodes, in GB/s, on the cluster of the Ultra-Scale Playbook,
# whose NICs carry 400 GB/s per node (vinjn/nanotron-ultrascale-playbook @e3bcfc5c,
# assets/data/benchmarks/pp_comm_bandwidth.html).
_MEDIAN_BUS_BANDWIDTHS = {2: 361.7, 4: 160.1, 8: 99.6, 16: 84.7, 32: 64.9, 64: 32.9}
_LINE_RATE = 400.0

# An all-gather of 256 KiB per rank takes 528 us on 32 GPUs of Perlmutter, and 2,077 us on 128
# (hpcgroup/gpu-benchmarks @4e7ac6f and @75c8208, nccl/all-gather/benchmarks).
_RING_STEP: Seconds = parse_quantity("16 us", "s")


def may_share_fabric(section: ClusterSection, cluster: Cluster, profile: Profile) -> bool:
    """Return whether messages pass through NICs, on a fabric that is unknown at the plan's size.

    Args:
        section, cluster: The plan's `[cluster]`, and the hardware built from it.
    """
    if cluster.num_nodes == 1 or not cluster.network.is_nic:
        return False
    is_fitted = count_fitted_nodes(cluster, profile) >= MIN_MEASURED_SHARE * section.nodes
    return not is_fitted or may_be_tree_rate(cluster)


def build_shared_link(cluster: Cluster, profile: Profile, share: Ratio = 1.0) -> Link:
    """Return a cluster's NIC on a shared fabric, which is nowhere a faster one.

    Whatever was measured or stated of fewer nodes is kept.

    Args:
        share: How far to go from a tuned fabric towards the published ones.
    """
    network = cluster.network
    if cluster.num_nodes == 1:
        return network
    if rates := _list_shared_rates(cluster, profile, share):
        network = replace(network, bus_bandwidth=tuple(sorted(rates.items())))
    # Rings between NVLink racks do not advance at the pace of the network.
    if not network.ring_step and cluster.gpus_per_node <= MAX_GPUS_PER_BOARD:
        usual = max(resolve_latency(network, profile).pacing, get_ring_step(network, profile))
        ring_step = max(share * _RING_STEP, usual)
        network = replace(network, ring_step=ring_step)
    return network


def shared_fabric_variant(
    section: ClusterSection, cluster: Cluster, profile: Profile, share: Ratio = 1.0
) -> Variant | None:
    """Return the keys that put a plan on a shared fabric; None if its fabric is known."""
    if not may_share_fabric(section, cluster, profile):
        return None
    network = cluster.network
    shared = build_shared_link(cluster, profile, share)
    changes: dict[str, object] = {}
    if shared.bus_bandwidth != network.bus_bandwidth:
        if network.bus_bandwidth:  # it may be one value, and not a table
            changes[BUS_BANDWIDTH_KEY] = None
        hosts_per_domain = cluster.gpus_per_node // section.gpus_per_node
        for num_domains, rate in shared.bus_bandwidth:
            key = f"{BUS_BANDWIDTH_KEY}.{round(num_domains * hosts_per_domain)}"
            changes[key] = format_exact_quantity(rate, "B/s")
    if shared.ring_step != network.ring_step:
        changes["cluster.network.ring_step"] = format_exact_quantity(shared.ring_step, "s")
    return Variant(changes, "a shared fabric") if changes else None


def _list_shared_rates(
    cluster: Cluster, profile: Profile, share: Ratio
) -> dict[Count, BytesPerSecond]:
    """Return a shared fabric's bus bandwidths by nodes; empty if the stated ones cover the plan."""
    known = dict(get_bus_bandwidths(cluster.network, profile))
    num_known = max(known, default=0)
    tuned_rate = node_bandwidth(cluster, profile)
    if may_be_tree_rate(cluster) and cluster.num_nodes > num_known:
        tuned_rate = min(tuned_rate, known[num_known] / TREE_GAIN)
        known[MIN_WIRE_RATE_NODES] = tuned_rate
    elif num_known >= MIN_MEASURED_SHARE * cluster.num_nodes:
        return {}
    if num_known >= MIN_MEASURED_SHARE * cluster.num_nodes:
        return known
    # The losses were measured on a fast network; a slow NIC needs less of its switches.
    line_rate = cluster.nics_per_node * max(cluster.network.bandwidth, profile.fast_network)
    return known | {
        num_nodes: tuned_rate * min(median / _LINE_RATE * line_rate / tuned_rate, 1.0) ** share
        for num_nodes, median in _MEDIAN_BUS_BANDWIDTHS.items()
        if num_nodes > num_known
    }


def may_be_tree_rate(cluster: Cluster) -> bool:
    """Return whether all stated bus bandwidths are of so few nodes that a tree may inflate them."""
    table = cluster.network.bus_bandwidth
    return bool(table) and table[-1][0] < MIN_WIRE_RATE_NODES and cluster.gpus_per_node > 1


def with_network(plan: ResolvedPlan, variant: Variant) -> ResolvedPlan:
    """Return a training plan with a change to its network, and the defaults already chosen."""
    varied = plan.source.replace(variant.changes)
    source = plan.source.model_copy(update={"cluster": varied.cluster})
    return replace(plan, source=source, built_cluster=source.build_cluster())


def count_fitted_nodes(cluster: Cluster, profile: Profile) -> Count:
    """Return the most nodes on which the profile has measured a cluster's network; 0 if none."""
    followed = (each.network for each in profile.followed_rates if each.outcome != "unused")
    links = {cluster.network.name, *(each.link for each in followed if each.is_absolute)}
    runs = (
        list_measured_networks(profile) if get_calibration_record(profile, cluster.device) else []
    )
    counts: list[Count] = [each.nodes for each in (*profile.networks, *runs) if each.link in links]
    if f"links.{cluster.network.name}" in profile.stated:  # perhaps by hand
        fit = profile.links.get(cluster.network.name)
        counts += [2, *dict(fit.bus_bandwidth if fit else ())]
    return max(counts, default=0)
