"""What follows what in a schedule, whatever its passes do.

Most passes compute, and send their output to the next stage. What becomes of them is
the same for all models, and written out once for a schedule; a step of some model then
only says what they do.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.primitives.schedules.actions import Action, Schedule
from rehearsal.simulator.primitives.workload import Stream

_LONGEST = 20_000  # passes of a schedule that is worth its memory


class PlainOp(NamedTuple):
    """A pass or a send, as a draft has it, but for what it does.

    Fields:
        name, stream, after, host_waits: as of a draft.
        place: of what it does among the works of its rank.
    """

    name: str
    stream: Stream
    after: tuple[Hashable, ...]
    host_waits: bool
    place: int


class PlainPasses(NamedTuple):
    """The first passes of a rank, and their sends.

    Fields:
        keys: of the ops.
        ops: in order.
        works: what they do, each once: a pass, or what one sends to another.
        before: what the rank's next pass waits for.
    """

    keys: tuple[Hashable, ...]
    ops: tuple[PlainOp, ...]
    works: tuple[tuple[Action, Action | None], ...]
    before: tuple[Hashable, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Links:
    """What passes of a schedule receive and send.

    Fields:
        rows: of the schedule.
        places: the rank that runs each pass.
        sources: what each pass receives its input from, if it is no end: a pass of its
            own rank, or the send behind one of another.
        sends: who receives what a pass sends to another rank.
    """

    rows: Schedule
    places: Mapping[Action, int]
    sources: Mapping[Action, tuple[Hashable, ...]]
    sends: Mapping[Action, Action]
    _plain: dict[tuple[object, ...], PlainPasses] = field(default_factory=dict)

    def plain_passes(
        self, rank: int, number: int, *, is_waiting: bool, is_single: bool
    ) -> PlainPasses:
        """The first passes of a rank.

        Args:
            rank: of the pipeline.
            number: of passes [1].
            is_waiting: whether the rank goes on only when what it sends has arrived.
            is_single: whether there is no other rank.
        """
        key = (rank, number, is_waiting, is_single)
        if key not in self._plain:
            self._plain[key] = self._new_plain_passes(*key)
        return self._plain[key]

    def _new_plain_passes(
        self, rank: int, number: int, is_waiting: bool, is_single: bool
    ) -> PlainPasses:
        ops: dict[Hashable, PlainOp] = {}
        works: dict[Hashable, tuple[Action, Action | None]] = {}
        places: dict[Hashable, int] = {}
        before: tuple[Hashable, ...] = ()
        for action in self.rows[rank][:number]:
            stage, kind, _ = action
            after = (*self.sources.get(action, ()), *before)
            waits = is_waiting or (is_single and kind == "F")
            place = places.setdefault((stage, kind), len(places))
            works.setdefault((stage, kind), (action, None))
            ops[action] = PlainOp(str(action), "compute", after, waits, place)
            before = ()
            if target := self.sends.get(action):
                sent = ("send", action)
                place = places.setdefault(("send", stage, kind), len(places))
                works.setdefault(("send", stage, kind), (action, target))
                name, stream = f"send {action}", stream_of(action)
                ops[sent] = PlainOp(name, stream, (action,), False, place)
                before = (sent,) if is_waiting else ()
        return PlainPasses(
            tuple(ops), tuple(ops.values()), tuple(works.values()), before
        )


def stream_of(action: Action) -> Stream:
    """Stream on which a pass sends its output."""
    return "send-forward" if action.kind == "F" else "send-backward"


def links_of(rows: Schedule) -> Links:
    """What passes receive and send; the same object for equal schedules."""
    is_long = sum(map(len, rows)) > _LONGEST
    return (_links.__wrapped__ if is_long else _links)(rows)


@lru_cache(maxsize=64)
def _links(rows: Schedule) -> Links:
    places = {action: rank for rank, row in enumerate(rows) for action in row}
    sources: dict[Action, tuple[Hashable, ...]] = {}
    sends: dict[Action, Action] = {}
    for action, rank in places.items():
        if action.kind == "W":
            sources[action] = (action._replace(kind="I"),)
            continue
        target = _next_pass(places, action)
        if target is None:
            continue
        if places[target] == rank:
            sources[target] = (action,)
        else:
            sources[target] = (("send", action),)
            sends[action] = target
    return Links(rows, places, sources, sends)


def _next_pass(places: Mapping[Action, int], action: Action) -> Action | None:
    """Pass that takes the output of an F, B or I; None at the ends.

    Backward passes of the stages may be whole or in parts.
    """
    stage, kind, microbatch = action
    if kind == "F":
        following = Action(stage + 1, "F", microbatch)
        return following if following in places else None
    for kind in ("B", "I"):
        following = Action(stage - 1, kind, microbatch)
        if following in places:
            return following
    return None
