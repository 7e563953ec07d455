"""Overlap a forward and a backward pass by alternating their chunks.

Each pass is split at its messages. A chunk consists of kernels, the messages that depend on them,
and weight-gradient kernels that overlap with these messages. The GPU alternates between the chunks
of both passes until one finishes, and then runs the rest of the other. Messages run in order on a
separate stream. For MoE layers this is the schedule of DeepSeek-V3:

    compute    B sum | F attention | B experts | F experts | B attention, sum | F sum …
    exchange         | B combine   | F dispatch| B dispatch| F combine        | B …

The backward pass goes first, because its block starts with a message to the experts. A pass starts
when its input has arrived and earlier chunks are done. With blocking receives, the host waits for
both inputs before it launches either pass. A pass sends its output to the next stage when it
finishes.

Assumes: chunks alternate regardless of their length, in a fixed host order. All messages take part,
including tensor-parallel ones. A pass without messages is a single chunk that runs after the first
chunk of the other pass. Weight gradients are deferred to the next message of any kind, whereas
Megatron-LM ends a layer with those of its attention.

Limits: a pair runs sequentially if either pass all-gathers parameters, reduces gradients between
layers or recomputes early.

Source: DeepSeek-V3, arXiv:2412.19437, section 3.2.1, from memory; the same order is in
NVIDIA/Megatron-LM, megatron/core/models/common/model_chunk_schedule_plan.py
(`TransformerLayerSchedulePlan.run`), and in words in Ascend/MindSpeed,
docs/features/megatron_moe/megatron-moe-fb-overlap.md.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, islice, zip_longest
from operator import itemgetter
from typing import NamedTuple

from rehearsal.models.records import record
from rehearsal.simulator.lowering.layers.fp8_amax_reduction import build_amax_all_reduces
from rehearsal.simulator.lowering.layers.layer_passes import OperatorBackward
from rehearsal.simulator.lowering.op_emitter import OpEmitter
from rehearsal.simulator.lowering.op_runs import PlacedRun, RunOp, RunPass
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    OverlappedMessage,
    Phase,
    Repeat,
    SequenceItem,
    iter_messages,
)

PhasedKernels = tuple[tuple[SequenceItem, Phase], ...]
"""Consecutive kernels, each with its phase."""


class PassChunk(NamedTuple):
    """Consecutive kernels of a forward or backward pass, and the messages that follow them.

    Fields:
        messages: Depend on `kernels`. The last chunk of a pass has none.
        overlapped_kernels: Run concurrently with the messages.
    """

    kernels: PhasedKernels
    messages: tuple[Message, ...] = ()
    overlapped_kernels: PhasedKernels = ()


@dataclass(slots=True)
class PassChunker:
    """Splits a forward or backward pass into chunks that each end with communication.

    Fields:
        kernels, messages: Contents of the chunk being built.
        deferred_kernels: Weight-gradient kernels to overlap with the next messages.
    """

    phase: Phase
    chunks: list[PassChunk] = field(default_factory=list)
    kernels: list[tuple[SequenceItem, Phase]] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)
    deferred_kernels: list[tuple[SequenceItem, Phase]] = field(default_factory=list)

    def add(self, items: Iterable[SequenceItem], phase: Phase | None = None) -> None:
        """Append kernels and messages that the rest of the pass depends on."""
        current_phase = phase or self.phase
        for item in items:
            if isinstance(item, Repeat) and any(iter_messages(item.items)):
                for _ in range(int(item.count)):
                    self.add(item.items, item.phase or current_phase)
            elif isinstance(item, Message):
                self.messages.append(item)
            elif isinstance(item, OverlappedMessage):
                self._close_chunk()
                self.messages.append(item.message)
                # The message's own kernels go before the weight gradients deferred so far.
                self.deferred_kernels[:0] = [(kernel, current_phase) for kernel in item.kernels]
                self._close_chunk()
            else:
                self._close_chunk()
                self.kernels.append((item, current_phase))

    def add_gradients(self, operator_backwards: Iterable[OperatorBackward]) -> None:
        """Add a layer's backward pass, deferring its weight-gradient kernels."""
        for dgrad_items, wgrad_kernels in operator_backwards:
            self.add(dgrad_items)
            # Weight gradients read the all-gather's result, so they cannot overlap it.
            if any(message.pattern == "all-gather" for message in self.messages):
                self._close_chunk()
            self.deferred_kernels += ((kernel, self.phase) for kernel in wgrad_kernels)

    def finish(self) -> tuple[PassChunk, ...]:
        """Close the last chunk and return all chunks."""
        self._close_chunk()
        final_kernels = (*self.kernels, *self.deferred_kernels)
        return (*self.chunks, PassChunk(final_kernels))

    def _close_chunk(self) -> None:
        """Close the open chunk if it has messages."""
        if self.messages:
            overlapped = tuple(self.deferred_kernels)
            self.chunks.append(PassChunk(tuple(self.kernels), tuple(self.messages), overlapped))
            self.kernels = []
            self.messages = []
            self.deferred_kernels = []


class OverlappedPass(NamedTuple):
    """A forward or backward pass that overlaps another; `deps` apply to its first chunk."""

    action: Action
    deps: tuple[Hashable, ...]
    chunks: tuple[PassChunk, ...]

    @property
    def phase(self) -> Phase:
        """The phase, forward or backward, that determines the CPU launch overheads."""
        return "forward" if self.action.kind == "F" else "backward"


