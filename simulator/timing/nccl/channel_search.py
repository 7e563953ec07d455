"""An estimate of the channels (parallel rings or trees) that NCCL sets up for a group.

NCCL searches the node's topology for the paths with the most bandwidth. The formulas here match
that search on the nodes listed below and approximate it on others.

Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/search.cc and src/graph/topo.h, run on topologies
of A100, H100 and B200 HGX nodes and of GB200 racks.

Limits: identical nodes, in which all NICs are equally close to all GPUs.
"""

from __future__ import annotations

from functools import lru_cache
from math import floor
from typing import NamedTuple

from rehearsal.simulator.formulas.scalar_or_array import minimum
from rehearsal.simulator.timing.nccl.rccl_tuner import Architecture
from rehearsal.simulator.timing.nccl.tuner import (
    Communicator,
    NcclChannels,
    TunerEstimate,
    iter_tuner_estimates,
)
from rehearsal.simulator.timing.nccl.tuning_constants import (
    INFINITY,
    MAX_GPUS_PER_BOARD,
    NVL72_DOMAIN,
    NVLINK_DOMAINS,
    Generation,
)
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, parse_quantity

FABRIC_EFFICIENCY: Ratio = 0.8  # fraction of the data-sheet rate that NCCL assumes
_PCIE_TREE_EFFICIENCY: Ratio = 0.37  # a tree's upward and downward traffic share PCIe slots
NETWORK_EFFICIENCY: Ratio = 0.96
_MAX_CHANNELS: Count = 32
_MIN_SPLIT_BANDWIDTH: BytesPerSecond = parse_quantity("25 GB/s", "B/s")  # of one channel
DEFAULT_LATENCY_FACTOR: Ratio = 1.4  # measured latency relative to NCCL's estimate


class NcclTopology(NamedTuple):
    """A process group's hardware as NCCL sees it; a node is an NVLink domain.

    Fields:
        fabric_bandwidth: Data-sheet bandwidth of one GPU within its node.
        network_bandwidth, num_nics: The group's share of a node's NICs.
        host_bandwidth: A lower bandwidth to which the host or the site limits those NICs. NCCL
            does not know it, so it changes the times but not the choice of algorithm.
        nic_slowdown: The lower of these two bandwidths divided by the achieved one.
        extra_latency: Latency of an inter-node step beyond what NCCL assumes.
        rccl_architecture: AMD GPU architecture; None for NVIDIA GPUs.
        plugin_latency: Latency that the network plugin reports; 0 without one.
        large_message_latency: Measured latency of an inter-node step; 0 if unknown.
        latency_factor: Actual latency relative to NCCL's estimate.
        fabric_slowdown: The site's factor on the time per byte of a group within one node.
        rated_bandwidth: `network_bandwidth` by the data sheet, if the plan states another rate.
    """

    generation: Generation
    num_ranks: Count
    num_nodes: Count
    fabric_bandwidth: BytesPerSecond
    network_bandwidth: BytesPerSecond
    num_nics: Count
    host_bandwidth: BytesPerSecond = INFINITY
    nic_slowdown: Ratio = 1.0
    extra_latency: Seconds = 0.0
    has_nvlink: bool = True
    has_gpu_direct: bool = True
    has_amd_cpu: bool = False
    rccl_architecture: Architecture | None = None
    has_nvls: bool = True
    plugin_latency: Seconds = 0.0
    large_message_latency: Seconds = 0.0
    has_ordered_delivery: bool = True
    latency_factor: Ratio = DEFAULT_LATENCY_FACTOR
    fabric_slowdown: Ratio = 1.0
    has_xgmi: bool = False
    rated_bandwidth: BytesPerSecond = INFINITY


# Reports print the formula and the source of this docstring.
def corrected_tuner_time(estimate: TunerEstimate, size: Bytes, topology: NcclTopology) -> Seconds:
    """Return a collective's time on uncalibrated links by correcting NCCL's estimate.

    T = 1.4 λ + S / (f B) · nominal / achieved NIC bandwidth + plug-in overhead

    λ and f B are the latency and bandwidth that NCCL's tuner expects, and S is `size`. Slow NICs
    lengthen only a part of the time that f adds to a tree.

    Source: an 8 B ring collective on 2 x 8 A100 takes 93 us, where NCCL's tuner
        expects 68 us (NVIDIA/nccl, issue 812).
    """
    if estimate.algorithm == "pat":  # its estimate counts the rank's own shard, which is not sent
        size *= 1 - 1 / topology.num_ranks
    slowdown = topology.nic_slowdown if topology.num_nodes > 1 else topology.fabric_slowdown
    transfer_time = estimate.transfer_time(size) * slowdown
    if estimate.correction_factors and topology.num_nodes > 1:
        steady_time = size / estimate.bandwidth * slowdown
        transfer_time = steady_time + _tree_fill_time(estimate, size, topology)
    extra_latency = estimate.inter_node_steps * topology.extra_latency
    if topology.large_message_latency and estimate.protocol != "ll":  # LL messages are small
        measured_latency = estimate.inter_node_steps * topology.large_message_latency
        extra_latency = max(extra_latency, measured_latency)
    if topology.plugin_latency and estimate.protocol == "simple":
        extra_latency = max(extra_latency, estimate.plugin_latency)
    latency = topology.latency_factor * (estimate.latency - estimate.plugin_latency) + extra_latency
    return max(latency, 0) + transfer_time if estimate.is_enabled else INFINITY


