"""Split messages out of kernel sequences into separate ops, for network routing.

On shared links it matters which rank sends, and when. Each message op gets a kernel sequence that
is unique to its ranks, so it can have its own timing and route.

A `Repeat` with messages, such as n identical layers, is either unrolled into 2 n ops or merged into
two: one runs the kernels n times, the next sends the message n times. Merging keeps the GPU and
link utilization the same.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, groupby, pairwise, repeat
from operator import itemgetter
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.primitives.workload import (
    Axis,
    KernelSequence,
    Message,
    OpTable,
    OverlappedMessage,
    Phase,
    Repeat,
    SequenceItem,
    SimulatedRank,
    Stream,
    Workload,
    iter_leaf_items,
    iter_messages,
)


class SentMessage(NamedTuple):
    """A message and the simulated ranks that send it.

    Fields:
        num_calls: Back-to-back calls; more than one if repeats are merged.
    """

    message: Message
    sim_ranks: tuple[SimulatedRank, ...]
    num_calls: int = 1


class MergedSequence(NamedTuple):
    """A kernel sequence in which each repeated message became one op of several calls.

    Fields:
        sequence: The sequence as lowered.
        parts: The sequences of its ops, in order. No other op shares them, and the first and last
            contain no message.
    """

    sequence: KernelSequence
    parts: tuple[KernelSequence, ...]


class SplitWorkload(NamedTuple):
    """A workload whose messages are separate ops.

    Fields:
        messages: The message of each communication op's kernel sequence.
        merged: The sequences whose repeats are merged.
    """

    workload: Workload
    messages: Mapping[KernelSequence, SentMessage]
    merged: Sequence[MergedSequence]


class _FlatItem(NamedTuple):
    """A kernel, message or message-free `Repeat`, and its number of back-to-back calls."""

    is_routed: bool
    phase: Phase
    num_calls: int
    item: SequenceItem


class _OpPart(NamedTuple):
    """The kernels or message of one new op; `stream=None` keeps the original op's stream."""

    sequence: KernelSequence
    stream: Stream | None = None


_ConcurrentParts = tuple[_OpPart, ...]  # parts that start together
# Variants of a plan that differ in hardware share one workload.
_SPLIT_CACHE: WeakKeyDictionary[Workload, dict[tuple[object, ...], SplitWorkload]] = (
    WeakKeyDictionary()
)


def split_message_ops(
    workload: Workload,
    inline_axes: tuple[Axis, ...],
    *,
    merge_repeats: bool = False,
    is_blocking: bool = False,
) -> SplitWorkload:
    """Return the workload with its messages split into separate ops.

    Messages on `inline_axes` share no link, so they stay between the kernels. With
    `is_blocking`, the host waits for each launch, so no kernel overlaps a message of its layer.
    """
    cache = _SPLIT_CACHE.setdefault(workload, {})
    options = (inline_axes, merge_repeats, is_blocking)
    if options not in cache:
        cache[options] = _split_workload(workload, _MessageSplitter(*options))
    return cache[options]


class _SplitOp(NamedTuple):
    """The ops that replace one op, in columns.

    Fields:
        later_deps: For each op after the first concurrent ones, the offsets of the first and the
            last op that it waits for. At most two run together: a message and its kernels.
        final_offsets: The offsets of the last concurrent ops.
    """

    streams: list[Stream]
    sequence_indices: list[int]
    num_first: int
    later_deps: list[tuple[int, int]]
    final_offsets: range


def _arrange_parts(
    steps: list[_ConcurrentParts], stream: Stream, index_by_sequence: dict[KernelSequence, int]
) -> _SplitOp:
    """Return the ops of consecutive steps, each of which waits for all parts of the one before."""
    parts = [part for step in steps for part in step]
    offsets = [range(*span) for span in pairwise(accumulate(map(len, steps), initial=0))]
    return _SplitOp(
        streams=[part.stream or stream for part in parts],
        sequence_indices=[
            index_by_sequence.setdefault(part.sequence, len(index_by_sequence)) for part in parts
        ],
        num_first=len(steps[0]),
        later_deps=[
            (earlier[0], earlier[-1]) for earlier, later in pairwise(offsets) for _ in later
        ],
        final_offsets=offsets[-1],
    )


