"""What follows what in a schedule, whatever its passes do.

Most passes are plain: they compute, and send their output to the next stage. A run of
them is emitted as one entry. Its ops are the same for all models, so they are written
out only for an outline that is not cached.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, Kind, Row, Schedule
from rehearsal.simulator.primitives.workload import Stream

_LONGEST = 20_000  # passes of a schedule that is worth its memory

OutlinedOp = tuple[str, tuple[int, ...], Stream, int, tuple[int, ...], bool]
"""One op's entry in each column of an `Outline`."""

_Pass = tuple[int, Kind, int]  # equal to an `Action`, and quicker to make


@dataclass(frozen=True, slots=True, eq=False)
class Links:
    """What passes of a schedule receive and send.

    Fields:
        rows: of the schedule.
        places: the rank that runs each pass.
        sources: what each pass receives its input from, if it is no end: a pass of its
            own rank, or the send behind one of another.
        receivers: of the passes that send to another rank, that rank.
    """

    rows: Schedule
    places: Mapping[_Pass, int]
    sources: Mapping[_Pass, tuple[Hashable]]
    receivers: Mapping[_Pass, int]
    _last: dict[int, Row] = field(default_factory=dict)
    _distinct: dict[tuple[int, int, int], Row] = field(default_factory=dict)

    def last_gradients(self, rank: int) -> Row:
        """Passes after which each stage's gradients are complete on a rank."""
        if rank not in self._last:
            self._last[rank] = tuple(last_gradients(self.rows[rank]).values())
        return self._last[rank]

    def distinct(self, rank: int, start: int, stop: int) -> Row:
        """One pass per stage and kind in a slice of a row, in order of appearance."""
        key = (rank, start, stop)
        if key not in self._distinct:
            found = {action[:2]: action for action in self.rows[rank][start:stop]}
            self._distinct[key] = tuple(found.values())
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
        is_awaited = self.is_waiting and last in self.links.receivers
        return (("send", last),) if is_awaited else ()

    def keys(self) -> list[Hashable]:
        """Keys of the ops, in order."""
        keys: list[Hashable] = []
        receivers = self.links.receivers
        for action in self.links.rows[self.rank][self.start : self.stop]:
            keys.append(action)
            if action in receivers:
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
                next(unused) if action in links.receivers else None,
                stream_of(action),
            )
            for action in links.distinct(rank, start, stop)
        }
        ranks, sources = (rank,), links.sources
        before = tuple(map(number_of, keys_before))
        for action in links.rows[rank][start:stop]:
            stage, kind, microbatch = action
            place, waits, sent, stream = kinds[stage, kind]
            name, source = f"{stage}{kind}{microbatch}", sources.get(action)
            after = (number_of(source[0]), *before) if source else before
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
        places.update(dict.fromkeys(row, rank))
    sources: dict[_Pass, tuple[Hashable]] = {}
    receivers: dict[_Pass, int] = {}
    for action, rank in places.items():
        stage, kind, microbatch = action
        if kind == "W":
            sources[action] = ((stage, "I", microbatch),)
            continue
        target: _Pass = (stage + 1, "F", microbatch)
        if kind != "F":  # the backward of the stage before may be whole or in parts
            target = (stage - 1, "B", microbatch)
            if target not in places:
                target = (stage - 1, "I", microbatch)
        receiver = places.get(target)
        if receiver == rank:
            sources[target] = (action,)
        elif receiver is not None:
            sources[target] = (("send", action),)
            receivers[action] = receiver
    return Links(rows, places, sources, receivers)
