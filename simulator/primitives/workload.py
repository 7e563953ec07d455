"""The one form in the middle: operations that state work and dependencies, no time.

Lowering writes a `Workload`; unfolding rewrites it; engines read it.
It is plain data: an `Op` names the ranks that take part, the in-order stream it
occupies on each of them, what it does (a `Body`) and what must be finished before.

Two orders bind an op besides its `after` list: on every rank, ops of one stream run
in the order of `Workload.ops`, and the rank's host issues all its ops in that order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from rehearsal.models.work import Work
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.topologies.units import Bytes, Seconds

Pattern = Literal[
    "all-reduce",
    "all-gather",
    "reduce-scatter",
    "broadcast",
    "reduce",
    "all-to-all",
    "neighbour-exchange",
    "send",
    "push",
    "pull",
]
Axis = Literal[
    "tensor",
    "context",
    "expert",
    "expert-inside",
    "expert-across",
    "data",
    "expert-data",
    "expert-shard",
    "shard",
    "replicate",
    "stage",
    "pipeline",
    "embedding",
    "model",
]
# All ranks of these agree on a few bytes (norms, scales), for which there is a tree.
FEW_BYTES: frozenset[Axis] = frozenset({"model", "stage"})
Stream = Literal[
    "compute",
    "tensor",
    "exchange",
    "data",
    "pull",
    "gather",
    "reduce",
    "send-forward",
    "send-backward",
]
Phase = Literal["forward", "backward", "step", "message"]


class Transfer(NamedTuple):
    """What one rank of a group sends to another.

    Fields:
        source, to: places in the group.
        size: of the message [B].
    """

    source: int
    to: int
    size: Bytes


@dataclass(frozen=True, slots=True)
class Message:
    """One collective or transfer, seen from one of the ranks that take part.

    Fields:
        name: what a trace shows.
        pattern: which collective.
        axis: whose group takes part, as `mesh` says; `embedding` is
            the first and last pipeline rank, `model` all tensor and pipeline ranks of a
            replica.
        size: message size in NCCL's convention: all-reduce, the buffer per rank;
            all-gather, the whole output; reduce-scatter, the whole input; broadcast and
            reduce, the buffer of a rank; all-to-all, the buffer of the fullest rank;
            neighbour-exchange, what each rank sends to the next around a ring, or all
            of `sends`; push and pull, a worker's parameters [B].
        pair: for a send, the pipeline ranks of sender and receiver; for another
            message on the pipeline's axis, the two that take part; for a push or a
            pull, twice the rank whose parameters they are.
        time: as measured on the machine, if it is not to be priced [s].
        sends: of a neighbour-exchange, all at once.
        is_compressed: whether it carries compressed gradients.
    """

    name: str
    pattern: Pattern
    axis: Axis
    size: Bytes
    pair: tuple[int, int] = (0, 1)
    time: Seconds | None = None
    sends: tuple[Transfer, ...] = ()
    is_compressed: bool = False


@dataclass(frozen=True, slots=True)
class Repeat:
    """The same items `count` times in a row, such as the equal blocks of a stage.

    Fields:
        items: what is repeated.
        count: repetitions [1].
        phase: whose host costs apply inside, if not the body's: a recomputed
            forward is issued as a forward.
    """

    items: tuple[Item, ...]
    count: float
    phase: Phase | None = None


@dataclass(frozen=True, slots=True)
class HostTask:
    """What the host does by itself, with nothing to issue.

    Fields:
        name: what a trace shows.
        kind: `pass`, data loading and Python around a forward pass; `step`,
            bookkeeping around an optimizer step; `update`, the step itself, of states
            that are on the host; `copy`, transfers of offloaded tensors.
        sent, received: what a device copies to the host, and back [B].
        moved: what the host's memory moves for a device's part of it [B].
        overlapped: the items before a `copy`, during which it already runs.
    """

    name: str
    kind: Literal["pass", "step", "update", "copy"]
    sent: float = 0.0
    received: float = 0.0
    moved: float = 0.0
    overlapped: tuple[Item, ...] = ()


@dataclass(frozen=True, slots=True)
class Measured:
    """A run of kernels whose time a plan states, as profiled on the machine.

    Fields:
        name: what a trace shows.
        time: of all of them, host included [s].
    """

    name: str
    time: Seconds


Leaf = Work | Message | HostTask | Measured


@dataclass(frozen=True, slots=True)
class Beside:
    """A message on a stream of its own while kernels run; both end before the next.

    Fields:
        message: issued first.
        works: the kernels beside it, in order.
    """

    message: Message
    works: tuple[Work, ...]


Item = Leaf | Beside | Repeat


@dataclass(frozen=True, slots=True, eq=False)
class Body:
    """What an op does: items back to back on one stream.

    Ops that do the same share one body, so that it is priced once.

    Fields:
        name: such as `forward of stage 2`.
        phase: decides which host costs apply.
        items: kernels and inline messages in order.
    """

    name: str
    phase: Phase
    items: tuple[Item, ...]


class Op(NamedTuple):
    """One step of one or several ranks.

    Fields:
        name: `2F0` for stage 2, forward, micro-batch 0; else what it is.
        ranks: indices into `Workload.roles`; several ranks start together.
        stream: the in-order queue that it occupies on each of its ranks.
        body: the work.
        after: indices of ops that must be finished before it starts.
        host_waits: the host does not issue it before everything ahead of it on
            its stream and in `after` is finished, as with a blocking receive.
    """

    name: str
    ranks: tuple[int, ...]
    stream: Stream
    body: Body
    after: tuple[int, ...]
    host_waits: bool


class Role(NamedTuple):
    """One simulated rank, standing for `multiplicity` identical real ones.

    Fields:
        data, pipeline, tensor, context: coordinates on the mesh; of the first rank
            it stands for, where ranks are folded.
        multiplicity: real ranks it stands for [1].
    """

    data: int
    pipeline: int
    tensor: int
    multiplicity: int
    context: int = 0


Label = str | Action | None
"""An op's name, or the pass that it is, or None for the send of the op before it."""


