"""List the kernels and messages that each rank replays under `--compute timed`.

Each rank's kernels have the times of its own node, with that node's slowdown.

Limits: one device per node. Messages with a fixed time from a calibration profile have no size, and
are rejected. Parameter servers hold equal shards; dedicated ones are ranks after the workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.simulator.planning.network.worker_layout import place_servers
from rehearsal.simulator.prediction.placement.node_placement import place_nodes
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS, Axis, Op, Pattern, Stream
from rehearsal.units import Bytes, Seconds

OpIndices = tuple[int, ...]
MessageKind = tuple[Pattern, Axis]


class CommCall(NamedTuple):
    """One rank's part in a collective or a point-to-point send.

    Fields:
        spec: The message's algorithm, size and single group of ranks.
        kind: Its pattern and mesh axis.
        is_async_send: Whether the rank goes on without waiting for it.
    """

    spec: MessageLayout
    group_rank: int
    kind: MessageKind
    is_async_send: bool = False

    @property
    def group_ranks(self) -> tuple[int, ...]:
        """The global ranks of the participants, in order."""
        return self.spec.groups[0]


class RankOp(NamedTuple):
    """A sequence of kernels or a message of the simulated step, as one rank replays it.

    Fields:
        op_index: Its index in the workload, which also tags its messages.
        dependencies: Local ops and incoming sends that must finish first.
        host_waits: Whether the CPU waits for the dependencies before launching it.
        launch_bound_time: Time from the start of its launch to its end on an idle device.
        call: Its message. None for kernels.
    """

    op_index: int
    name: str
    stream: Stream
    dependencies: OpIndices
    host_waits: bool
    device_time: Seconds
    launch_bound_time: Seconds
    host_time: Seconds
    call: CommCall | None = None


class IncomingSend(NamedTuple):
    """A point-to-point message to this rank; `op_index` and `stream` are the sender's."""

    op_index: int
    stream: Stream
    sender: int
    size: Bytes
    is_async: bool = False


class RankProgram(NamedTuple):
    """One rank's ops in program order, and the sends that it receives in a step."""

    rank: int
    ops: tuple[RankOp, ...]
    receives: tuple[IncomingSend, ...]

    @property
    def streams(self) -> tuple[Stream, ...]:
        """The distinct streams on which this rank's ops run."""
        return tuple(dict.fromkeys(rank_op.stream for rank_op in self.ops))


def build_rank_programs(job: Job) -> list[RankProgram]:
    """List the ops that each rank replays and the sends it receives; rank k is device k.

    Args:
        job: A job that simulates every rank, on an explicit network topology.

    Raises:
        UnrunnableError: The job has communication that cannot be executed.
    """
    if job.cluster.gpus_per_node != 1:
        raise UnrunnableError("--compute timed requires one device per node")
    has_peers = job.cluster.num_nodes > 1 or job.resolved.data_parallel.uses_servers
    if job.routed is None and has_peers:
        raise UnrunnableError(
            "--compute timed requires several nodes for parameter servers, and no dedicated"
            " servers on a switch"
        )
    message_layouts = [_get_message_layout(job, op) for op in job.workload.ops]
    num_dedicated = place_nodes(job.resolved, job.profile).num_servers
    receiver_by_op = {
        index: message_layout.groups[0][1]
        for index, message_layout in enumerate(message_layouts)
        if message_layout is not None and message_layout.pattern == "send"
    }
    return [
        RankProgram(
            rank,
            tuple(_iter_rank_ops(job, rank, message_layouts, receiver_by_op)),
            tuple(_iter_incoming_sends(job, rank, message_layouts, receiver_by_op)),
        )
        for rank in range(len(job.workload.sim_ranks) + num_dedicated)
    ]


def expected_wire_bytes(job: Job) -> Bytes:
    """Return the bytes that all sends of a step should carry."""
    message_layouts = (_get_message_layout(job, op) for op in job.workload.ops)
    return sum(
        _wire_bytes(message_layout)
        for message_layout in message_layouts
        if message_layout is not None
    )


def _wire_bytes(message_layout: MessageLayout) -> Bytes:
    if message_layout.pattern == "send":
        return message_layout.size
    algorithm = COLLECTIVE_ALGORITHMS[message_layout.pattern, message_layout.algorithm]
    num_ranks = count_participants(message_layout)
    return algorithm.wire_bytes(message_layout.size, num_ranks, message_layout.options)


def count_participants(layout: MessageLayout) -> int:
    """Return the participants of a collective, without dedicated servers."""
    num_ranks = len(layout.groups[0])
    if layout.pattern in SERVER_PATTERNS and not layout.options.is_colocated:
        return num_ranks - (layout.options.num_servers or 0)
    return num_ranks


