"""When a rank's units are gathered, dropped and reduced, along its schedule.

A rank visits the parts of each pass in order. Before a visit that needs parameters
which are not there, its unit is gathered. A unit is dropped after its forward, but for
one whose backward follows at once, and after its backward; torch's pipelines do it
after every forward and no backward. A pass in which nothing is gathered or reduced is
one visit.

Source: of torch's pipelines, `PipelineStage.backward_maybe_with_nosync` of torch 2.13
(`set_reshard_after_backward(False)`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterator, Mapping
from functools import lru_cache
from itertools import accumulate, groupby, pairwise, zip_longest
from operator import attrgetter
from typing import NamedTuple

from rehearsal.simulator.lowering.plain_passes import last_gradients
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding
from rehearsal.simulator.lowering.replicas.sharding.units import Part, Unit
from rehearsal.simulator.primitives.schedules.actions import Action, Kind, Row
from rehearsal.topologies.units import Bytes, Count

_NEEDING: dict[int, tuple[Kind, ...]] = {0: (), 1: ("F",), 2: ("F",), 3: ("F", "B", "I")}


class Visit(NamedTuple):
    """One part of a pass, or a whole pass.

    Fields:
        action: the pass.
        part: of its stage; None for all of it.
        is_gathered: whether the part's unit is gathered for it.
        is_reduced: whether the unit's gradients are reduced after it.
        held: parameters of the gathered units that are there during it [1].
        summed: whole gradients that wait for a last micro-batch, from ZeRO-2 on [1].
    """

    action: Action
    part: Part | None
    is_gathered: bool
    is_reduced: bool
    held: Count = 0.0
    summed: Count = 0.0


def visits_of(rule: Sharding, row: Row, parts: Mapping[int, tuple[Part, ...]]) -> tuple[Visit, ...]:
    """Visits of a rank, in order.

    Args:
        rule: how states are divided.
        row: the rank's schedule.
        parts: of its stages, in forward order.
    """
    ends = _ends(row) if rule.is_reduced_in_runs else last_gradients(row).values()
    last, is_calm = frozenset(ends), _is_calm(rule, parts)
    is_dropping = any(part.unit.stage == 3 for own in parts.values() for part in own)
    under_way: dict[int, set[int]] = {stage: set() for stage in parts}
    state = _State(frozenset(), frozenset())
    known = _known_walks(rule, *parts.items())
    visits = []
    for action, following in zip_longest(row, row[1:]):
        stage, kind, microbatch = action
        is_last = action in last
        if is_calm and not is_last:
            visits.append(Visit(action, None, False, False))
            continue
        if kind == "F":
            under_way[stage].add(microbatch)
        else:
            under_way[stage].discard(microbatch)
        turns = following and following.stage == stage and following.kind != "F"
        is_idle = is_dropping and kind != "F" and not under_way[stage]
        situation = is_last, is_idle, is_dropping and kind == "F" and bool(turns)
        key = (stage, kind, situation, state)
        if key not in known:
            walk = _Walk(rule, action, *situation, state)
            known[key] = walk.through(parts[stage]), walk.state
        found, state = known[key]
        visits += [
            Visit(action, part, is_gathered, is_reduced, held, summed)
            for _, part, is_gathered, is_reduced, held, summed in found
        ]
    return tuple(visits)


@lru_cache(maxsize=64)
def _known_walks(*_: Hashable) -> dict[Hashable, tuple[list[Visit], _State]]:
    """Passes followed so far under a rule and through some parts.

    A pass does the same in the same situation, whatever its micro-batch, so lowering
    and memory share these, and so do steps of any length.
    """
    return {}


def _joined(visits: list[Visit]) -> list[Visit]:
    """Visits of a pass, or one of all where nothing is gathered or reduced."""
    if any(visit.is_gathered or visit.is_reduced for visit in visits):
        return visits
    held = max(visit.held for visit in visits)
    summed = max(visit.summed for visit in visits)
    return [visits[0]._replace(part=None, held=held, summed=summed)]


def _is_calm(rule: Sharding, parts: Mapping[int, tuple[Part, ...]]) -> bool:
    """Whether a rank gathers nothing, and reduces after last passes alone."""
    units = (part.unit for own in parts.values() for part in own)
    return not rule.gathers_in_forward and all(unit.stage < 2 for unit in units)


def _ends(row: Row) -> Iterator[Action]:
    """Last pass of each run of them that makes gradients of one stage."""
    making = [action for action in row if action.kind in {"B", "W"}]
    for _, run in groupby(making, key=attrgetter("stage")):
        yield list(run)[-1]


class _Units:
    """Units, and what they have together, which is asked more often than it changes."""

    def __init__(self, units: frozenset[Unit], size: Callable[[Unit], Count]) -> None:
        self._units = set(units)
        self._parameters: Count | None = None if units else 0.0
        self._size = size

    def __contains__(self, unit: Unit) -> bool:
        return unit in self._units

    def frozen(self) -> frozenset[Unit]:
        """The units that are there now."""
        return frozenset(self._units)

    def add(self, unit: Unit) -> None:
        """Take one in."""
        if unit not in self._units:
            self._units.add(unit)
            self._parameters = None

    def discard(self, unit: Unit) -> None:
        """Drop one, if it is there."""
        if unit in self._units:
            self._units.remove(unit)
            self._parameters = None

    @property
    def parameters(self) -> Count:
        """Of all units [1]."""
        if self._parameters is None:
            self._parameters = sum(map(self._size, self._units))
        return self._parameters


class _State(NamedTuple):
    """The units of a rank between two passes.

    Fields:
        there: units that are gathered.
        summed: units with gradients of some micro-batches and not of all.
    """

    there: frozenset[Unit]
    summed: frozenset[Unit]


class _Walk:
    """Follows one pass through its parts.

    Fields:
        rule: how states are divided.
        action: the pass.
        is_last: whether gradients that were kept are reduced in it.
        is_idle: whether it leaves no micro-batch under way in its stage.
        turns: whether it is a forward, and a backward of its stage follows at once.
        there, summed: as in `_State`.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - its fields
        self,
        rule: Sharding,
        action: Action,
        is_last: bool,
        is_idle: bool,
        turns: bool,
        state: _State,
    ) -> None:
        self.rule, self.action = rule, action
        self.is_last, self.is_idle, self.turns = is_last, is_idle, turns
        self.there = _Units(state.there, attrgetter("gathered"))
        self.summed = _Units(state.summed, attrgetter("parameters"))

    @property
    def state(self) -> _State:
        """The units after the visits so far."""
        return _State(self.there.frozen(), self.summed.frozen())

    def through(self, parts: tuple[Part, ...]) -> list[Visit]:
        """Visits of the pass, given the parts of its stage in forward order."""
        ordered = parts if self.action.kind == "F" else parts[::-1]
        turning = parts[-1] if self.turns else None
        return _joined([self._visit(part, is_next=part is turning) for part in ordered])

    def _visit(self, part: Part, *, is_next: bool) -> Visit:
        """The next visit; `is_next` says whether the part's backward follows it."""
        action, unit = self.action, part.unit
        needs = self._gathers(unit) and action.kind in _NEEDING[unit.stage]
        needs = needs and (action.kind == "F" or unit.is_in_backward)
        is_gathered = bool(needs and unit.gathered and unit not in self.there)
        if is_gathered:
            self.there.add(unit)
        held = self.there.parameters
        if self._is_dropped(action, part, is_next=is_next):
            self.there.discard(unit)
        is_reduced = bool(self._reduces(action, unit) and part.is_owner and unit.parameters)
        summed = self._summed(action, unit)
        if is_reduced:
            self.summed.discard(unit)
        return Visit(action, part, is_gathered, is_reduced, held, summed)

    def _gathers(self, unit: Unit) -> bool:
        return unit.stage == 3 or self.rule.gathers_in_forward

    def _reduces(self, action: Action, unit: Unit) -> bool:
        """Whether a unit's gradients are reduced in a pass."""
        makes = action.kind in {"B", "W"}
        is_due = self.is_last or not self.rule.keeps_whole_gradients(unit.stage)
        return makes and is_due

    def _summed(self, action: Action, unit: Unit) -> Count:
        """Whole gradients that are there during a visit, where not always all are."""
        is_whole = self.rule.keeps_whole_gradients(unit.stage)
        if unit.stage > 1 and is_whole and action.kind in {"B", "W"}:
            self.summed.add(unit)
        return self.summed.parameters

    def _is_dropped(self, action: Action, part: Part, *, is_next: bool) -> bool:
        """Whether a unit is dropped after a visit."""
        if part.unit.stage < 3 or not part.is_owner or action.kind == "W":
            return False
        if action.kind == "F":
            is_kept = part.unit.is_root or (is_next and not self.rule.stays_behind)
            return part.unit.is_resharded and not is_kept
        if self.rule.stays_behind:
            return False
        if part.unit.is_root:
            return self.is_idle
        return part.unit.is_resharded or (self.is_idle and not self.rule.is_lasting)