@dataclass(frozen=True, eq=False)
class Outline:
    """The ops of a step without their work, as one column per field of `Op`.

    Steps with the same schedule share one outline, whatever their model, TP size or
    micro-batch size, and with it everything that is derived from it.

    Fields:
        labels: from which names are made when they are read.
        ranks, streams, after, host_waits: of each op.
        places: index of each op's body in `Workload.bodies`.
    """

    labels: Sequence[Label]
    ranks: Sequence[tuple[int, ...]]
    streams: Sequence[Stream]
    places: Sequence[int]
    after: Sequence[tuple[int, ...]]
    host_waits: Sequence[bool]

    @cached_property
    def names(self) -> list[str]:
        """The name of each op."""
        names: list[str] = []
        for label in self.labels:
            names.append(f"send {names[-1]}" if label is None else str(label))
        return names

    @cached_property
    def calls(self) -> Counter[tuple[int, tuple[int, ...]]]:
        """Number of ops, by the index of their body and by their ranks [1]."""
        return Counter(zip(self.places, self.ranks, strict=True))


class Workload:
    """Everything one training step does, as ops or as an outline and its bodies.

    Either form is derived from the other on first access. Step time and memory need
    no `Op` objects.

    Fields:
        roles: the simulated ranks.
    """

    def __init__(self, roles: tuple[Role, ...], ops: tuple[Op, ...]) -> None:
        self.roles, self.ops = roles, ops

    @classmethod
    def outlined(
        cls, roles: tuple[Role, ...], outline: Outline, bodies: tuple[Body, ...]
    ) -> Workload:
        """The workload that an outline describes with these bodies."""
        workload = cls.__new__(cls)
        workload.roles, workload.outline, workload.bodies = roles, outline, bodies
        return workload

    @cached_property
    def ops(self) -> tuple[Op, ...]:
        """All ops, in an order that contains each rank's program order."""
        outline = self.outline
        bodies = map(self.bodies.__getitem__, outline.places)
        columns = outline.names, outline.ranks, outline.streams, bodies
        return tuple(map(Op, *columns, outline.after, outline.host_waits))

    @cached_property
    def bodies(self) -> tuple[Body, ...]:
        """The distinct bodies, in the order of their first ops."""
        return tuple(dict.fromkeys(op.body for op in self.ops))

    @cached_property
    def outline(self) -> Outline:
        """The ops without their work."""
        names, ranks, streams, bodies, after, waits = zip(*self.ops, strict=True)
        numbers = {body: number for number, body in enumerate(self.bodies)}
        places = tuple(map(numbers.__getitem__, bodies))
        return Outline(names, ranks, streams, places, after, waits)

    def calls(self) -> Iterator[tuple[Body, tuple[int, ...], int]]:
        """Each body, ranks that run it, and how many ops do so."""
        for (place, ranks), count in self.outline.calls.items():
            yield self.bodies[place], ranks, count


def flatten(items: tuple[Item, ...], phase: Phase) -> Iterator[tuple[Leaf | Beside, Phase]]:
    """Parts of `items`, repetitions written out, each with its phase."""
    for item in items:
        if isinstance(item, Repeat):
            for _ in range(int(item.count)):
                yield from flatten(item.items, item.phase or phase)
        else:
            yield item, phase


def leaves(
    items: tuple[Item, ...], phase: Phase, count: float = 1.0
) -> Iterator[tuple[Leaf | Beside, Phase, float]]:
    """Parts of `items`, each with its phase and how often it runs.

    Args:
        items: of a body.
        phase: of the body.
        count: how often all of them run [1].
    """
    for item in items:
        if isinstance(item, Repeat):
            yield from leaves(item.items, item.phase or phase, count * item.count)
        else:
            yield item, phase, count
