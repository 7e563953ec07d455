"""A rank's passes, split into segments with their communication buffers."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, RankSchedule
from rehearsal.topologies.units import Bytes


class LiveBuffers(NamedTuple):
    """The buffer bytes in use during the backward pass of an FSDP unit.

    Fields:
        before_prefetch: Before the pre-backward hook prefetches the next units.
        during_compute: Excludes the unit's own weight gradients.
        during_reduce: While those gradients are reduced.
    """

    before_prefetch: Bytes
    during_compute: Bytes
    during_reduce: Bytes


class PassSegment(NamedTuple):
    """A pass, or consecutive layers of one, with its communication buffers.

    Fields:
        layer_range: First and last layer index in the stage; None for all layers.
        has_separate_wgrads: Whether `buffer_bytes` excludes new weight gradients.
        live_buffers: The buffers in use; None if all of them always are.
    """

    action: Action
    layer_range: tuple[int, int] | None
    buffer_bytes: Bytes
    has_separate_wgrads: bool = True
    live_buffers: LiveBuffers | None = None


SegmentFields = tuple[tuple[int, int] | None, Bytes, bool, LiveBuffers | None]
"""The fields of a `PassSegment` after its action."""


class SegmentTable(NamedTuple):
    """A rank's segments in order, deduplicated across micro-batches.

    Fields:
        actions: The pass of each segment.
        distinct: One representative of the segments that differ only in micro-batch.
        indices: The index of each segment in `distinct`.
    """

    actions: Sequence[Action]
    distinct: Sequence[PassSegment]
    indices: Sequence[int]

    @classmethod
    def build(
        cls, actions: Sequence[Action], segment_fields: Iterable[SegmentFields]
    ) -> SegmentTable:
        """Build the table from each segment's action and remaining fields."""
        distinct, indices = list[PassSegment](), []
        index_by_key: dict[Hashable, int] = {}
        for action, fields in zip(actions, segment_fields, strict=True):
            # The key has the action's stage and kind, but not its micro-batch.
            index = index_by_key.setdefault((action[0], action[1], fields), len(index_by_key))
            if index == len(distinct):
                distinct.append(PassSegment(action, *fields))
            indices.append(index)
        return cls(actions, distinct, indices)

    def iter_segments(self) -> Iterator[PassSegment]:
        """Yield all segments in order."""
        for action, index in zip(self.actions, self.indices, strict=True):
            yield PassSegment(action, *self.distinct[index][1:])


def unsplit_segments(rank_schedule: RankSchedule, buffer_bytes: Bytes = 0.0) -> SegmentTable:
    """Return one segment per pass, all with the same buffer size."""
    fields = (None, buffer_bytes, True, None)
    return SegmentTable.build(rank_schedule, [fields] * len(rank_schedule))