@record()
class PassChunkCache:
    """Caches each stage's forward and backward pass, split into chunks at its messages."""

    plan: ResolvedPlan
    stages: tuple[LoweredStage, ...]
    cache: dict[tuple[int, bool], tuple[PassChunk, ...]] = field(default_factory=dict)

    def get_chunks(self, action: Action) -> tuple[PassChunk, ...]:
        """Return the chunks of a forward or a full backward pass."""
        is_forward = action.kind == "F"
        key = (action.stage, is_forward)
        if key not in self.cache:
            self.cache[key] = self._split_pass(self.stages[action.stage], is_forward=is_forward)
        return self.cache[key]

    def has_messages(self, *actions: Action) -> bool:
        """Return whether any of the passes contains a message."""
        return any(len(self.get_chunks(action)) > 1 for action in actions)

    def _split_pass(self, lowered: LoweredStage, *, is_forward: bool) -> tuple[PassChunk, ...]:
        chunker = PassChunker("forward" if is_forward else "backward")
        if is_forward or self.plan.stage_times is not None:
            chunker.add(lowered.sequences["F" if is_forward else "B"].items)
            return chunker.finish()
        chunker.add(lowered.backward_prologue)
        for passes in reversed(lowered.passes_per_layer()):
            chunker.add_gradients(passes.operator_backwards)
        _, amax_messages = build_amax_all_reduces(self.plan, lowered.stage)
        chunker.add(amax_messages)
        return chunker.finish()


def emit_overlapped_pair(
    emitter: OpEmitter,
    rank: int,
    forward: OverlappedPass,
    backward: OverlappedPass,
    *,
    host_waits: bool,
) -> Iterator[Action]:
    """Emit the chunks of two passes alternately, yielding each finished pass.

    With `host_waits`, the host launches neither pass until both are ready.
    """
    pair = (backward, forward) if len(backward.chunks) > 1 else (forward, backward)
    deps = [overlapped.deps for overlapped in pair]
    if host_waits:
        deps[0] += deps[1]
    # The caller sends the output of the pass that finishes first, so the ops form two runs.
    earlier = 0 if len(pair[0].chunks) <= len(pair[1].chunks) else 1
    later = 1 - earlier
    num_early_turns = 2 * len(pair[earlier].chunks) - later
    names = [str(overlapped.action) for overlapped in pair]
    keys: list[Hashable] = [overlapped.action for overlapped in pair]
    keys[later] = ("unfinished", pair[later].action)
    stages = forward.action.stage, backward.action.stage

    def emit_turns(start: int, stop: int | None) -> None:
        list_ops = partial(_iter_turn_ops, emitter, pair, start, stop)
        run = emitter.get_or_build_run((stages, start), list_ops)
        passes = tuple(map(RunPass, names, deps, keys))
        emitter.emit_run(PlacedRun(run, rank, passes, host_waits and not start))

    emit_turns(0, num_early_turns)
    yield pair[earlier].action
    if num_early_turns > later:  # the other pass has had a turn
        deps[later] = (keys[later],)
    keys[later] = pair[later].action
    emit_turns(num_early_turns, None)
    yield pair[later].action


def _iter_turn_ops(
    emitter: OpEmitter, pair: Sequence[OverlappedPass], start: int, stop: int | None
) -> Iterator[RunOp]:
    """Yield the ops of some turns. In each, one pass runs its next chunk."""
    chunk_pairs = zip_longest(*(overlapped.chunks for overlapped in pair))
    turns = (
        (owner, chunk) for chunks in chunk_pairs for owner, chunk in enumerate(chunks) if chunk
    )
    for owner, chunk in islice(turns, start, stop):
        phase = pair[owner].phase
        yield RunOp(owner, "", "compute", _get_kernel_sequence(emitter, chunk.kernels, phase))
        if chunk.messages:
            name = chunk.messages[0].name
            sequence_key = ("messages", *chunk.messages)
            sequence = emitter.get_sequence(sequence_key, name, "message", *chunk.messages)
            yield RunOp(owner, f"{name} of ", "exchange", sequence)
        if chunk.overlapped_kernels:
            sequence = _get_kernel_sequence(emitter, chunk.overlapped_kernels, phase)
            yield RunOp(owner, "", "compute", sequence, is_chained=False)


def _get_kernel_sequence(
    emitter: OpEmitter, kernels: PhasedKernels, phase: Phase
) -> KernelSequence:
    """Return the cached kernel sequence of `kernels`, which identical layers share.

    Keying by `id` is safe because the cached sequence keeps the items alive.
    """
    cache_key = ("kernels", phase, *((id(item), item_phase) for item, item_phase in kernels))
    if cache_key not in emitter.sequences:
        items: list[SequenceItem] = []
        for run_phase, run in groupby(kernels, key=itemgetter(1)):
            run_items = tuple(item for item, _ in run)
            # A `Repeat` of 1 only switches its kernels to another phase.
            items += run_items if run_phase == phase else [Repeat(run_items, 1, run_phase)]
        name = f"part of a {phase} pass"
        emitter.sequences[cache_key] = KernelSequence(name, phase, tuple(items))
    return emitter.sequences[cache_key]
