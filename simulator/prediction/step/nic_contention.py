"""The delay when concurrent messages share a node's NICs.

On the default switch, each message is first timed as if it had the NICs to itself. But messages on
different streams overlap, such as HSDP's reduce-scatter and all-reduce, or a stage's sends in both
directions. If they overload a node's NICs, the step is simulated again with shared ports, in either
engine. On a routed network, the event engine shares every link, and a bound on the whole step keeps
the analytical engine within the rates of hosts and of the links between sites.

Limits: the switch ignores a delay of less than `MAX_IGNORED_DELAY` of the step.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import product
from math import inf, prod

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes
from rehearsal.simulator.engines.port_sharing import PortLoads
from rehearsal.simulator.engines.shared_ports import (
    SharedPortSimulation,
    iter_overloads,
)
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    LAYER_AXES,
    SERVER_PATTERNS,
    SMALL_MESSAGE_AXES,
    Axis,
    KernelSequence,
    Message,
    Pattern,
    list_sequence_messages,
)
from rehearsal.simulator.timing.collective_estimates import nic_bound_time
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.group_placement import group_ranks_per_node
from rehearsal.simulator.timing.site_links import busiest_link_time
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

MAX_IGNORED_DELAY: Ratio = 0.02
"""Of the step. Less is not worth a second simulation, which may also lose the steady state."""
_MAX_NODES_PER_STAGE = 4  # enough, because the placement of groups repeats
# In these all-reduces, every rank of a node sends to other nodes. In a ring, only one does.
_ALL_RANKS_SEND = frozenset({"sharded-servers", "halving-doubling", "recursive-doubling"})

_MessageKind = tuple[Pattern, Axis, tuple[int, int]]
_Sizes = dict[_MessageKind, Bytes]
_Call = tuple[int, tuple[int, ...]]  # the index of a kernel sequence, and the ranks that run it
_Port = tuple[int, str]  # a node, and "in" or "out"


def share_nics(job: Job, graph: OpGraph, times: OpTimes) -> OpTimes:
    """Return the op times with shared NICs, given the `times` of messages that have their own."""
    if job.routed is not None or job.cluster.num_nodes == 1 or job.cost_model.is_sampled:
        return times
    # At worst, the delays of all stages add up.
    max_overload = MAX_IGNORED_DELAY * max(times.end) / job.cost_model.dims.pipeline
    if bound_overload(job, graph, times) <= max_overload:
        return times
    sizes = _list_sizes(job)
    loads = _find_port_loads(job, sizes)
    if all(overload <= max_overload for overload in iter_overloads(graph, times, loads)):
        return times
    sequences = job.workload.sequences
    indices = job.workload.op_table.sequence_indices
    connections = [_count_connections(job.cost_model, own_sizes) for own_sizes in sizes]
    weights = [connections[index] for index in indices]
    is_collective = list(map(_is_one_collective, sequences))
    for op_index, op_loads in loads.items():
        # Connections get equal bytes per second, so one that needs few of them is slowed less.
        if is_collective[indices[op_index]]:
            weights[op_index] /= max(op_loads.values())
    simulation = SharedPortSimulation(graph, loads, weights)
    simulation.start()
    simulation.clock.run_all()
    network_time = {
        op_index: job.timings[sequences[indices[op_index]]].comm_time + delay
        for op_index, delay in simulation.delays.items()
    }
    return replace(simulation.finish(), network_time=network_time)


def _is_one_collective(sequence: KernelSequence) -> bool:
    """Return whether a sequence sends at a steady rate, through all NICs that its ranks have."""
    if len(sequence.items) != 1:
        return False
    (item,) = sequence.items
    return isinstance(item, Message) and item.pattern != "send"


def bound_overload(job: Job, graph: OpGraph, times: OpTimes) -> Seconds:
    """Return an upper bound on the time that any port lacks, without counting any bytes.

    Each op that may leave a node is taken to fill its stage's ports for as long as it runs. A port
    then lacks at most the time by which such ops overlap.
    """
    dims = job.cost_model.dims
    if dims.pipeline > 1 and dims.stage_stride % job.cluster.gpus_per_node:
        return inf  # stages share a node's ports
    ops_by_call = job.workload.op_table.ops_by_call
    spans_by_port: dict[_Port, list[tuple[Seconds, Seconds]]] = defaultdict(list)
    for call, ports in _iter_stage_ports(job):
        ops = ops_by_call[call]
        duration = graph.device_time[ops[0]]
        spans = [(end - duration, end) for end in map(times.end.__getitem__, ops)]
        for port in ports:
            spans_by_port[port] += spans
    return max(map(_sum_overlaps, spans_by_port.values()), default=0.0)


def _iter_stage_ports(job: Job) -> Iterator[tuple[_Call, set[_Port]]]:
    """Yield each kind of op that may use ports, with those, as if each stage were one node."""
    workload = job.workload
    dims = job.cost_model.dims
    local_axes = {
        axis
        for axis in (*LAYER_AXES, "shard", "data")
        if job.cluster.gpus_per_node % prod(dims.device_layout(axis)) == 0
    }
    messages = list_sequence_messages(workload.sequences)
    for index, ranks in workload.op_table.ops_by_call:
        ports: set[_Port] = set()
        for message, _ in messages[index]:
            if message.axis in local_axes:
                continue
            if message.pattern == "send":
                sender, receiver = message.pair
                ports |= {(sender, "out"), (receiver, "in")}
                continue
            for rank in ranks:
                stage = workload.sim_ranks[rank].pipeline
                ports |= {(stage, "out"), (stage, "in")}
        if ports:
            yield (index, ranks), ports


def _sum_overlaps(spans: list[tuple[Seconds, Seconds]]) -> Seconds:
    """Return the total length of some time spans, less that of their union."""
    overlap = busy_until = 0.0
    for start, end in sorted(spans):
        if start < busy_until:
            overlap += min(end, busy_until) - start
        if end > busy_until:  # noqa: PLR1730 - faster than max
            busy_until = end
    return overlap


def nic_wait_time(job: Job, step_time: Seconds) -> Seconds:
    """Return the time by which a routed job's busiest host or link between sites outlasts it."""
    if job.routed is None:
        return 0.0
    return max(_site_link_time(job), _host_time(job), step_time) - step_time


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
    calls = list(job.routed.count_calls().items())
    return busiest_host_time(calls) if calls else 0.0