def _split_ops(workload: Workload, splitter: _MessageSplitter) -> Workload:
    """Return the workload in which each op is replaced by its parts."""
    table = workload.op_table
    kinds = list(zip(table.sequence_indices, table.ranks, table.streams, strict=True))
    steps_by_index = list(map(splitter.split, workload.sequences))
    placed_steps = {
        (index, ranks): splitter.bind_to_ranks(
            workload.sequences[index], steps_by_index[index], ranks
        )
        for index, ranks in table.ops_by_call
    }
    index_by_sequence: dict[KernelSequence, int] = {}
    split_by_kind = {
        (index, ranks, stream): _arrange_parts(
            placed_steps[index, ranks], stream, index_by_sequence
        )
        for index, ranks, stream in dict.fromkeys(kinds)
    }
    splits = [split_by_kind[kind] for kind in kinds]
    sizes = [len(split.streams) for split in splits]
    first_indices = list(accumulate(sizes, initial=0))
    final_parts = [
        tuple(map(first_index.__add__, split.final_offsets))
        for split, first_index in zip(splits, first_indices, strict=False)
    ]
    dependencies: list[tuple[int, ...]] = []
    blocks_host: list[bool] = []
    # A part that moves to another stream must keep the original op's stream order.
    stream_tails: dict[tuple[int, Stream], tuple[int, ...]] = {}
    for op_index, split in enumerate(splits):
        deps: tuple[int, ...] = ()
        for dependency in table.dependencies[op_index]:
            deps += final_parts[dependency]
        stream = table.streams[op_index]
        for rank in table.ranks[op_index]:
            stream_tail = stream_tails.get((rank, stream), ())
            if len(stream_tail) > 1 or split.num_first > 1:
                deps += tuple(index for index in stream_tail if index not in deps)
            stream_tails[rank, stream] = final_parts[op_index]
        dependencies += [deps] * split.num_first
        blocks_host += [table.blocks_host[op_index]] * split.num_first
        if split.later_deps:
            first = first_indices[op_index]
            dependencies += [
                (first + one,) if one == other else (first + one, first + other)
                for one, other in split.later_deps
            ]
            blocks_host += [False] * len(split.later_deps)
    split_table = OpTable(
        labels=tuple(chain.from_iterable(map(repeat, table.names, sizes))),
        ranks=tuple(chain.from_iterable(map(repeat, table.ranks, sizes))),
        streams=tuple(chain.from_iterable(split.streams for split in splits)),
        sequence_indices=tuple(chain.from_iterable(split.sequence_indices for split in splits)),
        dependencies=dependencies,
        blocks_host=blocks_host,
    )
    return Workload.from_op_table(workload.sim_ranks, split_table, tuple(index_by_sequence))


def _split_workload(workload: Workload, splitter: _MessageSplitter) -> SplitWorkload:
    split_workload = _split_ops(workload, splitter)
    messages = {}
    for sequence, ranks in splitter.ranks_by_sequence.items():
        ((message, _, num_calls),) = iter_leaf_items(sequence.items, sequence.phase)
        assert isinstance(message, Message)
        sim_ranks = tuple(workload.sim_ranks[rank] for rank in ranks)
        messages[sequence] = SentMessage(message, sim_ranks, int(num_calls))
    return SplitWorkload(split_workload, messages, splitter.merged)


