"""A shared fabric: the slow end of the networks that a plan may run on.

Predictions assume a tuned fabric, on which a group of any size gets nearly the line rate of its
NICs. Where jobs share switches, large groups get a fraction of it, and ring steps take longer.
Unless a plan or its profile says which kind it has, ranges and advice consider both.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_runs
from rehearsal.simulator.pricing.link_calibration import get_pacing_latency
from rehearsal.simulator.pricing.nccl.tuning_constants import MAX_GPUS_PER_BOARD
from rehearsal.simulator.pricing.transport import node_bandwidth
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Seconds, format_exact_quantity, parse_quantity

# The median all-reduce bus bandwidth by nodes, in GB/s, on the cluster of the Ultra-Scale Playbook,
# whose NICs carry 400 GB/s per node (vinjn/nanotron-ultrascale-playbook @e3bcfc5c,
# assets/data/benchmarks/pp_comm_bandwidth.html).
_MEDIAN_BUS_BANDWIDTHS = {2: 361.7, 4: 160.1, 8: 99.6, 16: 84.7, 32: 64.9, 64: 32.9}
_LINE_RATE = 400.0

# An all-gather of 256 KiB per rank takes 528 us on 32 GPUs of Perlmutter, and 2,077 us on 128
# (hpcgroup/gpu-benchmarks @4e7ac6f and @75c8208, nccl/all-gather/benchmarks).
_RING_STEP: Seconds = parse_quantity("16 us", "s")


def shared_fabric_variant(
    section: ClusterSection, cluster: Cluster, profile: Profile
) -> Variant | None:
    """Return the change that puts a plan on a shared fabric, which is nowhere a faster one.

    Returns None if no message passes through a NIC, if the profile was fitted to the network, or if
    the plan states both the ring step and the bus bandwidth. One stated key is kept.

    Args:
        section, cluster: The plan's `[cluster]`, and the hardware built from it.
    """
    network = cluster.network
    has_nics = network.kind in RDMA_KINDS or network.uses_sockets
    if cluster.num_nodes == 1 or not has_nics or _is_measured(cluster, profile):
        return None
    changes = {}
    if not network.bus_bandwidth:
        # The losses were measured on a fast network; a slow NIC needs less of its switches.
        line_rate = cluster.adapters_per_node * max(network.bandwidth, profile.fast_network)
        tuned_rate = node_bandwidth(cluster, profile)
        hosts_per_domain = cluster.devices_per_node // section.devices_per_node
        for num_domains, median in _MEDIAN_BUS_BANDWIDTHS.items():
            rate = min(median / _LINE_RATE * line_rate, tuned_rate)
            key = f"{BUS_BANDWIDTH_KEY}.{num_domains * hosts_per_domain}"
            changes[key] = format_exact_quantity(rate, "B/s")
    # Rings between NVLink racks do not advance at the pace of the network.
    if not network.ring_step and cluster.devices_per_node <= MAX_GPUS_PER_BOARD:
        ring_step = max(_RING_STEP, get_pacing_latency(network))
        changes["cluster.network.ring_step"] = format_exact_quantity(ring_step, "s")
    return Variant(changes, "a shared fabric") if changes else None


def on_shared_fabric(plan: ResolvedPlan) -> ResolvedPlan | None:
    """Return a training plan on a shared fabric, with the defaults already chosen for it.

    Returns None where `shared_fabric_variant` does.
    """
    variant = shared_fabric_variant(plan.cluster, plan.built_cluster, plan.profile)
    if variant is None:
        return None
    varied = plan.source.replace(variant.changes)
    source = plan.source.model_copy(update={"cluster": varied.cluster})
    return replace(plan, source=source, built_cluster=source.build_cluster())


def _is_measured(cluster: Cluster, profile: Profile) -> bool:
    """Return whether the profile was fitted to the user's network, by logs or by runs."""
    runs = get_calibration_runs(profile, cluster.device)
    has_fitted_slowdown = runs is not None and not {"site.network", "site.tcp"}.isdisjoint(
        runs.names
    )
    return has_fitted_slowdown or f"links.{cluster.network.name}" in profile.stated
