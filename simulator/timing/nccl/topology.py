"""Describe the hardware of a process group as NCCL would see it.

Limits: A100 hosts are assumed to have AMD CPUs, and all others Intel CPUs. RCCL makes its own
selection, but its times are those of NCCL on A100.
"""

from __future__ import annotations

from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.effective_link_rates import intra_node_link_fraction
from rehearsal.simulator.timing.link_latency import resolve_latency
from rehearsal.simulator.timing.nccl.channel_search import (
    DEFAULT_LATENCY_FACTOR,
    NETWORK_EFFICIENCY,
    NcclTopology,
)
from rehearsal.simulator.timing.nccl.rccl_tuner import AMD_ARCHITECTURES
from rehearsal.simulator.timing.nccl.tuning_constants import (
    AMD_NET_OVERHEAD,
    INFINITY,
    NET_MESSAGES_PER_STEP,
    NET_OVERHEAD,
    Generation,
)
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster
from rehearsal.units import BytesPerSecond, Count, Ratio, Seconds, parse_quantity

# NCCL gives Volta's constants to every GPU below compute capability 8.0. GPUs before Volta keep a
# ring: they lack LL128, and their published runs predate NCCL's trees.
# Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/tuning.cc, `ncclTopoTuneModel`.
_GENERATIONS: dict[str, Generation] = {
    **dict.fromkeys(("volta", "turing"), "volta"),
    **dict.fromkeys(("ampere", "ada", *AMD_ARCHITECTURES), "ampere"),
    "hopper": "hopper",
    "blackwell": "blackwell",
}

# Measured latency through host memory relative to NCCL's estimate, fitted on 8 KiB across eight RTX
# 4090 (nccl-tests-host-memory).
_SHM_LATENCY_FACTOR: Ratio = 2.1
_RDMA_LATENCY: Seconds = parse_quantity("5 us", "s")


def nccl_generation(cluster: Cluster) -> Generation | None:
    """Return the GPU generation in NCCL's tables, or None if the cluster does not use NCCL.

    NCCL is ruled out by an MPI backend, an unlisted architecture, or TCP within a node.
    """
    if cluster.fabric.kind == "tcp" or cluster.backend:
        return None
    return _GENERATIONS.get(cluster.device.architecture)


def name_collective_library(cluster: Cluster) -> str:
    """Return what a sentence calls the library that runs a cluster's collectives."""
    return "the library" if nccl_generation(cluster) is None else "NCCL"


def has_amd_hosts(cluster: Cluster) -> bool:
    """Return whether the cluster's hosts are assumed to have AMD CPUs."""
    return nccl_generation(cluster) == "ampere" and cluster.fabric.kind == "nvlink"


def net_overhead_time(cluster: Cluster) -> Seconds:
    """Return the minimum time of an intra-node step in a multi-node ring.

    The host posts network messages in every step, which takes twice as long on AMD CPUs as on Intel
    CPUs.

    Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/tuning.cc, `getNetOverhead`.
    """
    network = cluster.network
    if nccl_generation(cluster) is None or not (network.kind in RDMA_KINDS or network.uses_sockets):
        return 0.0
    message_overhead = AMD_NET_OVERHEAD if has_amd_hosts(cluster) else NET_OVERHEAD
    return NET_MESSAGES_PER_STEP["simple"] * message_overhead


def build_nccl_topology(  # noqa: PLR0913, PLR0917 - the hardware, and a group on it
    cluster: Cluster,
    profile: Profile,
    num_ranks: Count,
    num_nodes: Count,
    num_nics: Count,
    achieved_bandwidth: BytesPerSecond,
) -> NcclTopology | None:
    """Describe a process group's hardware for NCCL's tuner; None if another library runs.

    The description of a single-node group contains no network parameters.

    Args:
        num_nics: The group's fraction of a node's NICs.
        achieved_bandwidth: What those NICs carry for large messages.
    """
    generation = nccl_generation(cluster)
    # NCCL's model has no term for a stated latency between the workers of one node.
    if generation is None or resolve_latency(cluster.fabric, profile).added > 0:
        return None
    uses_shm = cluster.fabric.kind == "host-memory"
    fabric_fraction = intra_node_link_fraction(cluster.fabric, num_ranks, num_nodes)
    topology = NcclTopology(
        generation=generation,
        num_ranks=maximum(num_ranks, 2),  # the model divides by n - 1
        num_nodes=num_nodes,
        fabric_bandwidth=fabric_fraction * cluster.fabric.bandwidth,
        network_bandwidth=float("inf"),
        num_nics=1.0,
        has_nvlink=cluster.fabric.kind == "nvlink",
        has_xgmi=cluster.fabric.kind == "xgmi",
        has_gpu_direct=cluster.network.kind != "tcp",
        has_nvls=cluster.fabric.allows_switch_reduction,
        latency_factor=_SHM_LATENCY_FACTOR if uses_shm else DEFAULT_LATENCY_FACTOR,
        rccl_architecture=AMD_ARCHITECTURES.get(cluster.device.architecture),
        has_amd_cpu=has_amd_hosts(cluster),
    )
    if num_nodes == 1:
        return topology
    network = cluster.network
    # NCCL's latencies assume RDMA NICs with a latency of a few microseconds.
    included_latency = 0.0 if network.kind == "tcp" else _RDMA_LATENCY
    slot_share = network.slot_rate / cluster.nics_per_node  # NCCL's graph has the PCIe links
    # A stated rate below the data sheet's is a throttled link, and one above it is a faster NIC.
    line_rate = max(network.rated_bandwidth, min(network.bandwidth, slot_share))
    host_rate = maximum(network.copy_rate, achieved_bandwidth)  # a tuned host beats the typical one
    nominal_bandwidth = minimum(num_nics * line_rate, host_rate)
    nic_slowdown = 1.0
    if network.bandwidth < float("inf"):
        nic_slowdown = maximum(NETWORK_EFFICIENCY * nominal_bandwidth / achieved_bandwidth, 1)
    return topology._replace(
        network_bandwidth=nominal_bandwidth,
        rated_bandwidth=num_nics * network.rated_bandwidth or INFINITY,
        num_nics=num_nics,
        nic_slowdown=nic_slowdown,
        extra_latency=resolve_latency(network, profile).beyond_model(included_latency),
        plugin_latency=network.plugin_latency,
        large_message_latency=network.long_latency,
        has_ordered_delivery=network.delivers_in_order,
    )


def with_host_limit(topology: NcclTopology, limit: BytesPerSecond) -> NcclTopology:
    """Move a limit on the group's rate from `nic_slowdown` into `host_bandwidth`.

    A slowdown would also stretch estimates that PCIe or a protocol bounds, and the more so the
    faster the NICs are.
    """
    bandwidth = limit / NETWORK_EFFICIENCY
    if bandwidth >= topology.network_bandwidth:
        return topology
    slowdown = topology.nic_slowdown * bandwidth / topology.network_bandwidth
    return topology._replace(host_bandwidth=bandwidth, nic_slowdown=slowdown)