@dataclass(slots=True)
class _MessageSplitter:
    """Splits messages out of kernel sequences, reusing identical sub-sequences."""

    inline_axes: tuple[Axis, ...]
    merge_repeats: bool
    is_blocking: bool
    _sequence_cache: dict[tuple[object, ...], KernelSequence] = field(default_factory=dict)
    _placed_messages: dict[tuple[int, tuple[int, ...]], KernelSequence] = field(
        default_factory=dict
    )
    _merged_sequences: set[KernelSequence] = field(default_factory=set)
    ranks_by_sequence: dict[KernelSequence, tuple[int, ...]] = field(default_factory=dict)
    merged: list[MergedSequence] = field(default_factory=list)

    def split(self, sequence: KernelSequence) -> list[_ConcurrentParts]:
        """Split a kernel sequence into consecutive kernels, messages and overlapped messages."""
        steps: list[_ConcurrentParts] = []
        flat_items = list(self._flatten(sequence.items, sequence.phase))
        for (is_routed, phase), item_group in groupby(flat_items, lambda flat_item: flat_item[:2]):
            if is_routed:
                steps += (
                    self._build_message_step(flat_item, sequence.name) for flat_item in item_group
                )
            else:
                items = [(flat_item.item, flat_item.num_calls) for flat_item in item_group]
                steps.append((_OpPart(self._get_sequence(sequence.name, phase, items)),))
        if any(flat_item.num_calls > 1 for flat_item in flat_items):
            self._merged_sequences.add(sequence)
            # The first and last part carry the pass's CPU time, so they cannot be messages.
            empty_step = (_OpPart(self._get_sequence(sequence.name, sequence.phase, [])),)
            if flat_items[0].is_routed:
                steps.insert(0, empty_step)
            if flat_items[-1].is_routed:
                steps.append(empty_step)
        return steps or [(_OpPart(sequence),)]

    def bind_to_ranks(
        self, sequence: KernelSequence, steps: list[_ConcurrentParts], ranks: tuple[int, ...]
    ) -> list[_ConcurrentParts]:
        """Give each message in `steps` a kernel sequence that is unique to `ranks`."""
        if sequence not in self._merged_sequences:
            return [tuple(self._bind_part(part, ranks) for part in step) for step in steps]
        copied_steps = [
            tuple(_OpPart(self._copy_sequence(part, ranks), stream) for part, stream in step)
            for step in steps
        ]
        parts = tuple(part.sequence for step in copied_steps for part in step)
        self.merged.append(MergedSequence(sequence, parts))
        return copied_steps

    def _bind_part(self, part: _OpPart, ranks: tuple[int, ...]) -> _OpPart:
        """Give a message its own kernel sequence for `ranks`; return kernels unchanged."""
        sequence = part.sequence
        if len(sequence.items) != 1 or not self._is_routed(sequence.items[0]):
            return part
        # Identical layers share one message object, so they also share its route.
        key = (id(sequence.items[0]), ranks)
        if key not in self._placed_messages:
            self._placed_messages[key] = self._copy_sequence(sequence, ranks)
        return _OpPart(self._placed_messages[key], part.stream)

    def _copy_sequence(self, sequence: KernelSequence, ranks: tuple[int, ...]) -> KernelSequence:
        """Copy a kernel sequence so that the copy can be timed and routed separately."""
        copy = KernelSequence(sequence.name, sequence.phase, sequence.items)
        if self._has_routed_message(sequence.items):
            self.ranks_by_sequence[copy] = ranks
        return copy

    def _flatten(
        self, items: tuple[SequenceItem, ...], phase: Phase, num_calls: int = 1
    ) -> Iterator[_FlatItem]:
        """Yield kernels and messages in order, unrolling or merging repeats with messages."""
        for item in items:
            if not (isinstance(item, Repeat) and self._has_routed_message(item.items)):
                yield _FlatItem(self._is_routed(item), phase, num_calls, item)
                continue
            count = int(item.count)
            num_unrolled = min(count, 1) if self.merge_repeats else count
            inner_calls = num_calls * count if self.merge_repeats else num_calls
            for _ in range(num_unrolled):
                yield from self._flatten(item.items, item.phase or phase, inner_calls)

    def _has_routed_message(self, items: tuple[SequenceItem, ...]) -> bool:
        return any(map(self._is_routed, iter_messages(items)))

    def _is_routed(self, item: SequenceItem) -> bool:
        """Return whether an item has a message that must become a separate op."""
        message = item.message if isinstance(item, OverlappedMessage) else item
        return isinstance(message, Message) and message.axis not in self.inline_axes

    def _build_message_step(self, flat_item: _FlatItem, name: str) -> _ConcurrentParts:
        """Build the concurrent ops of a message and of any kernels that overlap with it."""
        _, phase, num_calls, item = flat_item
        if isinstance(item, OverlappedMessage):
            kernels = self._get_sequence(
                name, phase, [(kernel, num_calls) for kernel in item.kernels]
            )
            message = self._get_sequence(item.message.name, phase, [(item.message, num_calls)])
            return _OpPart(message, None if self.is_blocking else "tensor"), _OpPart(kernels)
        assert isinstance(item, Message)
        return (_OpPart(self._get_sequence(item.name, phase, [(item, num_calls)])),)

    def _get_sequence(
        self, name: str, phase: Phase, items: Sequence[tuple[SequenceItem, int]]
    ) -> KernelSequence:
        """Return the cached kernel sequence of `(item, num_calls)` pairs."""
        cache_key = (name, phase, *((id(item), num_calls) for item, num_calls in items))
        if cache_key not in self._sequence_cache:
            sequence_items: list[SequenceItem] = []
            for num_calls, item_group in groupby(items, itemgetter(1)):
                run_items = tuple(item for item, _ in item_group)
                sequence_items += run_items if num_calls == 1 else [Repeat(run_items, num_calls)]
            self._sequence_cache[cache_key] = KernelSequence(name, phase, tuple(sequence_items))
        return self._sequence_cache[cache_key]
