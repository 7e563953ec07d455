"""The extra step time when concurrent messages share a node's NICs.

On a non-blocking network, each message is timed as if it had the NICs to itself. But messages on
different streams overlap, such as HSDP's reduce-scatter and all-reduce, or a stage's sends in both
directions. A step therefore takes at least as long as the busiest node needs to transfer all its
bytes. On a routed network, the event engine models this. The same bound holds for the links between
sites and for the limits of hosts, so that the analytical engine respects them too.

Limits: this bounds the whole step, so it misses contention within a part of the step.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

from rehearsal.simulator.lowering.cache import get_workload
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.pricing.link_calibration import get_protocol_fits, large_message_bandwidth
from rehearsal.simulator.pricing.scheduled_plan import ScheduledPlan
from rehearsal.simulator.pricing.site_links import busiest_link_time
from rehearsal.simulator.pricing.transport import host_limit
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    Axis,
    Message,
    OverlappedMessage,
    Pattern,
    iter_leaf_items,
)
from rehearsal.topologies.units import Bytes, Ratio, Seconds

_MAX_NODES_PER_STAGE = 4  # enough, because the placement of groups repeats

_MessageKind = tuple[Pattern, Axis, tuple[int, int]]
_Port = tuple[int, str]  # a node, and "in" or "out"


def nic_wait_time(
    job: Job, step_time: Seconds, shorter: ScheduledPlan | None = None, extra_rounds: int = 0
) -> Seconds:
    """Return the time by which the busiest node's NIC traffic outlasts the step.

    Args:
        job: The full step, or one with fewer micro-batches from which it is extrapolated.
        step_time: The full step's time without NIC contention [s].
        shorter: `job` with one round (one period of the schedule) less.
        extra_rounds: How many more rounds the full step has than `job`.
    """
    cluster = job.cluster
    if job.routed is not None:
        return max(_site_link_time(job), _host_time(job), step_time) - step_time
    if cluster.num_nodes == 1:
        return 0.0
    growth_per_round = 1 - len(shorter.schedule[0]) / len(job.schedule[0]) if shorter else 0.0
    # A cheap upper bound usually makes counting the bytes unnecessary.
    if _max_serial_message_time(job) * (1 + extra_rounds * growth_per_round) <= step_time:
        return 0.0
    bytes_by_port = _port_bytes(job)
    shorter_bytes_by_port = _port_bytes(shorter) if shorter and extra_rounds else bytes_by_port
    full_step_bytes = (
        size + extra_rounds * (size - shorter_bytes_by_port[port])
        for port, size in bytes_by_port.items()
    )
    max_port_bytes = max(full_step_bytes, default=0)
    link = cluster.network
    bandwidth = max(
        large_message_bandwidth(fit, link) for fit in get_protocol_fits(link, job.profile)
    )
    one_process = job.cost_model.servers is not None
    limit = host_limit(cluster, job.profile, one_process=one_process)
    return max(max_port_bytes / min(cluster.adapters_per_node * bandwidth, limit) - step_time, 0.0)


def _site_link_time(job: Job) -> Seconds:
    """Return the time that the busiest link between sites needs for a routed job's bytes."""
    if job.cost_model.sites is None:
        return 0.0
    from rehearsal.simulator.prediction.step.site_bytes import count_job_site_bytes  # noqa: PLC0415 - NumPy

    return busiest_link_time(count_job_site_bytes(job), job.cost_model.sites)


def _host_time(job: Job) -> Seconds:
    """Return the time that the busiest host needs for a routed job's bytes, at its limits."""
    from rehearsal.simulator.engines.network.traffic import busiest_host_time  # noqa: PLC0415 - NumPy

    assert job.routed is not None
    sequences, traffic = job.workload.sequences, job.routed.traffic
    counts = Counter(job.workload.op_table.sequence_indices).items()
    calls = [(traffic[sequences[i]], count) for i, count in counts if sequences[i] in traffic]
    return busiest_host_time(calls) if calls else 0.0


def _max_serial_message_time(job: Job) -> Seconds:
    """Return an upper bound on the time to send all of a node's messages one by one [s]."""
    slowdown = 1 + job.profile.overlap_slowdown
    time_by_rank = [0.0] * len(job.workload.sim_ranks)
    for sequence, ranks, count in job.workload.iter_calls():
        timing = job.timings[sequence]
        for rank in ranks:
            time_by_rank[rank] += count * (timing.comm_time + slowdown * timing.overlapped_time)
    dims, devices_per_node = job.cost_model.dims, job.cluster.devices_per_node
    shares_nodes = dims.is_pp_before_dp or dims.ranks_per_stage % devices_per_node
    return max(time_by_rank) * (min(dims.pipeline, devices_per_node) if shares_nodes else 1)


