"""NCCL's tuning model, which estimates each algorithm and protocol to pick the fastest.

    time = latency + size / bandwidth

The size is that of the unsharded buffer. A node is an NVLink domain, so a GB200 NVL72 rack is one
node.

Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/tuning.cc.

Limits: collectives run alone, without environment variables or a tuner plugin.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import floor, log2
from typing import NamedTuple

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.timing.nccl import tuning_constants
from rehearsal.simulator.timing.nccl.tuning_constants import (
    MAX_BANDWIDTHS,
    PROTOCOLS,
    RING_LATENCIES,
    TREE_CORRECTION_FACTORS,
    TREE_LATENCIES,
    Generation,
    Protocol,
    TunerLatencies,
)
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

NUM_PASSES: dict[CollectivePattern, Count] = {"all-reduce": 2, "all-gather": 1, "reduce-scatter": 1}
_PLATEAU_MIN_BYTES: Bytes = 64.0  # per rank and channel; the ring plateau starts here
_CORRECTION_BASE_BYTES: Bytes = 64.0
_NIC_PER_GPU_TREE_FACTOR: Ratio = 0.85  # scales a tree's bandwidth if each GPU has a NIC


class NcclChannels(NamedTuple):
    """The number of channels that NCCL's topology search found, and the bandwidth of each."""

    num_channels: Count
    intra_node_bw: BytesPerSecond
    inter_node_bw: BytesPerSecond


class Communicator(NamedTuple):
    """An NCCL communicator as the tuning model sees it.

    Fields:
        has_gpu_direct: Whether NICs access GPU memory directly.
        has_nic_per_gpu: Whether a tree's bandwidth is reduced because each GPU has its own NIC.
        nvls: Channels for NVLink SHARP; None if the switches cannot reduce.
        num_active_channels: Channels that large messages use.
        plugin_latency: Latency that the network plugin reports; 0 without one.
    """

    generation: Generation
    num_ranks: Count
    num_nodes: Count
    has_nvlink: bool
    has_gpu_direct: bool
    has_nic_per_gpu: bool
    has_amd_cpu: bool
    ring: NcclChannels
    tree: NcclChannels
    nvls: NcclChannels | None
    num_active_channels: Count
    plugin_latency: Seconds = 0.0

    @property
    def ranks_per_node(self) -> Count:
        """The number of ranks per node."""
        return self.num_ranks / self.num_nodes

    @property
    def tree_depth(self) -> Count:
        """The depth of a binary tree over the nodes."""
        return floor(log2(self.num_nodes))

    @property
    def plateau_bytes(self) -> Bytes:
        """The size from which a multi-node ring has NCCL's higher latency."""
        return _PLATEAU_MIN_BYTES * self.num_active_channels * self.num_ranks

    @property
    def node_count_index(self) -> int:
        """The index into NCCL's limits by node count: 0 for one node, 1 for two, 2 for more."""
        return min(int(self.num_nodes), 3) - 1


class TunerEstimate(NamedTuple):
    """The latency and bandwidth that NCCL's tuner predicts for an algorithm and protocol.

    Fields:
        correction_factors: Fraction of `bandwidth` that messages of 64 B, 128 B and so on achieve;
            1 for larger ones.
        is_enabled: Whether NCCL may select this combination.
        plugin_latency: The network plugin's part of `latency`.
    """

    algorithm: str
    protocol: Protocol
    latency: Seconds
    bandwidth: BytesPerSecond
    inter_node_steps: Count = 0
    correction_factors: tuple[Ratio, ...] = ()
    uses_correction: bool = True
    is_enabled: bool = True
    plugin_latency: Seconds = 0.0

    def time(self, size: Bytes) -> Seconds:
        """Return NCCL's predicted time for `size` bytes; infinite if disabled."""
        transfer_time = size / (self.bandwidth * self._correction_factor(size))
        return self.latency + transfer_time if self.is_enabled else tuning_constants.INFINITY

    def transfer_time(self, size: Bytes) -> Seconds:
        """Return the time without latency, interpolating the correction factors by size."""
        if not self.correction_factors:
            return size / self.bandwidth
        log_size = log2(max(size, _CORRECTION_BASE_BYTES) / _CORRECTION_BASE_BYTES)
        lower_factor = self._correction_factor(size)
        upper_factor = self._correction_factor(2 * size)
        correction = lower_factor + (log_size - floor(log_size)) * (upper_factor - lower_factor)
        return size / (self.bandwidth * correction)

    def _correction_factor(self, size: Bytes) -> Ratio:
        if not self.correction_factors:
            return 1.0
        index = floor(log2(max(size, 1) / _CORRECTION_BASE_BYTES))
        is_listed = self.uses_correction and 0 <= index < len(self.correction_factors)
        return self.correction_factors[index] if is_listed else 1.0