def _find_port_loads(job: Job, sizes: Sequence[_Sizes]) -> PortLoads:
    """Return the fraction of each node's NIC bandwidth that each op needs while it runs."""
    ops_by_call = job.workload.op_table.ops_by_call
    loads_by_op: dict[int, dict[Hashable, Ratio]] = {}
    numbers: dict[_Port, int] = {}  # which are faster to look up than pairs
    for call, port_times in _iter_port_times(job, sizes):
        time = job.timings[job.workload.sequences[call[0]]].device_time
        loads: dict[Hashable, Ratio] = {
            numbers.setdefault(port, len(numbers)): used / time for port, used in port_times.items()
        }
        loads_by_op |= dict.fromkeys(ops_by_call[call], loads)
    return loads_by_op


def count_busiest_port_bytes(job: Job) -> Bytes:
    """Return the most bytes that any node sends or receives in a step on the switch."""
    totals: dict[_Port, Seconds] = defaultdict(float)
    for call, port_times in _iter_port_times(job, _list_sizes(job)):
        for port, time in port_times.items():
            totals[port] += len(job.workload.op_table.ops_by_call[call]) * time
    return max(totals.values(), default=0.0) * _port_bandwidth(job)


def _port_bandwidth(job: Job) -> BytesPerSecond:
    one_process = job.cost_model.servers is not None
    return node_bandwidth(job.cluster, job.profile, 2, one_process=one_process)


