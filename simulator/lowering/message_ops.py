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
from itertools import accumulate, groupby
from operator import itemgetter
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.primitives.workload import (
    Axis,
    KernelSequence,
    Message,
    Op,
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


def _split_workload(workload: Workload, splitter: _MessageSplitter) -> SplitWorkload:
    steps_by_sequence = {
        sequence: splitter.split(sequence) for sequence in {op.sequence for op in workload.ops}
    }
    num_parts = [sum(map(len, steps_by_sequence[op.sequence])) for op in workload.ops]
    end_indices = list(accumulate(num_parts))
    final_parts = [
        tuple(range(end - len(steps_by_sequence[op.sequence][-1]), end))
        for op, end in zip(workload.ops, end_indices, strict=True)
    ]
    ops: list[Op] = []
    placed_steps: dict[tuple[KernelSequence, tuple[int, ...]], list[_ConcurrentParts]] = {}
    # A part that moves to another stream must keep the original op's stream order.
    stream_tails: dict[tuple[int, Stream], tuple[int, ...]] = {}
    for op, final_indices in zip(workload.ops, final_parts, strict=True):
        deps = tuple(index for dep in op.dependencies for index in final_parts[dep])
        for rank in op.ranks:
            stream_tail = stream_tails.get((rank, op.stream), ())
            if len(stream_tail) > 1 or len(steps_by_sequence[op.sequence][0]) > 1:
                deps += tuple(index for index in stream_tail if index not in deps)
            stream_tails[rank, op.stream] = final_indices
        host_waits = op.blocks_host
        sequence_and_ranks = (op.sequence, op.ranks)
        if sequence_and_ranks not in placed_steps:
            steps = steps_by_sequence[op.sequence]
            placed_steps[sequence_and_ranks] = splitter.bind_to_ranks(op.sequence, steps, op.ranks)
        for concurrent_parts in placed_steps[sequence_and_ranks]:
            first_index = len(ops)
            for sequence, stream in concurrent_parts:
                ops.append(Op(op.name, op.ranks, stream or op.stream, sequence, deps, host_waits))
            # Each step waits for all concurrent parts of the previous one.
            deps = tuple(range(first_index, len(ops)))
            host_waits = False
    messages = {}
    for sequence, ranks in splitter.ranks_by_sequence.items():
        ((message, _, num_calls),) = iter_leaf_items(sequence.items, sequence.phase)
        assert isinstance(message, Message)
        sim_ranks = tuple(workload.sim_ranks[rank] for rank in ranks)
        messages[sequence] = SentMessage(message, sim_ranks, int(num_calls))
    return SplitWorkload(Workload(workload.sim_ranks, tuple(ops)), messages, splitter.merged)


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
