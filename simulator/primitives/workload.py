"""A training step as ops with work and dependencies, before any durations are known.

A plan is translated into a `Workload`, which engines simulate. An `Op` has its ranks, a stream, a
`KernelSequence` and its dependencies.

Two implicit orders also apply on every rank: the ops of one stream run in the order of
`Workload.ops`, and the host issues all ops in that order.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from rehearsal.models.kernel_work import KernelWork
from rehearsal.models.records import record
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.units import Bytes, Seconds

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
SERVER_PATTERNS: frozenset[Pattern] = frozenset({"push", "pull"})
"""The messages between workers and parameter servers."""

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
# These groups all-reduce only a few bytes (norms, scales), using a tree.
SMALL_MESSAGE_AXES: frozenset[Axis] = frozenset({"model", "stage"})
LAYER_AXES: tuple[Axis, ...] = ("tensor", "context", "expert", "expert-inside")
"""The groups whose collectives a layer issues between its kernels."""
DATA_PARALLEL_AXES: frozenset[Axis] = frozenset(
    {"data", "shard", "replicate", "expert-data", "expert-shard"}
)
"""The groups in which replicas exchange gradients and parameters."""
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
    """A point-to-point transfer of `size` bytes between two members of a process group."""

    source: int
    destination: int
    size: Bytes


@record()
class Message:
    """One collective or point-to-point transfer, as one participating rank sees it.

    Fields:
        name: Shown in traces.
        axis: The process group, as defined in `mesh`.
        num_bytes: As NCCL counts it: the buffer per rank for all-reduce, broadcast and reduce, the
            full tensor for all-gather and reduce-scatter, and the largest buffer of any rank for
            all-to-all. For a neighbour exchange, what each rank sends to the next in a ring, or the
            total of `sends`. For a push to or pull from a parameter server, one worker's
            parameters.
        pair: PP ranks of the two participants. For a push or pull, both are the rank that owns the
            parameters.
        time: A measured duration that replaces the estimate [s].
        sends: The concurrent transfers of a neighbour exchange.
        is_compressed: Whether it carries compressed gradients.
        needs_stream: Whether only a CUDA stream makes it asynchronous, as in FSDP. A CPU waits.
        is_graphed: Whether a module's CUDA graph replays it, so that the host does not launch it.
        senders: The ranks of the stage that make this send in lockstep; None for all of them.
        is_async_send: Whether its stream goes on once it has left, before it has arrived.
    """

    name: str
    pattern: Pattern
    axis: Axis
    num_bytes: Bytes
    pair: tuple[int, int] = (0, 1)
    time: Seconds | None = None
    sends: tuple[Transfer, ...] = ()
    is_compressed: bool = False
    needs_stream: bool = False
    is_graphed: bool = False
    senders: range | None = None
    is_async_send: bool = False


@record()
class Repeat:
    """Kernels and messages that run `count` times in a row, such as a stage's equal blocks.

    Fields:
        phase: The phase whose host overhead applies, such as `forward` for recomputation; None
            keeps that of the enclosing sequence.
    """

    items: tuple[SequenceItem, ...]
    count: float
    phase: Phase | None = None


@record()
class HostTask:
    """Work on the host that launches no kernels.

    Fields:
        name: Shown in traces.
        kind: `pass` is data loading and Python around a forward pass, `step` the bookkeeping around
            an optimizer step, `update` an offloaded optimizer step, `copy` a transfer of offloaded
            tensors, `routing` the small operators of an MoE layer's router and dispatcher, and
            `library` the wrappers around a block, such as DTensor and FSDP.
        host_bytes_accessed: Host memory traffic per GPU.
        overlapped: The preceding items that a `copy` overlaps with.
        local_experts: The experts on this GPU, for `routing`.
        is_distributed: Whether `routing` sends tokens to other GPUs.
        calls: The name and count of each kind of call, for `library`.
        walk_cost: What `step` adds for walks over the model's modules, in kernel launches.
    """

    name: str
    kind: Literal["pass", "step", "update", "copy", "routing", "library"]
    d2h_bytes: float = 0.0
    h2d_bytes: float = 0.0
    host_bytes_accessed: float = 0.0
    overlapped: tuple[SequenceItem, ...] = ()
    local_experts: float = 0.0
    is_distributed: bool = False
    calls: tuple[tuple[str, int], ...] = ()
    walk_cost: float = 0.0


@dataclass(frozen=True, slots=True)
class MeasuredKernels:
    """Kernels whose total time in seconds, with host overhead, the user measured and gave."""

    name: str
    time: Seconds


LeafItem = KernelWork | Message | HostTask | MeasuredKernels


@dataclass(frozen=True, slots=True)
class OverlappedMessage:
    """A communication on its own stream that runs concurrently with `kernels`.

    Later work waits for both.
    """

    message: Message
    kernels: tuple[KernelWork, ...]


SequenceItem = LeafItem | OverlappedMessage | Repeat


@record(eq=False)
class KernelSequence:
    """The kernels and blocking communications that one op runs in order on its stream.

    Equal ops share one sequence, so that its time is estimated once.

    Fields:
        name: Such as `forward of stage 2`.
        phase: Selects the host overhead.
    """

    name: str
    phase: Phase
    items: tuple[SequenceItem, ...]


class Op(NamedTuple):
    """One scheduled unit of a step, such as a stage's forward pass, on one or more ranks.

    Fields:
        name: Such as `2F0` for stage 2, forward, micro-batch 0.
        ranks: Indices into `Workload.sim_ranks`. Several ranks start together.
        stream: The in-order queue that the op occupies on each of its ranks.
        dependencies: Indices of the ops that must finish first.
        blocks_host: Whether the host waits for the stream and the dependencies before it issues the
            op, as with a blocking receive.
    """

    name: str
    ranks: tuple[int, ...]
    stream: Stream
    sequence: KernelSequence
    dependencies: tuple[int, ...]
    blocks_host: bool


class SimulatedRank(NamedTuple):
    """One simulated rank, which represents `multiplicity` consecutive ranks of a stage.

    The other fields are the mesh coordinates of the first of those ranks.
    """

    data: int
    pipeline: int
    tensor: int
    multiplicity: int
    context: int = 0


OpLabel = str | Action | None
"""An op's name, its pipeline action, or None if it sends the previous op's output."""


@dataclass(frozen=True, eq=False)
class OpTable:
    """The ops of a training step in columnar form, with indices in place of their kernels.

    Steps with the same schedule share one table and everything derived from it, whatever their
    model, TP size or micro-batch size.

    Fields:
        labels: Formatted into names on demand.
        sequence_indices: Indices into `Workload.sequences`.
    """

    labels: Sequence[OpLabel]
    ranks: Sequence[tuple[int, ...]]
    streams: Sequence[Stream]
    sequence_indices: Sequence[int]
    dependencies: Sequence[tuple[int, ...]]
    blocks_host: Sequence[bool]

    @cached_property
    def names(self) -> list[str]:
        """The display name of each op, such as `2F0` or `send 2F0`."""
        names: list[str] = []
        for op_label in self.labels:
            names.append(f"send {names[-1]}" if op_label is None else str(op_label))
        return names

    @cached_property
    def ops_by_call(self) -> dict[tuple[int, tuple[int, ...]], list[int]]:
        """The ops of each pair of a kernel sequence's index and the ranks that run it."""
        ops = defaultdict(list)
        for op_index, call in enumerate(zip(self.sequence_indices, self.ranks, strict=True)):
            ops[call].append(op_index)
        return dict(ops)