def _get_message_layout(job: Job, op: Op) -> MessageLayout | None:
    """Return the algorithm and the ranks of an op's message; None if it has none."""
    if job.routed is None:  # a single GPU
        return None
    routed_message = job.routed.messages.get(op.sequence)
    if routed_message is None:
        return None
    if routed_message.message.time is not None:
        raise UnrunnableError(
            f"{op.name}: a transfer with a fixed measured time has no size, so it cannot be run"
        )
    message_layout = job.routed.builder.message_layout(routed_message)
    if message_layout is None:
        raise UnrunnableError(f"{op.name}: neighbor exchanges of unequal sizes cannot be run")
    if len(message_layout.groups) != 1:
        raise UnrunnableError(
            f"{op.name}: an operation over {len(message_layout.groups)}"
            " process groups cannot be run"
        )
    if message_layout.pattern in SERVER_PATTERNS:
        return _place_on_servers(job, message_layout)
    return message_layout if len(message_layout.groups[0]) > 1 else None


def _place_on_servers(job: Job, layout: MessageLayout) -> MessageLayout:
    """Return the layout of a push or pull with colocated servers first, or dedicated ones last."""
    sync = job.resolved.synchronization
    (ranks,) = layout.groups
    num_nodes = job.cluster.num_nodes
    num_servers = sync.servers or num_nodes
    if sync.whole_variables or len(ranks) != num_nodes:
        raise UnrunnableError(
            "--compute timed requires equal parameter servers and no model parallelism;"
            " use --compute real"
        )
    if sync.dedicated_servers:
        group = (*ranks, *range(num_nodes, num_nodes + num_servers))
        return layout._replace(groups=(group,), options=CollectiveOptions(num_servers=num_servers))
    servers = place_servers(num_servers, num_nodes)
    order = (*servers, *(rank for rank in ranks if rank not in servers))
    options = CollectiveOptions(num_servers=num_servers, is_colocated=True)
    return layout._replace(algorithm="sharded", groups=(order,), options=options)


def _iter_rank_ops(
    job: Job,
    rank: int,
    message_layouts: Sequence[MessageLayout | None],
    receiver_by_op: dict[int, int],
) -> Iterator[RankOp]:
    ops = job.workload.ops
    # A push or pull also runs on the servers, which only its layout lists.
    ranks_by_op = [
        layout.groups[0] if layout and layout.pattern in SERVER_PATTERNS else op.ranks
        for op, layout in zip(ops, message_layouts, strict=True)
    ]
    for index, op in enumerate(ops):
        if rank not in ranks_by_op[index]:
            continue
        timing = job.timings[op.sequence]
        message_layout = message_layouts[index]
        # A rank can wait only for its own ops and for the sends that it receives.
        local_dependencies = [
            dependency
            for dependency in op.dependencies
            if rank in ranks_by_op[dependency] or receiver_by_op.get(dependency) == rank
        ]
        if len(local_dependencies) < len(op.dependencies) and len(op.ranks) == 1:
            raise UnrunnableError(
                f"{op.name} depends on another rank without any communication, so it cannot be run"
            )
        call = None
        if message_layout is not None:
            assert job.routed is not None, "the job has a message"
            message = job.routed.messages[op.sequence].message
            call = CommCall(
                message_layout,
                message_layout.groups[0].index(rank),
                (message.pattern, message.axis),
                message.is_async_send,
            )
        # Kernels sleep for their predicted time. A real message replays only its host time.
        is_kernel = call is None
        yield RankOp(
            op_index=index,
            name=op.name,
            stream=op.stream,
            dependencies=tuple(local_dependencies),
            host_waits=op.blocks_host,
            device_time=float(timing.device_time) if is_kernel else 0.0,
            launch_bound_time=float(timing.end_if_idle) if is_kernel else float(timing.host_time),
            host_time=float(timing.host_time),
            call=call,
        )


def _iter_incoming_sends(
    job: Job,
    rank: int,
    message_layouts: Sequence[MessageLayout | None],
    receiver_by_op: dict[int, int],
) -> Iterator[IncomingSend]:
    for index, receiver in receiver_by_op.items():
        message_layout = message_layouts[index]
        if receiver == rank and message_layout is not None:
            assert job.routed is not None, "the job has a message"
            sender, _ = message_layout.groups[0]
            op = job.workload.ops[index]
            is_async = job.routed.messages[op.sequence].message.is_async_send
            yield IncomingSend(index, op.stream, sender, message_layout.size, is_async)
