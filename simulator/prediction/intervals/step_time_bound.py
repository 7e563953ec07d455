"""The time that a step's bytes take at the line rates of its links, which no site can beat.

On a topology graph, the busiest link decides. Without one, each collective counts with the fewest
bytes that any algorithm must send from a node, and from a GPU.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil
from typing import TYPE_CHECKING, NamedTuple, get_args

from rehearsal.simulator.planning.hardware.shm_transport import HOST_MEMORY_LINK_NAME
from rehearsal.simulator.prediction.results.prediction import Prediction, get_site_traffic
from rehearsal.simulator.primitives.compression.compressed_sizes import AveragingPattern
from rehearsal.simulator.primitives.mesh import GroupLayout
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Bytes, Count, Seconds

if TYPE_CHECKING:
    from rehearsal.topologies.graphs.network import Network
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class Transfer(NamedTuple):
    """The calls of one pattern on one kind of process group, with their sizes summed."""

    pattern: str
    layout: GroupLayout
    size: Bytes


def compute_wire_time(result: Prediction) -> Seconds:
    """Return the least time in which the links can carry the messages of a step."""
    if result.rollout:
        return result.rollout.num_updates * compute_wire_time(result.rollout.update)
    if result.world_size == 1:
        return 0.0
    if result.plan.cluster.has_graph and not result.job.cost_model.is_sampled:
        return _time_on_graph(result)
    job = result.job
    has_sharp = "in-network" in job.plan.synchronization.algorithm
    transfers = [*_iter_step_transfers(result)]
    step_time = time_on_switch(transfers, job.cluster, has_sharp=has_sharp)
    if result.run and result.plan.synchronization.spec.has_independent_workers:
        # A worker need not take exactly one local step per global step.
        steps_per_worker = result.run.steps_per_s / result.run.workers.num_workers
        step_time *= steps_per_worker * result.step_time_s
        return max(step_time, _time_between_workers(result))
    return max(step_time, _time_at_servers(result, transfers))


def time_on_switch(transfers: Sequence[Transfer], cluster: Cluster, *, has_sharp: bool) -> Seconds:
    """Return the least time in which all nodes and GPUs can send their share of some transfers."""
    node_rate = node_time = 0.0
    if cluster.num_nodes > 1:
        node_rate = cluster.nics_per_node * cluster.network.bandwidth
        size = _count_sent_bytes(transfers, cluster.gpus_per_node, is_reduced=has_sharp)
        node_time = size / (cluster.num_nodes * node_rate)
    # A rate through the host's memory is an estimate, and no line rate.
    is_on_host = cluster.backend or cluster.fabric.name == HOST_MEMORY_LINK_NAME
    if cluster.gpus_per_node == 1 or cluster.device.is_cpu or is_on_host:
        return node_time
    is_reduced = has_sharp or cluster.fabric.kind == "nvlink"  # NVLS
    size = _count_sent_bytes(transfers, 1, is_reduced=is_reduced)
    total_rate = cluster.gpus_per_node * cluster.fabric.bandwidth + node_rate
    return max(node_time, size / (cluster.num_nodes * total_rate))


def time_at_busiest_node(transfer: Transfer, cluster: Cluster) -> Seconds:
    """Return the least time for the NICs of one node, such as the root's, in a single collective.

    It is zero for the patterns whose bound `time_on_switch` gives.
    """
    num_ranks = transfer.layout.ranks
    num_remote = max(num_ranks - cluster.gpus_per_node, 0)
    if not num_remote:
        return 0.0
    num_nodes = _count_units(transfer.layout, cluster.gpus_per_node)
    copies = {
        "broadcast": 1,
        "reduce": 1,
        "gather": num_remote / num_ranks,
        "scatter": num_remote / num_ranks,
        "push": num_remote / num_nodes,
        "pull": num_remote / num_nodes,
        "neighbour-exchange": 2,
    }
    node_rate = cluster.nics_per_node * cluster.network.bandwidth
    return copies.get(transfer.pattern, 0) * transfer.size / node_rate


def time_on_links(
    network: Network, link_bytes: FloatArray, cluster: Cluster, profile: Profile
) -> Seconds:
    """Return the time of a graph's busiest link between nodes, without the losses of its NICs."""
    if cluster.num_nodes == 1 or not network.num_links:
        return 0.0
    times = link_bytes[: network.num_links] / network.bandwidth
    efficiency = nic_bandwidth(cluster.network, profile) / cluster.network.bandwidth
    return float(efficiency * times.max())


def find_link_bytes(result: Prediction) -> tuple[Network, FloatArray] | None:
    """Return the graph between the nodes, and a step's bytes on each link; None without a graph."""
    if result.run and (usage := result.run.link_usage):
        return usage.links.routed_network.network, usage.rates * result.step_time_s
    if not result.routed or (link_bytes := result.link_bytes) is None:
        return None
    from rehearsal.simulator.engines.routing.node_bandwidth import get_whole_network  # noqa: PLC0415 - NumPy

    return get_whole_network(result.routed.builder.router).network, link_bytes


