"""A pass cut at its messages, so that another pass can compute while they are sent.

A chunk is a run of kernels, the messages that need them, and kernels that need not wait
for these: of a backward pass, gradients of weights. They wait for nothing, and nothing
waits for them, so they are done beside the next message of their pass, or at its end.

    forward of a mixture layer        backward
    attention  -> dispatch            sum               -> combine
    experts    -> combine             experts, inputs   -> dispatch, beside weights
    sum, and so on                    attention, inputs, and so on

Source: the cut of a layer, and weights apart, DeepSeek-V3 as in NVIDIA/Megatron-LM,
megatron/core/models/common/model_chunk_schedule_plan.py
(`TransformerLayerSchedulePlan.run`). That gradients of weights go as far as the next
message, whatever it is, is ours: Megatron-LM ends a layer with those of its attention.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from rehearsal.simulator.lowering.layers.layer_passes import OperatorBackward
from rehearsal.simulator.primitives.workload import (
    Message,
    OverlappedMessage,
    Phase,
    Repeat,
    SequenceItem,
)

PhasedKernels = tuple[tuple[SequenceItem, Phase], ...]
"""Kernels in a row, each with its phase."""


class PassChunk(NamedTuple):
    """The part of a pass up to and including its next messages.

    Fields:
        messages: Depend on `kernels`. The last chunk of a pass has none.
        overlapped_kernels: Run concurrently with the messages.
    """

    kernels: PhasedKernels
    messages: tuple[Message, ...] = ()
    overlapped_kernels: PhasedKernels = ()


@dataclass(slots=True)
class PassChunker:
    """Splits the items of a pass into chunks, in execution order.

    Fields:
        kernels, messages: Contents of the open chunk.
        deferred_kernels: Weight gradients to overlap with the next messages.
    """

    phase: Phase
    chunks: list[PassChunk] = field(default_factory=list)
    kernels: list[tuple[SequenceItem, Phase]] = field(default_factory=list)
    messages: list[Message] = field(default_factory=list)
    deferred_kernels: list[tuple[SequenceItem, Phase]] = field(default_factory=list)

    def add(self, items: Iterable[SequenceItem], phase: Phase | None = None) -> None:
        """Add items that the rest of the pass depends on."""
        current_phase = phase or self.phase
        for item in items:
            if isinstance(item, Repeat) and _contains_message(item):
                for _ in range(int(item.count)):
                    self.add(item.items, item.phase or current_phase)
            elif isinstance(item, Message):
                self.messages.append(item)
            elif isinstance(item, OverlappedMessage):
                self._close_chunk()
                self.messages.append(item.message)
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
            self.kernels, self.messages, self.deferred_kernels = [], [], []


def iter_phased_items(kernels: PhasedKernels, phase: Phase) -> Iterator[SequenceItem]:
    """Yield the kernels, wrapping those of another phase in a `Repeat`."""
    for run_phase, run_items in groupby(kernels, key=itemgetter(1)):
        items = tuple(item for item, _ in run_items)
        if run_phase == phase:
            yield from items
        else:
            yield Repeat(items, 1, run_phase)


def _contains_message(item: Repeat) -> bool:
    return any(
        _contains_message(inner)
        if isinstance(inner, Repeat)
        else isinstance(inner, Message | OverlappedMessage)
        for inner in item.items
    )
