"""A rank's passes as ops, with what is gathered before and reduced after their parts.

Gathers and reductions are on streams of their own, but go one after the other in the
order in which the host issues them: torch runs both on one communicator. A unit is
gathered at most `prefetch` visits ahead: its gather waits for the end of the visit
before those. In a forward pass the host issues it after the kernels of the unit before,
and overlap comes from a host that runs ahead; in a backward pass before the kernels of
the units that far back. After a part whose gradients are reduced, what follows waits
for the reduction before, whose message is then dropped.

Gradients that are reduced in 16 bits are cast behind the part that makes them, and all
of a rank's sums are cast back behind its last pass.

Source: FSDP2 of torch 2.13, `torch/distributed/fsdp/_fully_shard/_fsdp_param_group.py`
(`wait_for_unshard`, `_backward_prefetch`, `post_backward`); the one communicator, Zhao
et al., arXiv:2304.11277, section 3.3.2.

Limits: copies into the messages that are gathered, a share of 1/s, are free; so is what
the host does around a unit beside issuing its message.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from rehearsal.models.work import Work
from rehearsal.simulator.lowering.emitter import Draft, Emitter
from rehearsal.simulator.lowering.layers.passes import Passes
from rehearsal.simulator.lowering.pipeline import Step
from rehearsal.simulator.lowering.replicas.held_parameters import added
from rehearsal.simulator.lowering.replicas.sharding.messages import (
    casting,
    casting_back,
    copying_out,
    gathering,
    gathering_again,
    reductions,
)
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding
from rehearsal.simulator.lowering.replicas.sharding.units import Part, Unit, parts_of
from rehearsal.simulator.lowering.replicas.sharding.visits import Order, Visit, visits_of
from rehearsal.simulator.lowering.replicas.states import held_by_zero
from rehearsal.simulator.lowering.stage_work import LoweredStage, stages_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Action, Kind
from rehearsal.simulator.primitives.workload import Body, Item, Repeat, Stream


@dataclass(slots=True)
class ShardedPasses:
    """Emits the passes of one rank, in the order of its schedule.

    Fields:
        step: of which they are.
        rank: of the pipeline.
        rule: how states are divided.
        visits: of the rank.
        order: of those whose gathering goes ahead.
        place: the next visit.
        num_gathered: visits whose gather is emitted [1].
        sent: the last gather or reduction over the ranks that divide the states.
        unawaited: first messages of reductions that compute has not waited for.
        ends: the last reduction on each stream, after which all gradients are summed.
        narrow: kernels that cast the latest sum of each unit back.
        gathers: the body of each unit's gather, by whether it is for a backward.
        reducing: the stream and body of each of a unit's reductions.
    """

    step: Step
    rank: int
    rule: Sharding
    visits: tuple[Visit, ...]
    order: Order
    place: int = 0
    num_gathered: int = 0
    sent: tuple[Hashable, ...] = ()
    unawaited: list[Hashable] = field(default_factory=list)
    ends: dict[Stream, Hashable] = field(default_factory=dict)
    narrow: dict[Unit, tuple[Work, ...]] = field(default_factory=dict)
    gathers: dict[tuple[Unit, bool], Body] = field(default_factory=dict)
    reducing: dict[Unit, list[tuple[Stream, Body]]] = field(default_factory=dict)

    @classmethod
    def of(cls, step: Step, rank: int, rule: Sharding) -> ShardedPasses:
        """Emitter of a rank's passes."""
        mine = stages_of(step.stages, rank)
        parts = parts_of(step.plan, rule, mine)
        visits = visits_of(rule, step.rows[rank], parts)
        return cls(step, rank, rule, visits, Order(rule, visits))

    def skip_plain(self, start: int) -> int:
        """Skip whole passes that wait for no reduction; return the next one's index.

        The rank's last pass is never skipped, because casts may follow it.
        """
        if len(self.unawaited) > self.rule.is_overlapped:
            return start
        visits, place, last = self.visits, self.place, len(self.visits) - 1
        while place < last and visits[place].part is None:
            place += 1
        stop = start + place - self.place
        self.place, self.num_gathered = place, max(self.num_gathered, place)
        return stop

    @property
    def last_sums(self) -> tuple[Hashable, ...]:
        """The last reduction on each stream."""
        return tuple(self.ends.values())

    def emit(
        self, emitter: Emitter, action: Action, after: tuple[Hashable, ...], *, waits: bool
    ) -> None:
        """Emit the next pass.

        Args:
            emitter: of the step.
            action: the pass.
            after: what its first part waits for.
            waits: whether the host does not issue it before that.
        """
        if self.visits[self.place].part is None:
            self._emit_whole(emitter, action, after, waits=waits)
        is_first = True
        while self.place < len(self.visits):
            visit = self.visits[self.place]
            if visit.action != action:
                break
            self._gather_ahead(emitter)
            before = after if is_first else ()
            self._compute(emitter, visit, before, waits=waits and is_first)
            self._reduce(emitter, visit)
            self.place += 1
            is_first = False
        if self.narrow and self.place == len(self.visits):
            self._cast_back(emitter)

    def _emit_whole(
        self, emitter: Emitter, action: Action, after: tuple[Hashable, ...], *, waits: bool
    ) -> None:
        """Emit a pass between whose layers nothing happens."""
        body = self.step.stages[action.stage].bodies[action.kind]
        after = (*after, *self._awaited())
        draft = Draft(str(action), (self.rank,), "compute", body, after, waits)
        emitter.emit(action, draft)
        self.place += 1
        self.num_gathered = max(self.num_gathered, self.place)

    def go_past(self, forward: Action, backward: Action) -> list[Hashable] | None:
        """Extra dependencies if the next two passes can overlap, else None."""
        visits = self.visits[self.place : self.place + 2]
        whole = [visit.action for visit in visits if visit.part is None]
        if whole != [forward, backward]:
            return None
        self.place += 2
        self.num_gathered = max(self.num_gathered, self.place)
        return self._awaited()

    def _key(self, place: int) -> Hashable:
        """Key of a visit; the last of a pass has that of the pass."""
        action = self.visits[place].action
        is_last = place + 1 == len(self.visits) or (self.visits[place + 1].action != action)
        return action if is_last else (action, place)

    def _gather_ahead(self, emitter: Emitter) -> None:
        """Emit the present visit's gather, and in a backward pass those ahead of it."""
        action = self.visits[self.place].action
        ahead = 0 if action.kind == "F" else self.rule.prefetch
        part = self.visits[self.place].part
        if part is not None and part.unit.stage < self.rule.stage:
            ahead = 0
        end = max([self.place, *self.order.ahead(self.place, ahead)]) + 1
        for place in range(self.num_gathered, end):
            visit = self.visits[place]
            if visit.action != action:
                end = place
                break
            if visit.part is None or not visit.is_gathered:
                continue
            unit = visit.part.unit
            is_again = action.kind == "B"
            body = self.gathers.get((unit, is_again))
            if body is None:
                body = _gather_body(emitter, self.rule, unit, is_again=is_again)
                self.gathers[unit, is_again] = body
            if not body.items:
                continue
            bound = self.order.behind(place, self.rule.prefetch + 1)
            after = (*self.sent, *([] if bound is None else [self._key(bound)]))
            key = ("gather", self.rank, place)
            name = f"gather {visit.action} {unit.name}"
            emitter.emit(key, Draft(name, (self.rank,), "gather", body, after))
            self.sent = (key,)
        self.num_gathered = max(self.num_gathered, end)

    def _compute(
        self, emitter: Emitter, visit: Visit, after: tuple[Hashable, ...], *, waits: bool
    ) -> None:
        gathered = ("gather", self.rank, self.place)
        if gathered in emitter.drafts:
            after = (*after, gathered)
        after = (*after, *self._awaited())
        low = self.step.stages[visit.action.stage]
        body = self._body(emitter, visit, low)
        draft = Draft(str(visit.action), (self.rank,), "compute", body, after, waits)
        emitter.emit(self._key(self.place), draft)

    def _awaited(self) -> list[Hashable]:
        """Reductions that the next visit waits for."""
        if not self.unawaited:
            return []
        end = len(self.unawaited) - (1 if self.rule.is_overlapped else 0)
        awaited = self.unawaited[: max(end, 0)]
        del self.unawaited[: len(awaited)]
        return awaited

    def _body(self, emitter: Emitter, visit: Visit, low: LoweredStage) -> Body:
        """Body of a visit; those of a layer in all micro-batches are one."""
        kind, part = visit.action.kind, visit.part
        if part is None:
            return low.bodies[kind]
        key = ("part", kind, part, visit.is_gathered)
        return emitter.made(key, lambda: self._new_body(emitter, visit, part, low))

    def _new_body(self, emitter: Emitter, visit: Visit, part: Part, low: LoweredStage) -> Body:
        """Body of a visit of a part; equal layers share one."""
        kind, unit = visit.action.kind, part.unit
        layers = _layer_items(low, part, kind)
        opening = _opening(low, part, kind)
        if self.step.plan.stage_times is not None:
            layers, opening = (low.bodies[kind].items,), ()
        copied: tuple[Item, ...] = ()
        is_copied = self.rule.copies_out and visit.is_gathered and unit.stage == 3
        if is_copied and gathering(self.rule, unit):
            copied = (copying_out(self.rule, unit),)
        key = ("visit", kind, opening, copied, *map(id, layers))
        if key not in emitter.bodies:
            items = (*opening, *copied, *(Repeat(each, 1) for each in layers))
            phase = low.bodies[kind].phase
            emitter.bodies[key] = Body(f"{phase} of {unit.name}", phase, items)
        return emitter.bodies[key]

    def _reduce(self, emitter: Emitter, visit: Visit) -> None:
        """Emit the reduction of a visit's gradients, and their sum over copies."""
        if visit.part is None or not visit.is_reduced:
            return
        unit, after = visit.part.unit, (self._key(self.place),)
        first: Hashable = None
        if works := casting(self.rule, unit):
            key = ("compression", self.rank, self.place)
            # A unit's previous sum is widened here, its last at the step's end.
            works = (*self.narrow.get(unit, ()), *works)
            kind = ("cast", unit, unit in self.narrow)
            body = emitter.body(kind, f"cast {unit.name}", "backward", *works)
            emitter.emit(key, Draft("compression", (self.rank,), "compute", body, after))
            after = (key,)
            self.narrow[unit] = casting_back(self.rule, unit)
        if unit not in self.reducing:
            self.reducing[unit] = [
                (stream, Body(f"{sent[0].pattern} {unit.name}", "message", sent))
                for stream, sent in reductions(self.rule, unit)
            ]
        for stream, body in self.reducing[unit]:
            behind = (*after, *self.sent) if stream == "reduce" else after
            key = (stream, self.rank, self.place)
            emitter.emit(key, Draft(body.name, (self.rank,), stream, body, behind))
            after = (key,)
            if stream == "reduce":
                self.sent = after
            self.ends[stream] = key
            first = first or key
        is_awaited = self.rule.has_buffers(unit.stage) or not self.rule.is_overlapped
        if first and is_awaited:
            self.unawaited.append(first)

    def _cast_back(self, emitter: Emitter) -> None:
        """Emit the kernels that make all sums as wide as the gradients."""
        key = ("compression", self.rank, self.place)
        works = tuple(work for each in self.narrow.values() for work in each)
        body = Body(f"gradient cast of rank {self.rank}", "step", works)
        after = tuple(self.ends.values())
        draft = Draft("compression", (self.rank,), "compute", body, after)
        emitter.emit(key, draft)
        self.ends["compute"] = key


