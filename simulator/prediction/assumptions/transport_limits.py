"""The assumed limits of a transport: windows and buckets on a long link, TCP on a fast one."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf

from rehearsal.simulator.memory.nccl_buffers import estimate_buffer_growth
from rehearsal.simulator.planning.network.unseen_links import find_route_latency, has_long_links
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY, WINDOW_KEY
from rehearsal.simulator.prediction.assumptions.record import Assumption, Origin
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.facts import has_open_tcp_host
from rehearsal.simulator.timing.assumed_rates import get_nccl_rate
from rehearsal.simulator.timing.connection_and_host_limits import (
    NCCL_DEFAULT_WINDOW,
    connection_bandwidth,
    host_limit,
)
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.simulator.timing.measured_network_rates import (
    crosses_assumed_rate,
    load_cluster_profile,
)
from rehearsal.topologies.hardware import RDMA_KINDS
from rehearsal.units import (
    BytesPerSecond,
    Ratio,
    Seconds,
    format_memory,
    format_quantity,
    parse_quantity,
)

BUCKET_KEY = "synchronization.bucket"
LARGE_BUCKET = "1 GB"
TCP_WINDOW_KEY = "cluster.network.sockets"
TCP_LIMIT_KEY = BUS_BANDWIDTH_KEY
"""A measured bus bandwidth replaces the assumed limit of the host."""


def assumes_wide_window(plan: Plan | CollectivePlan) -> bool:
    """Return whether a plan's RDMA links are so long that NCCL's default buffers may limit them."""
    network = plan.cluster.network
    link = plan.build_cluster().network
    if network is None or network.window or plan.cluster.nodes == 1 or link.kind not in RDMA_KINDS:
        return False
    route_latency = _find_longest_latency(plan)
    if not route_latency and link.latency_offset <= 0:  # the link's measured rates include them
        return False
    link = replace(link, send_buffer=NCCL_DEFAULT_WINDOW, has_stated_window=True)
    return connection_bandwidth(link, load_cluster_profile(plan.cluster), route_latency) < inf


def iter_rdma_window(plan: Plan | CollectivePlan) -> Iterator[Assumption]:
    """Yield the assumption that NCCL's buffers were enlarged, if it can matter."""
    if assumes_wide_window(plan):
        description = "NCCL_BUFFSIZE raised from its default to fill the long links"
        if isinstance(plan, Plan) and (growth := estimate_buffer_growth(freeze_plan(plan))):
            description += f", which takes {format_memory(growth)} per GPU"
        yield Assumption(WINDOW_KEY, None, "hardware", description)


def iter_bucket_size(plan: Plan | CollectivePlan) -> Iterator[Assumption]:
    """Yield the default size of gradient buckets, if each of them may wait for a long link."""
    if not isinstance(plan, Plan) or plan.is_written(BUCKET_KEY):
        return
    sync = plan.synchronization
    is_reduced = sync.spec.reduces_in_step and plan.parallelism.zero < 3  # ZeRO-3 goes by layer
    has_buckets = is_reduced or sync.spec.pushes_in_step or sync.spec.pushes_buckets
    if not (has_buckets and sync.overlap) or plan.parallelism.num_replicas == 1:
        return
    if sync.bucket < parse_quantity(LARGE_BUCKET, "B") and has_long_links(plan.cluster):
        description = f"gradient buckets of {format_quantity(sync.bucket, 'B')} on a long link"
        origin: Origin = "library" if plan.training.library else "default"
        yield Assumption(BUCKET_KEY, sync.bucket, origin, description)


def iter_tcp_limits(plan: Plan | CollectivePlan) -> Iterator[Assumption]:
    """Yield the limit that keeps a plan's TCP traffic below the rate of its NICs, if any."""
    network = plan.cluster.network
    link = plan.build_cluster().network
    if network is None or plan.cluster.nodes == 1 or not link.uses_sockets:
        return
    profile = load_cluster_profile(plan.cluster)
    window_rate = connection_bandwidth(link, profile, _find_longest_latency(plan))
    if window_rate < link.socket_rate and not (network.sockets or network.window):
        window = f"a TCP window of {format_memory(link.send_buffer, 1)} per round trip"
        yield Assumption(TCP_WINDOW_KEY, 1, "hardware", f"one socket per connection: {window}")
    elif find_tcp_loss(plan):
        limit = format_quantity(_find_node_rates(plan)[0], "B/s")
        yield Assumption(TCP_LIMIT_KEY, None, "default", f"a TCP limit of {limit} per node")


def iter_nccl_rate(plan: Plan | CollectivePlan) -> Iterator[Assumption]:
    """Yield the rate that NCCL is assumed to reach on a link that it uses badly."""
    if not crosses_assumed_rate(plan.cluster):
        return
    if isinstance(plan, CollectivePlan) or freeze_plan(plan).profile.assumed_rates:
        rate = get_nccl_rate(plan.cluster)
        link = plan.build_cluster().network.name
        description = f"NCCL's known rate on {link}, {format_quantity(rate, 'B/s')} per node"
        yield Assumption(BUS_BANDWIDTH_KEY, rate, "hardware", description)


def find_tcp_loss(plan: Plan | CollectivePlan) -> Ratio:
    """Return the share of its cables' rate that a node loses to the assumed limit of its host."""
    if not has_open_tcp_host(plan.build_cluster(), load_cluster_profile(plan.cluster)):
        return 0.0  # the rate was measured or stated
    limit, cable_rate = _find_node_rates(plan)
    return max(1 - limit / cable_rate, 0.0)


def _find_node_rates(plan: Plan | CollectivePlan) -> tuple[BytesPerSecond, BytesPerSecond]:
    """Return the limit of the host with the most cables, and the rate of those cables."""
    cluster = plan.build_cluster()
    profile = load_cluster_profile(plan.cluster)
    num_cables = 1
    if plan.cluster.network and plan.cluster.network.topology not in {"switch", "rail-optimized"}:
        from rehearsal.simulator.planning.network.inter_node_graph import count_most_ports  # noqa: PLC0415 - NumPy
        from rehearsal.simulator.planning.network.routed_graph import build_routed_network  # noqa: PLC0415 - NumPy

        network = build_routed_network(plan.cluster).network
        num_cables = count_most_ports(network)
    cable_rate = cluster.nics_per_node * nic_bandwidth(cluster.network, profile)
    return host_limit(cluster, profile, num_cables=num_cables), num_cables * cable_rate


def _find_longest_latency(plan: Plan | CollectivePlan) -> Seconds:
    """Return the longest latency of a route or between workers."""
    between_workers = plan.synchronization.latency if isinstance(plan, Plan) else None
    return max(find_route_latency(plan.cluster), between_workers or 0.0)
