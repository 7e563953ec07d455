"""The communication-buffer memory during each part of a forward or backward pass."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.units import Bytes


class LiveBuffers(NamedTuple):
    """The communication-buffer bytes in use while a pass runs through an FSDP unit.

    Fields:
        before_prefetch: Before the next units are prefetched.
        during_compute: While its kernels run, without its own weight gradients.
        during_reduce: While those gradients are reduced.
        during_copy_out: While FSDP2 copies the unit out of its all-gather buffer.
    """

    before_prefetch: Bytes
    during_compute: Bytes
    during_reduce: Bytes
    during_copy_out: Bytes = 0.0


class PassSegment(NamedTuple):
    """Consecutive layers of a forward or backward pass, and the buffer memory they hold.

    Fields:
        layer_range: First and last layer index in the stage; None for all layers.
        has_separate_wgrads: Whether `buffer_bytes` excludes new weight gradients.
        live_buffers: How much of `buffer_bytes` is in use when; None if always all of it.
    """

    action: Action
    layer_range: tuple[int, int] | None
    buffer_bytes: Bytes
    has_separate_wgrads: bool = True
    live_buffers: LiveBuffers | None = None


SegmentFields = tuple[tuple[int, int] | None, Bytes, bool, LiveBuffers | None]
"""The fields of a `PassSegment` after its action."""


class SegmentTable(NamedTuple):
    """The `PassSegment`s of a rank in execution order, stored once for all micro-batches.

    Fields:
        actions: The forward or backward pass of each segment.
        distinct: The segments without repeats that differ only in micro-batch.
        indices: The index of each segment in `distinct`.
    """

    actions: Sequence[Action]
    distinct: Sequence[PassSegment]
    indices: Sequence[int]

    @classmethod
    def build(
        cls, actions: Sequence[Action], segment_fields: Iterable[SegmentFields]
    ) -> SegmentTable:
        """Build a deduplicated `SegmentTable` from parallel lists of actions and field values."""
        distinct = list[PassSegment]()
        indices = []
        index_by_key: dict[Hashable, int] = {}
        for action, segment_values in zip(actions, segment_fields, strict=True):
            # The key has the action's stage and kind, but not its micro-batch.
            index = index_by_key.setdefault(
                (action[0], action[1], segment_values), len(index_by_key)
            )
            if index == len(distinct):
                distinct.append(PassSegment(action, *segment_values))
            indices.append(index)
        return cls(actions, distinct, indices)

    def iter_segments(self) -> Iterator[PassSegment]:
        """Yield each `PassSegment` in execution order, with its own micro-batch."""
        for action, index in zip(self.actions, self.indices, strict=True):
            yield PassSegment(action, *self.distinct[index][1:])