def emit_new_parameters(
    emitter: Emitter, plan: Plan, rule: Sharding, stages: tuple[LoweredStage, ...], rank: int
) -> None:
    """Emit the gathering of what a rank's optimizer has updated, under ZeRO-1 and 2."""
    mine = stages_of(stages, rank)
    held = held_by_zero(mine)
    whole = added((1, held[zero]) for zero in (1, 2) if zero in held)
    if rule.gathers_in_forward or not whole:
        return
    parts = [part for own in parts_of(plan, rule, mine).values() for part in own]
    padding = sum(part.unit.padding for part in parts if part.unit.stage in {1, 2})
    unit = Unit(f"rank {rank}", *whole[1], padding=padding, stage=1)
    body = _gather_body(emitter, rule, unit)
    if not body.items:
        return
    draft = Draft(body.name, (rank,), "gather", body, (("optimizer", rank),))
    emitter.emit(("parameters", rank), draft)


def _gather_body(emitter: Emitter, rule: Sharding, unit: Unit, *, is_again: bool = False) -> Body:
    again = gathering_again(rule, unit) if is_again else ()
    messages = gathering(rule, unit) + again
    key = ("gather", unit, len(messages))
    return emitter.made(key, lambda: Body(f"gather {unit.name}", "message", messages))


def _layer_items(low: LoweredStage, part: Part, kind: Kind) -> tuple[tuple[Item, ...], ...]:
    """Items of a part's layers, in the order of a pass."""
    layers: list[Passes] = []
    for of_layer, count in low.passes:
        layers += [of_layer] * count
    own = layers[part.first : part.last + 1]
    if kind == "F":
        return tuple(passes.forward for passes in own)
    own.reverse()
    if kind == "B":
        return tuple(passes.backward for passes in own)
    if kind == "I":
        return tuple(passes.backward_input for passes in own)
    return tuple(passes.backward_weight for passes in own)


def _opening(low: LoweredStage, part: Part, kind: Kind) -> tuple[Item, ...]:
    """Items that precede the first part of a pass."""
    if kind == "F":
        return low.before_forward if part.first == 0 else ()
    is_first = part.last == len(low.stage.layers) - 1
    return low.before_backward if is_first and kind != "W" else ()