def _iter_port_times(
    job: Job, sizes: Sequence[_Sizes]
) -> Iterator[tuple[_Call, dict[_Port, Seconds]]]:
    """Yield each kind of op that sends between nodes, with the time that it needs each port."""
    workload = job.workload
    bytes_by_call = dict(_iter_port_bytes(job, sizes))
    stage_bytes: dict[tuple[int, int], Counter[_Port]] = defaultdict(Counter)
    for (index, ranks), port_bytes in bytes_by_call.items():
        stage_bytes[index, workload.sim_ranks[ranks[0]].pipeline].update(port_bytes)
    bandwidth = _port_bandwidth(job)
    for (index, ranks), port_bytes in bytes_by_call.items():
        # An algorithm may send less than a ring. The messages of all groups of a stage were timed
        # together, so they cannot need a port for longer than they take.
        timing = job.timings[workload.sequences[index]]
        size = max(stage_bytes[index, workload.sim_ranks[ranks[0]].pipeline].values())
        time = min(size / bandwidth, timing.comm_time + timing.overlapped_time)
        if time:
            yield (index, ranks), {port: time * part / size for port, part in port_bytes.items()}


def _iter_port_bytes(
    job: Job, sizes: Sequence[_Sizes]
) -> Iterator[tuple[_Call, dict[_Port, Bytes]]]:
    """Yield each kind of op that sends between nodes, with its bytes at each port."""
    dims = job.cost_model.dims
    gpus_per_node = job.cluster.gpus_per_node
    max_ranks = _count_distinct_ranks(dims, gpus_per_node)
    for index, ranks in job.workload.op_table.ops_by_call:
        port_bytes: dict[_Port, Bytes] = defaultdict(float)
        sim_ranks = map(job.workload.sim_ranks.__getitem__, ranks)
        for (kind, size), rank in product(sizes[index].items(), sim_ranks):
            first = dims.index_in_stage(rank)
            indices = range(first, first + min(rank.multiplicity, max_ranks))
            for port, share in _sum_port_shares(dims, gpus_per_node, kind, rank.pipeline, indices):
                port_bytes[port] += share * size
        if any(port_bytes.values()):
            yield (index, ranks), port_bytes


def _list_sizes(job: Job) -> list[_Sizes]:
    """Return the bytes of each kernel sequence's messages whose time follows from their size."""
    all_sizes = []
    ring_ratios: dict[tuple[_MessageKind, Bytes], Ratio] = {}  # the stages repeat their messages
    for messages in list_sequence_messages(job.workload.sequences):
        sizes: _Sizes = defaultdict(float)
        for message, count in messages:
            if message.time is not None or message.sends:
                continue
            kind = message.pattern, message.axis, message.pair
            if (key := (kind, message.num_bytes)) not in ring_ratios:
                ring_ratios[key] = _relative_to_ring(job.cost_model, message)
            sizes[kind] += count * message.num_bytes * ring_ratios[key]
        all_sizes.append(sizes)
    return all_sizes


def _count_connections(cost_model: CostModel, sizes: _Sizes) -> Count:
    """Return a rank's connections to other nodes, as a harmonic mean over a sequence's bytes."""
    total_bytes = bytes_per_connection = 0.0
    for (pattern, axis, pair), size in sizes.items():
        if pattern in SERVER_PATTERNS:
            continue
        group = cost_model.comm_group(Message("", pattern, axis, size, pair))
        if group.num_nodes > 1:
            num_remote = group.num_ranks * (1 - 1 / group.num_nodes)
            total_bytes += size
            bytes_per_connection += size / num_remote if pattern == "all-to-all" else size
    return total_bytes / bytes_per_connection if total_bytes else 1.0


