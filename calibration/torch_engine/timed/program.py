"""What each rank of a timed run does: its part of the simulator's own workload.

Limits: one device on a node; messages that a profile gives a time have no bytes to
send, and are refused.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.engines.mapping.traffic_builder import Arrangement
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import Axis, Op, Pattern, Stream
from rehearsal.topologies.units import Bytes, Seconds

Own = tuple[int, ...]
Kind = tuple[Pattern, Axis]


class Call(NamedTuple):
    """A message in which a rank takes part.

    Fields:
        arrangement: who sends what to whom; of one group.
        place: of the rank among the participants.
        kind: its pattern, and the axis of the mesh.
    """

    arrangement: Arrangement
    place: int
    kind: Kind

    @property
    def members(self) -> tuple[int, ...]:
        """Ranks in the order of participants."""
        return self.arrangement.groups[0]


class Part(NamedTuple):
    """An op as one rank sees it.

    Fields:
        op: its number in the workload, which sets its messages apart from others.
        name: for messages to people.
        stream: the in-order queue that it occupies.
        after: ops of this rank, and sends to it, that end before it begins.
        host_waits: whether the host does not issue it before all these ended.
        busy: device time of its kernels [s].
        issued: its end on an idle device, from the host's start [s].
        host: host time [s].
        call: its message; None of kernels.
    """

    op: int
    name: str
    stream: Stream
    after: Own
    host_waits: bool
    busy: Seconds
    issued: Seconds
    host: Seconds
    call: Call | None = None


class Receive(NamedTuple):
    """A message from a rank whose op sends it alone.

    Fields:
        op: number of that one in the workload.
        stream: of the sender.
        sender: rank.
        size: of the message [B].
    """

    op: int
    stream: Stream
    sender: int
    size: Bytes


class Program(NamedTuple):
    """What one rank does in a step.

    Fields:
        rank: which.
        parts: in program order.
        receives: what is sent to it by others' ops.
    """

    rank: int
    parts: tuple[Part, ...]
    receives: tuple[Receive, ...]

    @property
    def streams(self) -> tuple[Stream, ...]:
        """The streams of its ops, each once."""
        return tuple(dict.fromkeys(part.stream for part in self.parts))


def programs(job: Job) -> list[Program]:
    """Programs of all ranks; rank k is device k.

    Args:
        job: with all ranks written out, and on a graph.

    Raises:
        UnrunnableError: some of it cannot be sent for real.
    """
    if job.cluster.devices_per_node != 1:
        raise UnrunnableError("--compute timed requires one device per node")
    if job.routed is None:
        raise UnrunnableError(
            "--compute timed requires an explicit network topology, not a single switch"
        )
    arrangements = [_arrangement(job, op) for op in job.workload.ops]
    receivers = {
        index: arrangement.groups[0][1]
        for index, arrangement in enumerate(arrangements)
        if arrangement is not None and arrangement.pattern == "send"
    }
    return [
        Program(
            rank,
            tuple(_parts(job, rank, arrangements, receivers)),
            tuple(_receives(job.workload.ops, rank, arrangements, receivers)),
        )
        for rank in range(len(job.workload.roles))
    ]


def expected_bytes(job: Job) -> Bytes:
    """Bytes of all sends of a step, by the table of collectives [B]."""
    arrangements = (_arrangement(job, op) for op in job.workload.ops)
    return sum(_wire_bytes(arrangement) for arrangement in arrangements if arrangement is not None)


def _wire_bytes(how: Arrangement) -> Bytes:
    if how.pattern == "send":
        return how.size
    row = TABLE[how.pattern, how.algorithm]
    return row.wire_bytes(how.size, len(how.groups[0]), how.options)


def _arrangement(job: Job, op: Op) -> Arrangement | None:
    """Arrangement of an op's message; None if it has none."""
    assert job.routed is not None, "checked before"
    sent = job.routed.sent.get(op.body)
    if sent is None:
        return None
    if sent.message.time is not None:
        raise UnrunnableError(
            f"{op.name}: a transfer with a fixed measured time has no size, so it cannot be run"
        )
    arrangement = job.routed.builder.arrangement(sent)
    if arrangement is None:
        raise UnrunnableError(f"{op.name}: neighbor exchanges of unequal sizes cannot be run")
    if len(arrangement.groups) != 1:
        raise UnrunnableError(
            f"{op.name}: an operation over {len(arrangement.groups)} process groups cannot be run"
        )
    return arrangement if len(arrangement.groups[0]) > 1 else None


def _parts(
    job: Job, rank: int, arrangements: Sequence[Arrangement | None], receivers: dict[int, int]
) -> Iterator[Part]:
    ops = job.workload.ops
    for index, op in enumerate(ops):
        if rank not in op.ranks:
            continue
        price, arrangement = job.prices[op.body], arrangements[index]
        here = [
            before
            for before in op.after
            if rank in ops[before].ranks or receivers.get(before) == rank
        ]
        if len(here) < len(op.after) and len(op.ranks) == 1:
            raise UnrunnableError(
                f"{op.name} depends on another rank without any communication, so it cannot be run"
            )
        call = None if arrangement is None else _call(job, op, arrangement, rank)
        is_kernel = call is None
        yield Part(
            op=index,
            name=op.name,
            stream=op.stream,
            after=tuple(here),
            host_waits=op.host_waits,
            busy=float(price.busy) if is_kernel else 0.0,
            issued=float(price.issued) if is_kernel else float(price.host),
            host=float(price.host),
            call=call,
        )


def _call(job: Job, op: Op, how: Arrangement, rank: int) -> Call:
    assert job.routed is not None, "checked before"
    message = job.routed.sent[op.body].message
    return Call(how, how.groups[0].index(rank), (message.pattern, message.axis))


def _receives(
    ops: Sequence[Op],
    rank: int,
    arrangements: Sequence[Arrangement | None],
    receivers: dict[int, int],
) -> Iterator[Receive]:
    for index, receiver in receivers.items():
        arrangement = arrangements[index]
        if receiver == rank and arrangement is not None:
            sender, _ = arrangement.groups[0]
            yield Receive(index, ops[index].stream, sender, arrangement.size)
