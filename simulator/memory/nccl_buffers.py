"""The larger NCCL buffers that RDMA needs on a long link, and the GPU memory that they take.

`NCCL_BUFFSIZE` applies to every channel of every communicator, also within a node. The profile's
`device_overhead` covers the default size, so only the growth is counted here.

Limits: each channel counts one ring. A tree on more than two nodes connects up to three peers. The
buffers of pipeline sends within a node are not counted.

Source: NVIDIA/nccl v2.30.7, src/transport/net.cc and p2p.cc. An NVSwitch node has 24 channels in
public `NCCL_DEBUG=INFO` logs ("24 coll channels").
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from math import ceil, inf, log2

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.network.nccl_channels import (
    CHANNELS_PER_NIC,
    count_channels,
    count_group_gpus,
    count_group_nics,
)
from rehearsal.simulator.planning.network.unseen_links import find_route_latency
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.short_keys import WINDOW_KEY
from rehearsal.simulator.primitives.mesh import GroupLayout, ParallelDims
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.simulator.timing.connection_and_host_limits import (
    NCCL_DEFAULT_WINDOW,
    NCCL_SEND_SHARE,
    NCCL_SLOTS,
    count_send_channels,
)
from rehearsal.simulator.timing.nccl.topology import nccl_generation
from rehearsal.topologies.hardware import RDMA_KINDS
from rehearsal.units import Bytes, Count, format_memory, parse_quantity

NCCL_BUFFER_VARIABLE = "NCCL_BUFFSIZE"
MAX_HOST_WINDOW = parse_quantity("256 MiB", "B")
"""The largest buffer without GPUDirect RDMA, where other data follows it at a 29-bit offset."""

_MAX_INT_BYTES = parse_quantity("1 GiB", "B")  # NCCL stores sizes in signed 32-bit integers
_SEND_POOL_SLOTS = 16  # per channel
_NVLINK_CHANNELS = 24
_COLLECTIVE_AXES: tuple[Axis, ...] = ("tensor", "context", "expert", "shard", "replicate")

# Every candidate of a search asks for its peak, and routing a graph would dominate that.
_find_route_latency = lru_cache(maxsize=16)(find_route_latency)


def find_nccl_window(plan: ResolvedPlan) -> Bytes:
    """Return the `NCCL_BUFFSIZE` that a plan states or its links need; 0 to keep the default."""
    cluster = plan.built_cluster
    link = cluster.network
    if cluster.num_nodes == 1 or link.kind not in RDMA_KINDS or nccl_generation(cluster) is None:
        return 0.0
    if link.has_stated_window:
        return _round_up(link.send_buffer)
    if plan.synchronization.has_central_servers:  # whose traffic is not NCCL's
        return 0.0
    needed = _compute_filling_window(plan)
    if needed <= NCCL_DEFAULT_WINDOW:
        return 0.0
    return min(_round_up(needed), MAX_HOST_WINDOW, _find_max_window(plan))


def _round_up(value: float) -> float:
    """Return the next power of two, as NCCL's buffers and the channels of its sends need."""
    return float(2 ** ceil(log2(value)))


def _find_max_window(plan: ResolvedPlan) -> Bytes:
    """Return the largest buffer that NCCL can allocate, with a share of it for the plan's sends."""
    if not _has_sends(plan):
        return _MAX_INT_BYTES
    return min(_find_max_chunk(plan) * NCCL_SLOTS / NCCL_SEND_SHARE, _MAX_INT_BYTES)