class Order:
    """The visits of units that are divided as the plan says, in order.

    Others gather nothing, and are passed over when gathering goes ahead: torch
    prefetches the next of the modules that it divides.

    Fields:
        places: of those visits.
        before: how many of them come before each visit [1].
    """

    def __init__(self, rule: Sharding, visits: tuple[Visit, ...]) -> None:
        counts = [v.part is None or v.part.unit.stage == rule.stage for v in visits]
        self.places = [place for place, is_one in enumerate(counts) if is_one]
        self.before = [0, *accumulate(counts)][:-1]

    def ahead(self, place: int, number: int) -> list[int]:
        """The next such visits behind a place."""
        first = bisect_right(self.places, place)
        return self.places[first : first + number]

    def behind(self, place: int, number: int) -> int | None:
        """Visit so many before a place; None before the first."""
        found = self.before[place] - number
        return self.places[found] if found >= 0 else None


def held_bytes(
    rule: Sharding, visits: tuple[Visit, ...], saved: Bytes, parameters: Count
) -> tuple[Bytes, ...]:
    """Size of gathered parameters and of gradients on their way, by visit [B].

    During a visit of ZeRO-3 there are the units that are gathered, those gathered ahead
    of it, and, if it makes gradients that are reduced, these as computed and one
    message of them: its own, or that of the visit before. Of ZeRO-2 there are two
    buckets; of ZeRO-1, of layers that are not divided, and of ZeRO-2 that keeps whole
    gradients none: those are summed where they are. Whole gradients that wait for the
    last micro-batch of their stage are there from its first on, in place of their
    shards. A gradient is either whole or sharded, so ZeRO-2 never holds more of them
    than ZeRO-1 does.

    Args:
        rule: how states are sharded.
        visits: of a rank.
        saved: its whole gradients less its shards of them [B].
        parameters: whose gradients those are [1].
    """
    whole = [saved * (visit.summed and visit.summed / parameters) for visit in visits]
    if rule.stage < 3:
        buckets = [0.0, *filter(None, _scattered(rule, visits))]
        most = max((one + then for one, then in pairwise(buckets)), default=0.0)
        sizes = {each: min(rule.gradient * most + each, saved) for each in set(whole)}
        return tuple(map(sizes.__getitem__, whole))
    order = Order(rule, visits)
    gathered = [_gathered(visit) for visit in visits]
    found: list[Bytes] = []
    before = 0.0
    for place, reduced in enumerate(_scattered(rule, visits)):
        visit = visits[place]
        ahead = sum(map(gathered.__getitem__, order.ahead(place, rule.prefetch)))
        held = rule.element * (visit.held + ahead)
        held += rule.gradient * max(reduced, before) + whole[place]
        if visit.part and visit.part.unit.stage == rule.stage:
            held += rule.element * reduced
        found.append(held)
        before = reduced
    return tuple(found)


def _gathered(visit: Visit) -> Count:
    return visit.part.unit.gathered if visit.part and visit.is_gathered else 0.0


def _scattered(rule: Sharding, visits: tuple[Visit, ...]) -> list[Count]:
    """Gradients of each visit that are copied to be sent [1]."""
    return [
        visit.part.unit.parameters
        if visit.part and visit.is_reduced and rule.has_buffers(visit.part.unit.stage)
        else 0.0
        for visit in visits
    ]