def _port_bytes(scheduled_plan: ScheduledPlan) -> dict[_Port, Bytes]:
    """Return the NIC bytes per step by `(node, direction)`, for each stage's first nodes."""
    plan, schedule = scheduled_plan.resolved, scheduled_plan.schedule
    workload = scheduled_plan.workload if isinstance(scheduled_plan, Job) else None
    if workload is None or len(workload.sim_ranks) > len(schedule):  # needs one rank per stage
        workload = get_workload(plan, scheduled_plan.stages, schedule)
    bytes_by_kind: dict[tuple[int, _MessageKind], Bytes] = defaultdict(float)
    for sequence, (stage, *_), num_ops in workload.iter_calls():
        for item, _, count in iter_leaf_items(sequence.items, sequence.phase):
            message = item.message if isinstance(item, OverlappedMessage) else item
            if isinstance(message, Message) and message.time is None and not message.sends:
                message_kind = message.pattern, message.axis, message.pair
                bytes_by_kind[stage, message_kind] += num_ops * count * message.num_bytes
    dims, devices_per_node = scheduled_plan.cost_model.dims, scheduled_plan.cluster.devices_per_node
    bytes_by_port: dict[_Port, Bytes] = defaultdict(float)
    num_ranks = min(int(dims.ranks_per_stage), _MAX_NODES_PER_STAGE * devices_per_node)
    for (stage, message_kind), size in bytes_by_kind.items():
        for local_rank in range(num_ranks):
            for port, traffic_fraction in _iter_port_fractions(
                scheduled_plan, message_kind, stage, local_rank
            ):
                bytes_by_port[port] += traffic_fraction * size
    return bytes_by_port


def _iter_port_fractions(
    scheduled_plan: ScheduledPlan, kind: _MessageKind, stage: int, local_rank: int
) -> Iterator[tuple[_Port, Ratio]]:
    """Yield `((node, direction), fraction)`: how much of a rank's message crosses the NICs."""
    pattern, axis, pair = kind
    dims, devices_per_node = scheduled_plan.cost_model.dims, scheduled_plan.cluster.devices_per_node
    if pattern == "send":
        sender, receiver = (dims.device_index(end, local_rank) // devices_per_node for end in pair)
        if sender != receiver:
            yield from (((sender, "out"), 1.0), ((receiver, "in"), 1.0))
        return
    device = dims.device_index(stage, local_rank)
    node, group = device // devices_per_node, _group_devices(dims, axis, device, local_rank)
    node_devices = range(node * devices_per_node, (node + 1) * devices_per_node)
    num_local = sum(peer in group for peer in node_devices)
    num_nodes = min(len(group), group[-1] // devices_per_node - group[0] // devices_per_node + 1)
    remote_fraction = 1 - num_local / len(group)
    match pattern:
        case "push" | "pull" if scheduled_plan.resolved.synchronization.dedicated_servers:
            yield (node, "out" if pattern == "push" else "in"), 1 / num_local
            return
        case "push" | "pull":
            traffic_fraction = (1 - 1 / scheduled_plan.cluster.num_nodes) / num_local
        case "all-reduce" if scheduled_plan.cost_model.dp_algorithm == "in-network":
            traffic_fraction = (num_nodes > 1) / num_local
        case "all-reduce":
            traffic_fraction = 2 * (1 - 1 / num_nodes) / num_local
        case "all-gather" | "reduce-scatter":
            traffic_fraction = remote_fraction / num_local
        case "all-to-all":
            traffic_fraction = remote_fraction
        case "neighbour-exchange":
            traffic_fraction = (num_nodes > 1) / num_local
        case _:
            return
    yield from (((node, "out"), traffic_fraction), ((node, "in"), traffic_fraction))


def _group_devices(dims: ParallelDims, axis: Axis, device: int, local_rank: int) -> range:
    """Return the devices of a rank's process group within its stage."""
    group_size, stride = map(int, dims.group_layout(axis))
    device_stride = stride if axis == "model" else int(dims.device_layout(axis).stride)
    first_device = device - local_rank // stride % group_size * device_stride
    return range(first_device, first_device + group_size * device_stride, device_stride)
