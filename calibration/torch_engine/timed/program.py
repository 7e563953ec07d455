"""Extract each rank's program for a timed run from the simulator's workload.

Limits: one device per node. Messages with a fixed time from a profile have no size, and are
rejected.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.simulator.cost_models.collectives.table import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.engines.mapping.traffic_builder import MessageLayout
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import Axis, Op, Pattern, Stream
from rehearsal.topologies.units import Bytes, Seconds

OpIndices = tuple[int, ...]
MessageKind = tuple[Pattern, Axis]


class CommCall(NamedTuple):
    """A message in which a rank takes part.

    Fields:
        spec: The message's algorithm, size and single group of ranks.
        kind: Its pattern and mesh axis.
    """

    spec: MessageLayout
    group_rank: int
    kind: MessageKind

    @property
    def group_ranks(self) -> tuple[int, ...]:
        """The global ranks of the participants, in order."""
        return self.spec.groups[0]


class RankOp(NamedTuple):
    """One op of the workload, as one rank executes it.

    Fields:
        op_index: Its index in the workload, which also tags its messages.
        dependencies: Local ops and incoming sends that must finish first.
        host_waits: Whether the host waits for the dependencies before launching it.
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
    """A point-to-point message that another rank's op sends to this rank.

    Fields:
        op_index, stream: Those of the sender's op.
    """

    op_index: int
    stream: Stream
    sender: int
    size: Bytes


class RankProgram(NamedTuple):
    """One rank's ops in program order, and the sends that it receives in a step."""

    rank: int
    ops: tuple[RankOp, ...]
    receives: tuple[IncomingSend, ...]

    @property
    def streams(self) -> tuple[Stream, ...]:
        """The distinct streams of the ops."""
        return tuple(dict.fromkeys(rank_op.stream for rank_op in self.ops))


def build_rank_programs(job: Job) -> list[RankProgram]:
    """Build the program of every rank; rank k is device k.

    Args:
        job: An unfolded job on a topology graph.

    Raises:
        UnrunnableError: The job has communication that cannot be executed.
    """
    if job.cluster.devices_per_node != 1:
        raise UnrunnableError("--compute timed requires one device per node")
    if job.routed is None:
        raise UnrunnableError(
            "--compute timed requires an explicit network topology, not a single switch"
        )
    specs = [_message_spec(job, op) for op in job.workload.ops]
    receiver_by_op = {
        index: spec.groups[0][1]
        for index, spec in enumerate(specs)
        if spec is not None and spec.pattern == "send"
    }
    return [
        RankProgram(
            rank,
            tuple(_iter_rank_ops(job, rank, specs, receiver_by_op)),
            tuple(_iter_incoming_sends(job.workload.ops, rank, specs, receiver_by_op)),
        )
        for rank in range(len(job.workload.sim_ranks))
    ]


def expected_wire_bytes(job: Job) -> Bytes:
    """Return the bytes that all sends of a step should carry."""
    specs = (_message_spec(job, op) for op in job.workload.ops)
    return sum(_wire_bytes(spec) for spec in specs if spec is not None)


def _wire_bytes(spec: MessageLayout) -> Bytes:
    if spec.pattern == "send":
        return spec.size
    algorithm = COLLECTIVE_ALGORITHMS[spec.pattern, spec.algorithm]
    return algorithm.wire_bytes(spec.size, len(spec.groups[0]), spec.options)


def _message_spec(job: Job, op: Op) -> MessageLayout | None:
    """Return the algorithm and the ranks of an op's message; None if it has none."""
    assert job.routed is not None, "checked by `build_rank_programs`"
    routed_message = job.routed.messages.get(op.sequence)
    if routed_message is None:
        return None
    if routed_message.message.time is not None:
        raise UnrunnableError(
            f"{op.name}: a transfer with a fixed measured time has no size, so it cannot be run"
        )
    spec = job.routed.builder.message_layout(routed_message)
    if spec is None:
        raise UnrunnableError(f"{op.name}: neighbor exchanges of unequal sizes cannot be run")
    if len(spec.groups) != 1:
        raise UnrunnableError(
            f"{op.name}: an operation over {len(spec.groups)} process groups cannot be run"
        )
    return spec if len(spec.groups[0]) > 1 else None


def _iter_rank_ops(
    job: Job, rank: int, specs: Sequence[MessageLayout | None], receiver_by_op: dict[int, int]
) -> Iterator[RankOp]:
    ops = job.workload.ops
    for index, op in enumerate(ops):
        if rank not in op.ranks:
            continue
        timing, spec = job.timings[op.sequence], specs[index]
        local_dependencies = [
            dependency
            for dependency in op.dependencies
            if rank in ops[dependency].ranks or receiver_by_op.get(dependency) == rank
        ]
        if len(local_dependencies) < len(op.dependencies) and len(op.ranks) == 1:
            raise UnrunnableError(
                f"{op.name} depends on another rank without any communication, so it cannot be run"
            )
        call = None
        if spec is not None:
            assert job.routed is not None, "checked by `build_rank_programs`"
            message = job.routed.messages[op.sequence].message
            call = CommCall(spec, spec.groups[0].index(rank), (message.pattern, message.axis))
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
    ops: Sequence[Op],
    rank: int,
    specs: Sequence[MessageLayout | None],
    receiver_by_op: dict[int, int],
) -> Iterator[IncomingSend]:
    for index, receiver in receiver_by_op.items():
        spec = specs[index]
        if receiver == rank and spec is not None:
            sender, _ = spec.groups[0]
            yield IncomingSend(index, ops[index].stream, sender, spec.size)