def iter_tuner_estimates(
    pattern: CollectivePattern, size: Bytes, comm: Communicator
) -> Iterator[TunerEstimate]:
    """Yield NCCL's estimate for every algorithm and protocol that it compares.

    `pattern` is all-reduce, all-gather or reduce-scatter, on at least two ranks.
    """
    for protocol in PROTOCOLS:
        yield _estimate_ring(pattern, size, comm, protocol)
        if pattern == "all-reduce":
            yield _estimate_tree(comm, protocol)
    if comm.nvls:
        yield _estimate_nvls(pattern, comm, comm.nvls)
    if pattern != "all-reduce":
        yield _estimate_pat(comm)
    elif comm.nvls:
        yield _estimate_nvls_tree(comm, comm.nvls)


def size_cache_key(size: Bytes, comm: Communicator) -> Bytes:
    """Return 0 or infinity, whichever gives the same tuner estimates as `size`.

    The size only decides whether a ring gets NCCL's higher latency for large messages.
    """
    return tuning_constants.INFINITY if size >= comm.plateau_bytes else 0.0


def _estimate_ring(
    pattern: CollectivePattern, size: Bytes, comm: Communicator, protocol: Protocol
) -> TunerEstimate:
    """Return NCCL's latency and bandwidth for a ring collective with one protocol.

    latency = base + passes · [(ranks - nodes) · hop latency + (nodes - 1) · network latency]
    """
    num_passes = NUM_PASSES[pattern]
    num_ranks = comm.num_ranks
    num_nodes = comm.num_nodes
    latencies = RING_LATENCIES[protocol]
    is_multi_node = num_nodes > 1
    rate = total_bandwidth = _total_bandwidth(comm.ring, comm)
    if not is_multi_node:
        message_overhead = 0.0
    elif comm.has_amd_cpu:
        message_overhead = tuning_constants.AMD_NET_OVERHEAD
    else:
        message_overhead = tuning_constants.NET_OVERHEAD
    net_overhead = tuning_constants.NET_MESSAGES_PER_STEP[protocol] * message_overhead
    if protocol == "ll":
        rate = min(_max_ll_bandwidth(comm), total_bandwidth / 2)
    elif protocol == "ll128":
        max_rate = comm.ring.num_channels * MAX_BANDWIDTHS[comm.generation].ring_ll128
        rate = min(0.92 * total_bandwidth, max_rate)
    hop_latency = max(_intra_node_latency(latencies, comm), net_overhead)
    intra_node_latency = (num_ranks - num_nodes) * hop_latency
    # With one rank per node, nothing hides the network latency.
    network_latency = (TREE_LATENCIES[protocol] if comm.ranks_per_node == 1 else latencies).network
    inter_node_steps = num_passes * (num_nodes - 1)
    step_latency = num_passes * intra_node_latency + inter_node_steps * network_latency
    plugin_latency = _plugin_latency(inter_node_steps, protocol, comm)
    # This is the only use of `size`; `size_cache_key` relies on that.
    has_plateau = protocol == "simple" and pattern == "all-reduce" and is_multi_node
    if has_plateau and size >= comm.plateau_bytes:
        plateau_factor = tuning_constants.RING_PLATEAU_FACTORS[comm.generation]
        step_latency *= plateau_factor
        plugin_latency *= plateau_factor
    bandwidth = rate * num_ranks / (num_passes * (num_ranks - 1))
    return TunerEstimate(
        "ring",
        protocol,
        latencies.base + step_latency + plugin_latency,
        bandwidth,
        inter_node_steps,
        is_enabled=_supports_protocol(protocol, comm),
        plugin_latency=plugin_latency,
    )


