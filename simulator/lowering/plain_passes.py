"""What follows what in a schedule, whatever its passes do.

Most passes are plain: they compute, and send their output to the next stage. A run of
them is emitted as one entry. Its ops are the same for all models, so they are written
out only for an outline that is not cached.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, repeat
from operator import itemgetter
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, Kind, Row, Schedule
from rehearsal.simulator.primitives.workload import Label, Stream

_LONGEST = 20_000  # passes of a schedule that is worth its memory

_STAGE_AND_KIND = itemgetter(0, 1)

OutlinedOp = tuple[Label, tuple[int, ...], Stream, int, tuple[int, ...], bool]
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
    _distinct: dict[tuple[int, int, int], Mapping[Action, int | None]] = field(default_factory=dict)

    def receiver(self, action: Action) -> int | None:
        """The other rank to which a pass sends its output, if any."""
        stage, kind, microbatch = action
        if kind == "W":
            return None
        target = (
            (stage + 1, kind, microbatch) if kind == "F" else self._backward(stage - 1, microbatch)
        )
        rank = self.places.get(target)
        return None if rank == self.places[action] else rank

    def source(self, action: Action, rank: int) -> tuple[Hashable, ...]:
        """Key of what gives a rank's pass its input: its own pass, a send, or none."""
        stage, kind, microbatch = action
        if kind == "W":
            return ((stage, "I", microbatch),)
        sender = (
            (stage - 1, kind, microbatch) if kind == "F" else self._backward(stage + 1, microbatch)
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


class Numbers(dict[Hashable, int]):
    """The number of the op with each key.

    Fields:
        following: of each plain pass, the number after those of the pass and its send.
    """

    def __init__(self) -> None:
        super().__init__()
        self.following: dict[_Pass, int] = {}

    def __missing__(self, key: tuple[str, _Pass]) -> int:
        """The number of a plain pass's send, which is not listed."""
        if key[0] != "send":
            raise KeyError(key)
        return self.following[key[1]] - 1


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

    def number(self, numbers: Numbers, first: int) -> int:
        """Number the ops from `first` on; return the number after the last."""
        row = self.links.rows[self.rank][self.start : self.stop]
        distinct = self.links.distinct(self.rank, self.start, self.stop)
        counts = {action[:2]: 1 if to is None else 2 for action, to in distinct.items()}
        of_row = map(counts.__getitem__, map(_STAGE_AND_KIND, row))
        starts = list(accumulate(of_row, initial=first))
        numbers.update(zip(row, starts, strict=False))
        numbers.following.update(zip(row, starts[1:], strict=True))
        return starts[-1]

    def append_to(self, ops: list[OutlinedOp], places: Sequence[int], numbers: Numbers) -> None:
        """Write out the ops.

        Args:
            ops: of the step so far.
            places: index of the body of each distinct pass, and then of its send.
            numbers: of all ops.
        """
        links, rank, start, stop, keys_before, is_waiting, is_single = self
        unused = iter(places)
        kinds = {
            action[:2]: (
                next(unused),
                is_waiting or (is_single and action.kind == "F"),
                None if receiver is None else next(unused),
                stream_of(action),
                action.stage - 1 if action.kind == "F" else action.stage + 1,
            )
            for action, receiver in links.distinct(rank, start, stop).items()
        }
        ranks, number_of, following = (rank,), numbers.__getitem__, numbers.following
        before = tuple(map(number_of, keys_before))
        for action in links.rows[rank][start:stop]:
            stage, kind, microbatch = action
            place, waits, sent, stream, sender = kinds[stage, kind]
            # Most inputs come from the last op of a plain pass of the same kind.
            if kind != "W" and (end := following.get((sender, kind, microbatch))):
                after = (end - 1,) + before  # noqa: RUF005 - faster
            else:
                after = (*map(number_of, links.source(action, rank)), *before)
            ops.append((action, ranks, "compute", place, after, waits))
            before = ()
            if sent is not None:
                number = len(ops)
                ops.append((None, ranks, stream, sent, (number - 1,), False))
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