class Workload:
    """All ops of one training step on the simulated ranks, as objects or in columnar form.

    Either form is derived from the other on first access. Step time and memory need no `Op`
    objects.
    """

    def __init__(self, sim_ranks: tuple[SimulatedRank, ...], ops: tuple[Op, ...]) -> None:
        self.sim_ranks = sim_ranks
        self.ops = ops

    @classmethod
    def from_op_table(
        cls,
        sim_ranks: tuple[SimulatedRank, ...],
        op_table: OpTable,
        sequences: tuple[KernelSequence, ...],
    ) -> Workload:
        """Build a workload from an op table and its kernel sequences."""
        # Bypass `__init__`, which would need the ops. Assignment fills the cached properties.
        workload = cls.__new__(cls)
        workload.sim_ranks = sim_ranks
        workload.op_table = op_table
        workload.sequences = sequences
        return workload

    @cached_property
    def ops(self) -> tuple[Op, ...]:
        """All ops of the step, ordered so that each rank's ops appear in program order."""
        op_table = self.op_table
        sequences = map(self.sequences.__getitem__, op_table.sequence_indices)
        op_fields = op_table.names, op_table.ranks, op_table.streams, sequences
        return tuple(map(Op, *op_fields, op_table.dependencies, op_table.blocks_host))

    @cached_property
    def sequences(self) -> tuple[KernelSequence, ...]:
        """The distinct kernel sequences, in order of first use."""
        return tuple(dict.fromkeys(op.sequence for op in self.ops))

    @cached_property
    def op_table(self) -> OpTable:
        """The step's ops in columnar form, with indices in place of their kernel sequences."""
        names, ranks, streams, sequences, dependencies, blocks_host = zip(*self.ops, strict=True)
        index_by_sequence = {sequence: index for index, sequence in enumerate(self.sequences)}
        sequence_indices = tuple(map(index_by_sequence.__getitem__, sequences))
        return OpTable(names, ranks, streams, sequence_indices, dependencies, blocks_host)

    def count_ops(self) -> dict[KernelSequence, int]:
        """Return the number of ops that run each kernel sequence."""
        counts = Counter(self.op_table.sequence_indices)
        return {self.sequences[index]: count for index, count in counts.items()}

    def iter_calls(self) -> Iterator[tuple[KernelSequence, tuple[int, ...], int]]:
        """Yield each kernel sequence, the ranks that run it, and the number of ops."""
        for (sequence_index, ranks), ops in self.op_table.ops_by_call.items():
            yield self.sequences[sequence_index], ranks, len(ops)


