"""What follows what in a schedule, whatever its passes do.

Most passes are plain: they compute, and send their output to the next stage. A run of
them is emitted as one entry. Its ops are the same for all models, so they are written
out only for an outline that is not cached.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import repeat
from operator import itemgetter
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, Kind, Row, Schedule
from rehearsal.simulator.primitives.workload import Stream

_LONGEST = 20_000  # passes of a schedule that is worth its memory

_STAGE_AND_KIND = itemgetter(0, 1)

OutlinedOp = tuple[str, tuple[int, ...], Stream, int, tuple[int, ...], bool]
"""One op's entry in each column of an `Outline`."""

_Pass = tuple[int, Kind, int]  # equal to an `Action`, and quicker to make


@dataclass(frozen=True, slots=True, eq=False)
class Links:
    """What passes of a schedule receive and send.

    Fields:
        rows: of the schedule.
        places: the rank that runs each pass.
    """

    rows: Schedule
    places: Mapping[_Pass, int]
    _last: dict[int, Row] = field(default_factory=dict)
    _distinct: dict[tuple[int, int, int], Mapping[Action, int | None]] = field(
        default_factory=dict
    )

    def receiver(self, action: Action) -> int | None:
        """The other rank to which a pass sends its output, if any."""
        stage, kind, microbatch = action
        if kind == "W":
            return None
        target = (
            (stage + 1, kind, microbatch)
            if kind == "F"
            else self._backward(stage - 1, microbatch)
        )
        rank = self.places.get(target)
        return None if rank == self.places[action] else rank

    def source(self, action: Action, rank: int) -> tuple[Hashable, ...]:
        """Key of what gives a rank's pass its input: its own pass, a send, or none."""
        stage, kind, microbatch = action
        if kind == "W":
            return ((stage, "I", microbatch),)
        sender = (
            (stage - 1, kind, microbatch)
            if kind == "F"
            else self._backward(stage + 1, microbatch)
        )
        place = self.places.get(sender)
        if place is None:
            return ()
        return (sender,) if place == rank else (("send", sender),)

    def _backward(self, stage: int, microbatch: int) -> _Pass:
        """The pass that computes input gradients: a whole backward, or its part."""
        whole: _Pass = (stage, "B", microbatch)
        return whole if whole in self.places else (stage, "I", microbatch)

    def last_gradients(self, rank: int) -> Row:
        """Passes after which each stage's gradients are complete on a rank."""
        if rank not in self._last:
            self._last[rank] = tuple(last_gradients(self.rows[rank]).values())
        return self._last[rank]

    def distinct(self, rank: int, start: int, stop: int) -> Mapping[Action, int | None]:
        """One pass per stage and kind in a slice of a row, each with its receiver."""
        key = (rank, start, stop)
        if key not in self._distinct:
            row = self.rows[rank][start:stop]
            found = dict(zip(map(_STAGE_AND_KIND, row), row, strict=True)).values()
            self._distinct[key] = {action: self.receiver(action) for action in found}
        return self._distinct[key]


class PlainPasses(NamedTuple):
    """Consecutive plain passes of a rank, and their sends.

    Fields:
        links: of the schedule.
        rank: of the pipeline.
        start, stop: the slice of the rank's row.
        before: what the first pass waits for, besides its input.
        is_waiting: whether the rank goes on only when what it sends has arrived.
        is_single: whether there is no other rank.
    """

    links: Links
    rank: int
    start: int
    stop: int
    before: tuple[Hashable, ...]
    is_waiting: bool
    is_single: bool

    @property
    def behind(self) -> tuple[Hashable, ...]:
        """What the rank's next pass waits for."""
        last = self.links.rows[self.rank][self.stop - 1]
        is_awaited = self.is_waiting and self.links.receiver(last) is not None
        return (("send", last),) if is_awaited else ()

    def keys(self) -> list[Hashable]:
        """Keys of the ops, in order."""
        keys: list[Hashable] = []
        distinct = self.links.distinct(self.rank, self.start, self.stop)
        sending = {action[:2] for action, to in distinct.items() if to is not None}
        for action in self.links.rows[self.rank][self.start : self.stop]:
            keys.append(action)
            if _STAGE_AND_KIND(action) in sending:
                keys.append(("send", action))
        return keys

    def append_to(
        self,
        ops: list[OutlinedOp],
        places: Sequence[int],
        number_of: Callable[[Hashable], int],
    ) -> None:
        """Write out the ops.

        Args:
            ops: of the step so far.
            places: index of the body of each distinct pass, and then of its send.
            number_of: the op with a key.
        """
        links, rank, start, stop, keys_before, is_waiting, is_single = self
        unused = iter(places)
        kinds = {
            action[:2]: (
                next(unused),
                is_waiting or (is_single and action.kind == "F"),
                None if receiver is None else next(unused),
                stream_of(action),
                f"{action.stage}{action.kind}",
            )
            for action, receiver in links.distinct(rank, start, stop).items()
        }
        ranks, source_of = (rank,), links.source
        before = tuple(map(number_of, keys_before))
        for action in links.rows[rank][start:stop]:
            stage, kind, microbatch = action
            place, waits, sent, stream, prefix = kinds[stage, kind]
            name, source = f"{prefix}{microbatch}", source_of(action, rank)
            after = (number_of(source[0]),) + before if source else before  # noqa: RUF005 - faster
            ops.append((name, ranks, "compute", place, after, waits))
            before = ()
            if sent is not None:
                number = len(ops)
                ops.append((f"send {name}", ranks, stream, sent, (number - 1,), False))
                if is_waiting:
                    before = (number,)


def last_gradients(row: Row) -> dict[int, Action]:
    """Pass after which each stage's gradients are complete on a rank."""
    return {action.stage: action for action in row if action.kind in {"B", "W"}}


def stream_of(action: Action) -> Stream:
    """Stream on which a pass sends its output."""
    return "send-forward" if action.kind == "F" else "send-backward"


def links_of(rows: Schedule) -> Links:
    """What passes receive and send; the same object for equal schedules."""
    is_long = sum(map(len, rows)) > _LONGEST
    return (_links.__wrapped__ if is_long else _links)(rows)


@lru_cache(maxsize=64)
def _links(rows: Schedule) -> Links:
    places: dict[_Pass, int] = {}
    for rank, row in enumerate(rows):
        places.update(zip(row, repeat(rank)))
    return Links(rows, places)