def _estimate_tree(comm: Communicator, protocol: Protocol) -> TunerEstimate:
    """Return NCCL's latency and bandwidth for a tree all-reduce with a chain per node.

    latency = base + 2 · [(ranks per node - 1) · hop latency + tree depth · network latency]
    """
    latencies = TREE_LATENCIES[protocol]
    bandwidth_limits = MAX_BANDWIDTHS[comm.generation]
    num_channels = comm.tree.num_channels
    is_multi_node = comm.num_nodes > 1
    max_rate = num_channels * bandwidth_limits.tree[comm.node_count_index]
    rate = min(0.92 * _total_bandwidth(comm.tree, comm), max_rate)
    match protocol:
        case "ll":
            rate = min(rate / 3.8, _max_ll_bandwidth(comm))
        case "ll128":
            efficiency = 15 / 16 if is_multi_node else 7 / 9
            rate = min(
                efficiency * rate, num_channels * bandwidth_limits.tree_ll128[comm.node_count_index]
            )
    rate = rate * (_NIC_PER_GPU_TREE_FACTOR if is_multi_node and comm.has_nic_per_gpu else 1)
    intra_node_latency = (comm.ranks_per_node - 1) * _intra_node_latency(latencies, comm)
    step_latency = 2 * (intra_node_latency + comm.tree_depth * latencies.network)
    plugin_latency = _plugin_latency(2 * comm.tree_depth, protocol, comm)
    return TunerEstimate(
        "double-binary-tree",
        protocol,
        latencies.base + step_latency + plugin_latency,
        rate / 2,
        2 * comm.tree_depth,
        TREE_CORRECTION_FACTORS[protocol][:-1],
        is_enabled=_supports_protocol(protocol, comm),
        plugin_latency=plugin_latency,
    )


def _estimate_nvls(
    pattern: CollectivePattern, comm: Communicator, nvls: NcclChannels
) -> TunerEstimate:
    """Return NCCL's latency and bandwidth for NVLS, where a node's NVSwitches reduce."""
    num_channels = nvls.num_channels
    num_ranks = comm.num_ranks
    num_passes = NUM_PASSES[pattern]
    efficiency = MAX_BANDWIDTHS[comm.generation].nvls_efficiency
    rate = num_passes * efficiency * nvls.intra_node_bw * (num_channels - 1) / num_channels
    min_ranks = tuning_constants.NVLINK_DOMAINS[comm.generation].min_nvls_ranks
    is_enabled = comm.num_nodes == 1 and num_ranks >= min_ranks
    if pattern != "all-reduce":
        rate = rate * (comm.ranks_per_node - 1) / comm.ranks_per_node
        is_enabled = is_enabled and num_ranks <= tuning_constants.MAX_NVLS_GATHER_RANKS
    rate = min(rate, nvls.inter_node_bw)
    bandwidth = num_channels * rate * num_ranks / (num_passes * (num_ranks - 1))
    # The bandwidth is at least 1 B/s, because even a disabled estimate divides by it.
    return TunerEstimate(
        "in-network",
        "simple",
        tuning_constants.NVLS_LATENCY,
        max(bandwidth, 1),
        is_enabled=is_enabled,
    )


