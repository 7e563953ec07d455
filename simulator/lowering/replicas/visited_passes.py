"""A rank's schedule as memory follows it: passes, or parts of them, and messages."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, Row
from rehearsal.topologies.units import Bytes


class LiveBuffers(NamedTuple):
    """Buffers in use during the backward of an FSDP unit [B each].

    Fields:
        starting: before the unit's pre-backward hook prefetches the next ones.
        computing: while it computes, without its own weight gradients.
        reducing: while it reduces those.
    """

    starting: Bytes
    computing: Bytes
    reducing: Bytes


class Visited(NamedTuple):
    """A pass, or consecutive layers of one, and what messages take meanwhile.

    Fields:
        action: the pass.
        layers: the first and the last of them in their stage; None for all.
        buffers: of messages [B].
        has_fresh: whether gradients of weights are not among those.
        live: those of the buffers that are in use; None if all always are.
    """

    action: Action
    layers: tuple[int, int] | None
    buffers: Bytes
    has_fresh: bool = True
    live: LiveBuffers | None = None


Details = tuple[tuple[int, int] | None, Bytes, bool, LiveBuffers | None]
"""The fields of `Visited` behind its action."""


class Visits(NamedTuple):
    """A rank's visits in order; those that differ only in micro-batch are held once.

    Fields:
        actions: the pass of each visit.
        distinct: the first of each set of such visits.
        places: index of each visit in `distinct`.
    """

    actions: Sequence[Action]
    distinct: Sequence[Visited]
    places: Sequence[int]

    @classmethod
    def of(cls, actions: Sequence[Action], details: Iterable[Details]) -> Visits:
        """Visits, given the pass of each and its other fields."""
        distinct, places = list[Visited](), []
        known: dict[Hashable, int] = {}
        for action, rest in zip(actions, details, strict=True):
            place = known.setdefault((action[0], action[1], rest), len(known))
            if place == len(distinct):
                distinct.append(Visited(action, *rest))
            places.append(place)
        return cls(actions, distinct, places)

    def each(self) -> Iterator[Visited]:
        """All visits."""
        for action, place in zip(self.actions, self.places, strict=True):
            yield Visited(action, *self.distinct[place][1:])


@lru_cache(maxsize=256)
def whole_passes(row: Row, buffers: Bytes = 0.0) -> Visits:
    """Whole passes, all beside the same buffers."""
    return Visits.of(row, [(None, buffers, True, None)] * len(row))