def _time_on_graph(result: Prediction) -> Seconds:
    times = [0.0]
    if loads := find_link_bytes(result):
        times.append(time_on_links(*loads, result.cluster, result.job.profile))
    if traffic := get_site_traffic(result):
        times.append(traffic.utilization * result.step_time_s)
    return max(times)


def _iter_step_transfers(result: Prediction) -> Iterator[Transfer]:
    plan = result.job.plan
    dims = plan.parallelism.parallel_dims
    if plan.synchronization.compression_between_nodes:  # the ledger has no sizes by level
        return
    for row in result.ledger:
        if row.axis == "pipeline":
            yield Transfer(row.op, GroupLayout(dims.pipeline, dims.stage_stride), row.bytes)
        elif row.op == "all-to-all" and result.job.resolved.moe_dispatcher != "nccl":
            continue  # it sends a token only once to each node, whatever its number of experts
        elif row.axis != "embedding":
            yield Transfer(row.op, dims.device_layout(row.axis), row.bytes)


def _count_units(layout: GroupLayout, unit_size: Count) -> int:
    """Return the fewest nodes or other units of `unit_size` GPUs that a group can span."""
    return ceil(layout.ranks / ceil(unit_size / layout.stride))


def _count_sent_bytes(
    transfers: Sequence[Transfer], unit_size: Count, *, is_reduced: bool
) -> Bytes:
    """Return the fewest bytes that leave all units; `is_reduced` if their switch can reduce."""
    total = 0.0
    for pattern, layout, size in transfers:
        num_units = _count_units(layout, unit_size)
        if num_units == 1 or pattern in SERVER_PATTERNS:
            continue
        if pattern == "all-reduce":
            total += size * (num_units if is_reduced else 2 * (num_units - 1))
        elif pattern == "send":  # the share of a pipeline's hops
            total += size * (num_units - 1) / (layout.ranks - 1)
        elif pattern in {"gather", "scatter"}:
            total += size * (num_units - 1) / num_units
        elif pattern == "all-to-all":
            total += size * (layout.ranks - ceil(unit_size / layout.stride))
        else:
            total += size * (num_units - 1)
    return total


def _time_at_servers(result: Prediction, transfers: Sequence[Transfer]) -> Seconds:
    """Return the time that the synchronous servers' NICs need for the pushes or the pulls."""
    cluster = result.cluster
    sync = result.plan.synchronization
    sizes = dict.fromkeys(map(str, SERVER_PATTERNS), 0.0)
    for pattern, layout, size in transfers:
        if pattern in sizes:
            num_senders = _count_units(layout, cluster.gpus_per_node)
            if not sync.dedicated_servers:  # a node's own shard stays there
                num_senders -= 1
            sizes[pattern] += size * num_senders
    num_ports = min(sync.servers or cluster.num_nodes, cluster.num_nodes)
    return max(sizes.values()) / (num_ports * cluster.nics_per_node * cluster.network.bandwidth)


def _time_between_workers(result: Prediction) -> Seconds:
    """Return the time on the wire of what independent workers exchange in a global step."""
    record = result.run
    cluster = result.cluster
    sync = result.plan.synchronization
    assert record
    num_workers = record.workers.num_workers
    stride = record.workers.devices_per_worker
    num_nodes = cluster.num_nodes
    node_size = cluster.gpus_per_node
    node_rate = cluster.nics_per_node * cluster.network.bandwidth
    if sync.bandwidth:  # each worker or group has a link of its own
        num_nodes = sync.groups or num_workers
        node_size = result.world_size // num_nodes
        node_rate = sync.bandwidth
    if num_nodes == 1 or sync.spec.shares_memory:
        return 0.0
    if sync.has_central_servers:
        num_ports = min(sync.servers or num_nodes, num_nodes)
        pushed = pulled = 0.0
        for worker, rates in enumerate(record.worker_rates):
            has_server = not sync.dedicated_servers and worker * stride // node_size < num_ports
            share = 1 - 1 / num_ports if has_server else 1
            pushed += share * rates.sent_bytes_per_s
            pulled += share * rates.received_bytes_per_s
        return max(pushed, pulled) * result.step_time_s / (num_ports * node_rate)
    sent = 0.0
    for stats in record.messages:
        size = num_workers * stats.count * stats.kind.bytes
        if stats.kind.op in get_args(AveragingPattern):
            layout = GroupLayout(stats.kind.ranks, stride)
            transfer = Transfer(stats.kind.op, layout, size / layout.ranks)
            is_reduced = "in-network" in sync.algorithm
            sent += _count_sent_bytes([transfer], node_size, is_reduced=is_reduced)
        else:
            sent += size * record.inter_node_share
    return sent / (num_nodes * node_rate)