def check_window(plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield an issue if NCCL cannot have the window that a plan states."""
    if (window := find_nccl_window(plan)) and window > (limit := _find_max_window(plan)):
        hint = f"use at most {format_memory(limit)}"
        yield PlanIssue(WINDOW_KEY, "NCCL's buffers cannot be that large", hint)


def build_buffer_variables(plan: ResolvedPlan, window: Bytes) -> dict[str, str]:
    """Return the variables that give collectives a window, and sends their usual share of it.

    LL128 keeps its default, as NVIDIA advises (NVIDIA/nccl#1739). Its buffer precedes the other
    one, whose offset would overflow. A window of 0 keeps all defaults.
    """
    if not window:
        return {}
    return {
        NCCL_BUFFER_VARIABLE: f"{window:.0f}",
        "NCCL_P2P_NET_CHUNKSIZE": f"{_size_chunk(plan, window):.0f}",
    }


def estimate_buffer_growth(plan: ResolvedPlan, window: Bytes | None = None) -> Bytes:
    """Return the memory per GPU that a plan's buffers take beyond NCCL's default ones.

    Args:
        window: Their size, in place of the plan's own.
    """
    if window is None:
        window = find_nccl_window(plan)
    if window <= NCCL_DEFAULT_WINDOW:
        return 0.0
    growth = (window - NCCL_DEFAULT_WINDOW) * sum(_iter_buffer_counts(plan))
    if _has_sends(plan):
        chunk_growth = _size_chunk(plan, window) - _size_chunk(plan, NCCL_DEFAULT_WINDOW)
        num_channels = _count_group_channels(plan, _count_sending_gpus(plan))
        growth += 2 * num_channels * _SEND_POOL_SLOTS * chunk_growth  # to send and to receive
    return growth


def _compute_filling_window(plan: ResolvedPlan) -> Bytes:
    """Return the buffer with which one round trip of the longest link is in flight."""
    cluster = plan.built_cluster
    link = cluster.network
    sync = plan.synchronization
    route_latency = max(_find_route_latency(plan.cluster), sync.latency or 0.0)
    if not route_latency and link.latency_offset <= 0:  # the link's measured rates include it
        return 0.0
    sites = plan.cluster.sites
    site_rate = sites.bandwidth if sites and sites.count > 1 else inf
    shared_rate = min(site_rate, sync.bandwidth or inf)
    rate = min(link.bandwidth, shared_rate / cluster.nics_per_node) / CHANNELS_PER_NIC
    if _has_sends(plan):
        send_rate = min(link.bandwidth, shared_rate / _count_sending_gpus(plan))
        rate = max(rate, send_rate / (count_send_channels(link) * NCCL_SEND_SHARE))
    return 2 * (link.latency + route_latency) * rate


def _has_sends(plan: ResolvedPlan) -> bool:
    """Return whether NCCL's send and receive calls may cross nodes."""
    sync = plan.synchronization
    has_neighbors = sync.scheme == "gossip" or sync.is_function
    return has_neighbors or plan.parallelism.pipeline > 1 or _count_sending_gpus(plan) > 1


def _count_sending_gpus(plan: ResolvedPlan) -> int:
    """Return the GPUs per node of a communicator that sends: an all-to-all's, or else one."""
    parallelism = plan.parallelism
    node_size = plan.built_cluster.gpus_per_node
    group_size = parallelism.tensor * max(parallelism.context, parallelism.expert)
    if group_size == parallelism.tensor or group_size <= node_size:
        return 1
    return max(node_size // parallelism.tensor, 2)


def _size_chunk(plan: ResolvedPlan, window: Bytes) -> Bytes:
    return min(window * NCCL_SEND_SHARE / NCCL_SLOTS, _find_max_chunk(plan))


def _find_max_chunk(plan: ResolvedPlan) -> Bytes:
    """Return the largest chunk of a send with which no communicator's pool overflows."""
    num_channels = _count_group_channels(plan, plan.built_cluster.gpus_per_node)
    return _MAX_INT_BYTES / (_SEND_POOL_SLOTS * _round_up(num_channels))


def _count_group_channels(plan: ResolvedPlan, gpus_per_node: Count) -> Count:
    """Return the channels of a communicator between nodes, with that many GPUs on each."""
    cluster = plan.built_cluster
    return count_channels(cluster.network, count_group_nics(cluster, gpus_per_node))


def _find_dims(plan: ResolvedPlan) -> ParallelDims:
    """Return the sizes of a plan's process groups. A shard group stays within its worker."""
    parallelism = plan.parallelism
    sync = plan.synchronization
    if not sync.spec.has_independent_workers:
        return parallelism.parallel_dims
    worker_replicas = parallelism.num_replicas // (sync.workers or parallelism.data)
    return parallelism.with_derived(shard=min(parallelism.shard, worker_replicas)).parallel_dims


def _iter_buffer_counts(plan: ResolvedPlan) -> Iterator[Count]:
    """Yield the buffers on one GPU for each communicator, of which the first has all ranks."""
    cluster = plan.built_cluster
    layouts = [GroupLayout(plan.world_size, 1)]
    layouts += map(_find_dims(plan).device_layout, _COLLECTIVE_AXES)
    for layout in layouts:
        if layout.ranks == 1:
            continue
        gpus_per_node = count_group_gpus(cluster, layout)
        # A GPU has one buffer per channel to receive. Over PCIe, they are in host memory.
        if gpus_per_node == layout.ranks:
            yield _NVLINK_CHANNELS if cluster.fabric.kind == "nvlink" else 0
        else:
            # Each channel has another buffer on the GPU that sends to the next node.
            yield _count_group_channels(plan, gpus_per_node) * (1 + 1 / gpus_per_node)