def _relative_to_ring(cost_model: CostModel, message: Message) -> Ratio:
    """Return a node's bytes for a message, relative to those of a ring through all ranks."""
    if message.pattern != "all-reduce" or cost_model.is_intra_node(message):
        return 1.0
    group = cost_model.comm_group(message)
    name = cost_model.collective_estimate(message).algorithm
    layout = cost_model.dims.device_layout(message.axis)
    is_pair = 2 * group_ranks_per_node(layout, cost_model.cluster.gpus_per_node) == layout.ranks
    # These sum within each node first, and then send as much as a ring of the nodes.
    if name == "hierarchical" or (name.endswith("tree") and is_pair and group.num_nodes == 2):
        return (1 - 1 / group.num_nodes) / (1 - 1 / group.num_ranks)
    if name in _ALL_RANKS_SEND and group.nics and message.axis not in SMALL_MESSAGE_AXES:
        algorithm = COLLECTIVE_ALGORITHMS["all-reduce", name]
        buffers = nic_bound_time(algorithm, 1.0, group, DEFAULT_OPTIONS) * group.nics.per_node
        return max(buffers / (2 - 2 / group.num_ranks), 1.0)
    return 1.0


def _count_distinct_ranks(dims: ParallelDims, gpus_per_node: int) -> int:
    """Return how many of a stage's first ranks show the traffic of all its nodes."""
    spans = (prod(dims.device_layout(axis)) for axis in (*LAYER_AXES, "shard", "data"))
    is_aligned = all(span % gpus_per_node == 0 or gpus_per_node % span == 0 for span in spans)
    return gpus_per_node * (1 if is_aligned and not dims.is_pp_before_dp else _MAX_NODES_PER_STAGE)


@lru_cache(maxsize=4096)
def _sum_port_shares(
    dims: ParallelDims, gpus_per_node: int, kind: _MessageKind, stage: int, indices: range
) -> list[tuple[_Port, Ratio]]:
    """Return how many times the size of a message crosses each port, if some ranks send it."""
    shares: dict[_Port, Ratio] = defaultdict(float)
    for index in indices:
        for port, share in _iter_port_shares(dims, gpus_per_node, kind, stage, index):
            shares[port] += share
    return list(shares.items())


def _iter_port_shares(
    dims: ParallelDims, gpus_per_node: int, kind: _MessageKind, stage: int, index: int
) -> Iterator[tuple[_Port, Ratio]]:
    """Yield how much of the message of a stage's rank `index` crosses each port."""
    pattern, axis, pair = kind
    device = dims.device_index(stage, index)
    node = device // gpus_per_node
    if axis in {"pipeline", "embedding"}:
        first, second = pair if axis == "pipeline" else (0, int(dims.pipeline) - 1)
        peer = dims.device_index(first + second - stage, index) // gpus_per_node
        if peer != node and (stage == first or pattern != "send"):
            yield from (((node, "out"), 1.0), ((peer, "in"), 1.0))
        return
    group = _group_devices(dims, axis, device, index)
    node_devices = range(node * gpus_per_node, (node + 1) * gpus_per_node)
    num_local = sum(peer in group for peer in node_devices)
    ring_share = (1 - 1 / len(group)) / num_local
    # A pull has no share, because `share_server_links` has charged it to its push.
    share = {
        "all-reduce": 2 * ring_share,
        "all-gather": ring_share,
        "reduce-scatter": ring_share,
        "push": ring_share,
        "all-to-all": 1 - num_local / len(group),
        "neighbour-exchange": 1 / num_local,
    }.get(pattern, 0.0)
    if share and num_local < len(group):
        yield from (((node, "out"), share), ((node, "in"), share))


def _group_devices(dims: ParallelDims, axis: Axis, device: int, local_rank: int) -> range:
    """Return the devices of a rank's process group within its stage."""
    group_size, stride = map(int, dims.group_layout(axis))
    device_stride = stride if axis == "model" else int(dims.device_layout(axis).stride)
    first_device = device - local_rank // stride % group_size * device_stride
    return range(first_device, first_device + group_size * device_stride, device_stride)