def _tree_fill_time(estimate: TunerEstimate, size: Bytes, topology: NcclTopology) -> Seconds:
    """Return the time that NCCL's correction factor adds to a tree over several nodes.

    Assumes: the factor stands for filling the tree's pipeline, in equal parts for each hop. Hops
        within a node take no longer if the NICs are slow.
    """
    unlimited = build_communicator(topology._replace(network_bandwidth=INFINITY))
    node_bound = _estimate_all_reduces(unlimited)[estimate.algorithm, estimate.protocol]
    nic_time = (estimate.transfer_time(size) - size / estimate.bandwidth) * topology.nic_slowdown
    node_time = minimum(node_bound.transfer_time(size) - size / node_bound.bandwidth, nic_time)
    nic_hops = unlimited.tree_depth
    node_hops = unlimited.ranks_per_node - 1
    return (nic_hops * nic_time + node_hops * node_time) / (nic_hops + node_hops)


@lru_cache(maxsize=256)
def _estimate_all_reduces(communicator: Communicator) -> dict[tuple[str, str], TunerEstimate]:
    """Return the tuner's estimates of a large all-reduce, by algorithm and protocol."""
    estimates = iter_tuner_estimates("all-reduce", INFINITY, communicator)
    return {(estimate.algorithm, estimate.protocol): estimate for estimate in estimates}


def build_communicator(topology: NcclTopology) -> Communicator:
    """Model a process group's NCCL communicator, with its ring, tree and NVLS channels."""
    nvlink_domain = NVLINK_DOMAINS[topology.generation]
    ranks_per_node = topology.num_ranks / topology.num_nodes
    is_multi_node = topology.num_nodes > 1
    fabric_bw = FABRIC_EFFICIENCY * topology.fabric_bandwidth
    network_bw = NETWORK_EFFICIENCY * topology.network_bandwidth
    # On boards with NVLS, each GPU has a NIC on its own PCIe switch. A ring leaves a node through
    # another GPU than it entered, one hop before it would close.
    pass_through_bw = fabric_bw * ranks_per_node / max(ranks_per_node - 1, 1)
    is_network_bound = is_multi_node and network_bw < pass_through_bw
    num_nics = max(1, floor(topology.num_nics))
    num_channels = num_nics if is_network_bound else nvlink_domain.num_channels
    total_bw = min(pass_through_bw, network_bw)
    if is_multi_node and topology.rccl_architecture:  # its tuner has no limits per channel
        num_channels = _MAX_CHANNELS
    elif is_multi_node and _splits_channels(topology.generation, num_nics, total_bw):
        num_channels = max(num_channels, 2 * num_nics)
    inter_node_bw = total_bw / num_channels
    ring_bw = inter_node_bw if is_multi_node else fabric_bw / num_channels
    # A tree's intra-node chains carry both the reduce and the broadcast.
    max_tree_bw = max(fabric_bw / num_channels, inter_node_bw)
    if not (topology.has_nvlink or topology.has_xgmi):
        max_tree_bw = _PCIE_TREE_EFFICIENCY * topology.fabric_bandwidth / num_channels
    tree_bw = min(2 * inter_node_bw, max_tree_bw) if is_multi_node else ring_bw
    # NCCL expects less of a tree in which one GPU serves all edges of its node. On two nodes there
    # is one edge, and GH200 reach the whole rate (calibration/published/nccl-tests-clouds.csv).
    # With NVLS the lower estimate stays, because it makes NCCL choose the NVLS tree.
    has_tree_penalty = nvlink_domain.num_nvls_channels > 0 and (
        topology.num_nodes > 2 or topology.has_nvls
    )
    return Communicator(
        generation=topology.generation,
        num_ranks=topology.num_ranks,
        num_nodes=topology.num_nodes,
        has_nvlink=topology.has_nvlink,
        has_gpu_direct=topology.has_gpu_direct and topology.has_ordered_delivery,
        has_nic_per_gpu=has_tree_penalty and topology.num_nics >= ranks_per_node,
        has_amd_cpu=topology.has_amd_cpu,
        ring=NcclChannels(num_channels, ring_bw, ring_bw),
        tree=NcclChannels(num_channels, tree_bw, min(tree_bw, ring_bw)),
        nvls=_nvls_channels(topology, network_bw) if topology.has_nvlink else None,
        num_active_channels=min(2 * num_channels, _MAX_CHANNELS),
        plugin_latency=topology.plugin_latency,
    )


def _splits_channels(generation: Generation, num_channels: Count, total_bw: BytesPerSecond) -> bool:
    """Return whether NCCL splits each channel in two, as `ncclTopoDupChannels` does.

    One thread block cannot fill a fast NIC, so the tuner's limits per channel depend on this.
    """
    has_faster_blocks = generation in {"hopper", "blackwell"} and num_channels > 4
    min_bandwidth = 2 * _MIN_SPLIT_BANDWIDTH if has_faster_blocks else _MIN_SPLIT_BANDWIDTH
    return total_bw / num_channels >= min_bandwidth


def _nvls_channels(topology: NcclTopology, network_bw: BytesPerSecond) -> NcclChannels | None:
    """Return the NVLS channels, or None if the switches cannot reduce."""
    board_domain = NVLINK_DOMAINS[topology.generation]
    if not board_domain.num_nvls_channels:
        return None
    is_rack = topology.num_ranks / topology.num_nodes > MAX_GPUS_PER_BOARD
    domain = NVL72_DOMAIN if is_rack else board_domain
    num_channels = domain.num_nvls_channels
    inter_node_bw = domain.nvls_inter_bw
    intra_node_bw = domain.nvls_intra_bw
    if topology.num_nodes > 1:
        inter_node_bw = min(inter_node_bw, network_bw / num_channels)
        # All channels share a GPU's NVLink port, which may be slower than its generation's.
        fabric_bw = FABRIC_EFFICIENCY * topology.fabric_bandwidth
        intra_node_bw = min(intra_node_bw, fabric_bw / num_channels)
    return NcclChannels(num_channels, min(intra_node_bw, inter_node_bw), inter_node_bw)
