"""A rank's forward and backward passes in the order of its schedule, and its sends."""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple, Protocol

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.emitter import Draft, Emitter
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.overlapped_passes import OverlappedPass, PassChunks, emit_pair
from rehearsal.simulator.lowering.plain_passes import Links, PlainPasses, links_of, stream_of
from rehearsal.simulator.lowering.plan_schedule import pairs_of
from rehearsal.simulator.lowering.replicas.divided_neurons import emit_portions, left_portions
from rehearsal.simulator.lowering.stage_work import LoweredStage, sends_parts
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sample_lengths import computed_fill
from rehearsal.simulator.primitives.schedules.actions import Action, Schedule
from rehearsal.simulator.primitives.schedules.pairs import Pairs
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.simulator.primitives.workload import Body, Item, Message
from rehearsal.topologies.units import Bytes


class Step(NamedTuple):
    """What the passes of all ranks are emitted from.

    Fields:
        plan: of the step.
        stages: of all ranks.
        rows: of the schedule.
        links: what its passes receive and send.
        pairs: passes that run as one.
        is_plain: whether no passes run as one, and no replicas divide neurons.
        sends: the items of sends so far, by ranks, direction and the layer that sends.
        sizes: of what each such layer sends [B].
    """

    plan: Plan
    stages: tuple[LoweredStage, ...]
    rows: Schedule
    links: Links
    pairs: Pairs
    is_plain: bool
    sends: dict[Hashable, tuple[Item, ...]]
    sizes: dict[Layer, Bytes]


def make_step(plan: Plan, stages: tuple[LoweredStage, ...], rows: Schedule) -> Step:
    """A step in the order of a schedule."""
    pairs = pairs_of(plan, rows)
    is_plain = not pairs and not any(low.portions for low in stages)
    return Step(plan, stages, rows, links_of(rows), pairs, is_plain, {}, {})


class Passes(Protocol):
    """What emits the passes of one rank, in the order of its schedule."""

    def skip_plain(self, start: int) -> int:
        """Skip the passes that only compute, from an index of the rank's row on.

        The caller emits them. Returns the index of the first other pass.
        """

    def emit(
        self, emitter: Emitter, action: Action, after: tuple[Hashable, ...], *, waits: bool
    ) -> None:
        """Emit a pass, under its own name as key.

        Args:
            emitter: of the step.
            action: the pass.
            after: what it waits for.
            waits: whether the host does not issue it before that.
        """

    def go_past(self, forward: Action, backward: Action) -> Sequence[Hashable] | None:
        """Extra dependencies if the next forward and backward can overlap, else None.

        None if either does more between its layers than to compute and to send.
        """


def emit_passes(emitter: Emitter, step: Step, rank: int, passes: Passes) -> None:
    """Emit a rank's forward and backward passes with the sends that follow them.

    Synchronous sends are those of Megatron until 2022: the rank's next pass waits for
    its last send, and the host for both ends of each transfer. Others follow one
    another on a stream of their own, and the host runs ahead. Without a pipeline the
    host waits once per micro-batch, to read its loss. What comes after a backward that
    ends with its sums waits for those.
    """
    mesh, chunks = step.plan.parallelism, PassChunks(step.plan, step.stages)
    is_waiting = mesh.pipeline > 1 and not mesh.sends_overlap
    is_single = mesh.pipeline == 1
    program = _Program(emitter, step, rank, passes, chunks, is_waiting, is_single)
    row, place = step.rows[rank], 0
    before: tuple[Hashable, ...] = ()  # what the next pass waits for
    while place < len(row):
        if step.is_plain and (stop := passes.skip_plain(place)) > place:
            before, place = program.emit_plain(place, stop, before), stop
            continue
        action = row[place]
        place += 1
        backward = step.pairs.get(action)
        through = backward and program.emit_pair(action, backward, before)
        if through:
            place += 1  # the backward of the pair
            follow = [program.emit_what_follows(one) for one in through]
            before = tuple(itertools.chain(*follow))
        else:
            program.emit_alone(action, before)
            before = program.emit_what_follows(action)