def flatten_items(
    items: tuple[SequenceItem, ...], phase: Phase
) -> Iterator[tuple[LeafItem | OverlappedMessage, Phase]]:
    """Yield each kernel, message or host task with its step phase, unrolling repetitions."""
    for item in items:
        if isinstance(item, Repeat):
            for _ in range(int(item.count)):
                yield from flatten_items(item.items, item.phase or phase)
        else:
            yield item, phase


def iter_leaf_items(
    items: tuple[SequenceItem, ...], phase: Phase, count: float = 1.0
) -> Iterator[tuple[LeafItem | OverlappedMessage, Phase, float]]:
    """Yield each kernel, message or host task with its step phase and repetition count."""
    for item in items:
        if isinstance(item, Repeat):
            yield from iter_leaf_items(item.items, item.phase or phase, count * item.count)
        else:
            yield item, phase, count


def iter_messages(items: tuple[SequenceItem, ...]) -> Iterator[Message]:
    """Yield the messages among `items`, including overlapped ones, without unrolling repeats."""
    for item in items:
        if isinstance(item, Repeat):
            yield from iter_messages(item.items)
        elif isinstance(item, OverlappedMessage):
            yield item.message
        elif isinstance(item, Message):
            yield item


_CountedMessages = list[tuple[Message, float]]


def list_sequence_messages(sequences: tuple[KernelSequence, ...]) -> list[_CountedMessages]:
    """Return the messages of each sequence, with their repetition counts."""
    # Most sequences repeat the same few blocks, whose kernels are looked at only once.
    found: dict[int, _CountedMessages] = {}

    def list_messages(items: tuple[SequenceItem, ...]) -> _CountedMessages:
        if id(items) in found:
            return found[id(items)]
        messages: _CountedMessages = []
        for item in items:
            if isinstance(item, Repeat):
                messages += [(each, n * item.count) for each, n in list_messages(item.items)]
            elif isinstance(item, OverlappedMessage):
                messages.append((item.message, 1))
            elif isinstance(item, Message):
                messages.append((item, 1))
        found[id(items)] = messages
        return messages

    return [list_messages(sequence.items) for sequence in sequences]