def _estimate_nvls_tree(comm: Communicator, nvls: NcclChannels) -> TunerEstimate:
    """Return NCCL's latency and bandwidth for NVLS within nodes and a tree across them."""
    bandwidth_limits = MAX_BANDWIDTHS[comm.generation]
    num_channels = nvls.num_channels
    num_ranks = comm.num_ranks
    efficiency = bandwidth_limits.nvls_efficiency
    intra_node_rate = 2 * efficiency * nvls.intra_node_bw * (num_channels - 1) / num_channels
    inter_node_rate = (2 if comm.num_nodes == 2 else 1) * nvls.inter_node_bw
    rate = min(intra_node_rate, inter_node_rate, bandwidth_limits.nvls_tree[comm.node_count_index])
    step_latency = 2 * comm.tree_depth * tuning_constants.NVLS_NETWORK_LATENCY
    plugin_latency = _plugin_latency(2 * comm.tree_depth, "simple", comm)
    bandwidth = num_channels * rate * num_ranks / (2 * (num_ranks - 1))
    is_blackwell = comm.generation == "blackwell"
    return TunerEstimate(
        "nvls-tree",
        "simple",
        tuning_constants.NVLS_LATENCY + step_latency + plugin_latency,
        max(bandwidth, 1),
        inter_node_steps=2 * comm.tree_depth,
        correction_factors=TREE_CORRECTION_FACTORS["simple"] if is_blackwell else (),
        uses_correction=num_channels <= tuning_constants.MAX_GPUS_PER_BOARD,
        is_enabled=comm.num_nodes > 1 and comm.ranks_per_node > 1,
        plugin_latency=plugin_latency,
    )


def _estimate_pat(comm: Communicator) -> TunerEstimate:
    """Return NCCL's estimate for PAT (parallel aggregated trees), with one GPU per node."""
    depth = comm.tree_depth
    step_latency = (
        tuning_constants.PAT_STEP_LATENCY * depth
        + tuning_constants.PAT_RANK_LATENCY * comm.num_ranks
    )
    plugin_latency = _plugin_latency(depth, "simple", comm) / tuning_constants.PAT_LATENCY_DIVISOR
    is_enabled = comm.num_nodes > 1 and comm.ranks_per_node == 1
    rate = 0.75 * _total_bandwidth(comm.ring, comm)
    return TunerEstimate(
        "pat",
        "simple",
        tuning_constants.PAT_BASE_LATENCY + step_latency + plugin_latency,
        rate,
        depth,
        is_enabled=is_enabled,
        plugin_latency=plugin_latency,
    )


def _plugin_latency(num_steps: Count, protocol: Protocol, comm: Communicator) -> Seconds:
    """Return the latency that a network plugin adds, which doubles under Simple."""
    return num_steps * comm.plugin_latency * (2 if protocol == "simple" else 1)


def _total_bandwidth(channels: NcclChannels, comm: Communicator) -> BytesPerSecond:
    """Return the bandwidth of all channels: intra-node up to two nodes, else inter-node."""
    rate = channels.intra_node_bw if comm.num_nodes <= 2 else channels.inter_node_bw
    return channels.num_channels * rate


def _intra_node_latency(latencies: TunerLatencies, comm: Communicator) -> Seconds:
    return latencies.nvlink if comm.has_nvlink else latencies.pcie


def _max_ll_bandwidth(comm: Communicator) -> BytesPerSecond:
    """Return the LL protocol's bandwidth limit: the GPUs' in a node, the hosts' beyond."""
    inter_node_limits = (
        tuning_constants.LL_INTER_NODE_MAX_BW_AMD
        if comm.has_amd_cpu
        else tuning_constants.LL_INTER_NODE_MAX_BW
    )
    return (MAX_BANDWIDTHS[comm.generation].ll, *inter_node_limits)[comm.node_count_index]


def _supports_protocol(protocol: Protocol, comm: Communicator) -> bool:
    """Return whether a protocol is available; LL128 needs NVLink and GPUDirect."""
    if protocol != "ll128":
        return True
    return comm.has_nvlink and (comm.num_nodes <= 1 or comm.has_gpu_direct)