class _Program(NamedTuple):
    """What the passes of a rank are emitted from.

    Fields:
        emitter, step: of all ranks.
        rank: of the pipeline.
        passes: that emit what a pass does.
        pass_chunks: that cut passes which run as one.
        is_waiting: whether the rank goes on only when what it sends has arrived.
        is_single: whether there is no other rank.
    """

    emitter: Emitter
    step: Step
    rank: int
    passes: Passes
    pass_chunks: PassChunks
    is_waiting: bool
    is_single: bool

    def emit_plain(
        self, start: int, stop: int, before: tuple[Hashable, ...]
    ) -> tuple[Hashable, ...]:
        """Emit a slice of the rank's row; return what the next pass waits for."""
        step, links = self.step, self.step.links
        bodies = []
        for action, receiver in links.distinct(self.rank, start, stop).items():
            bodies.append(step.stages[action.stage].bodies[action.kind])
            if receiver is not None:
                bodies.append(self._send_body(action, receiver))
        plain = PlainPasses(links, self.rank, start, stop, before, self.is_waiting, self.is_single)
        self.emitter.emit_plain(plain, bodies)
        return plain.behind

    def emit_alone(self, action: Action, before: tuple[Hashable, ...]) -> None:
        """Emit a pass that runs by itself behind some ops."""
        step, is_forward = self.step, action.kind == "F"
        after = (*step.links.source(action, self.rank), *before)
        waits = self.is_waiting or (self.is_single and is_forward)
        portions = step.stages[action.stage].portions
        if portions is None:
            self.passes.emit(self.emitter, action, after, waits=waits)
            return
        if action.kind in {"B", "I"}:
            after = (*after, *left_portions(portions, action))
        self.passes.emit(self.emitter, action, after, waits=waits)
        if is_forward:
            emit_portions(self.emitter, portions, action, self.rank)

    def emit_pair(
        self, forward: Action, backward: Action, before: tuple[Hashable, ...]
    ) -> Iterator[Action] | None:
        """Emit a forward with its backward, and yield each when it is through.

        None if there is nothing to cut in either.
        """
        if not self.pass_chunks.are_several(forward, backward):
            return None
        more = self.passes.go_past(forward, backward)
        if more is None:
            return None
        first, second = (
            OverlappedPass(
                action,
                (*self.step.links.source(action, self.rank), *before, *more),
                self.pass_chunks.of(action),
            )
            for action in (forward, backward)
        )
        return emit_pair(self.emitter, self.rank, first, second, waits=self.is_waiting)

    def emit_what_follows(self, action: Action) -> tuple[Hashable, ...]:
        """Emit a pass's send; return what the rank's next pass waits for."""
        sums = _sums_within(self.emitter, self.step.plan, action)
        receiver = self.step.links.receiver(action)
        if receiver is None:
            return sums
        key, body = ("send", action), self._send_body(action, receiver)
        name, after = f"send {action}", (action, *sums)
        self.emitter.emit(key, Draft(name, (self.rank,), stream_of(action), body, after))
        return (*sums, key) if self.is_waiting else sums

    def _send_body(self, action: Action, receiver: int) -> Body:
        """What all sends from one of the rank's stages in one direction do."""
        step, is_forward = self.step, action.kind == "F"
        key = ("send", is_forward, action.stage, self.rank)
        if body := self.emitter.bodies.get(key):
            return body
        name = "send F" if is_forward else "send B"
        boundary = action.stage if is_forward else action.stage - 1
        low, pair = step.stages[boundary], (self.rank, receiver)
        # The virtual stages of a rank send the same message, which is priced once.
        layer = low.stage.layers[-1]
        items = step.sends.get((pair, name, layer))
        if items is None:
            if layer not in step.sizes:
                step.sizes[layer] = boundary_bytes(step.plan, low)
            times = step.plan.stage_times
            time = None if times is None else times.transfer
            items = (Message(name, "send", "pipeline", step.sizes[layer], pair, time),)
            step.sends[pair, name, layer] = items
        name = f"{name} between stages {boundary} and {boundary + 1}"
        body = self.emitter.bodies[key] = Body(name, "message", items)
        return body


def _sums_within(emitter: Emitter, plan: Plan, action: Action) -> tuple[Hashable, ...]:
    """Sums of buckets without which a backward pass does not end.

    A backward of torch's DDP returns when its buckets are summed, so that a pipeline
    hands its gradients on after that. Passes in two parts are not DDP's.

    Source: torch 2.13, distributed/pipelining/stage.py, backward_maybe_with_nosync,
        and, from memory, c10/d/reducer.cpp, finalize_backward.
    """
    if action.kind != "B" or plan.training.framework != "torch":
        return ()
    mesh = plan.parallelism
    if mesh.pipeline == 1 or SCHEDULES[mesh.schedule].has_parts:
        return ()
    keys = (("bucket", action, number) for number in itertools.count())
    return tuple(itertools.takewhile(emitter.drafts.__contains__, keys))


def boundary_bytes(plan: Plan, lowered: LoweredStage) -> Bytes:
    """Activations that a tensor rank hands to the next stage [B]."""
    samples = plan.batch.micro / plan.parallelism.context * computed_fill(plan).tokens
    elements = lowered.stage.layers[-1].output_elements * samples
    size = element_bytes(plan.training.precision) * elements
    return size / plan.parallelism.tensor if sends_parts(plan) else size
