"""Replicas that compress the gradients that they sum.

They hold everything, or each tensor's state is its owner's (`StateOwners`).

With overlap, every bucket runs its whole exchange during the backward pass, as DDP's
communication hooks and Bagua do, so each bucket pays the latency of every collective.
Decompression follows the pass. PowerSGD multiplies all matrices after the pass: what it
sends is small.

Where only nodes exchange compressed gradients, the sum in a node and the first message
between them are one: a device compresses its small part of a bucket beside the pass.
PowerSGD then approximates rows of each matrix on each device.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from math import ceil
from typing import ClassVar, NamedTuple

from typing_extensions import override

from rehearsal.models.work import Work
from rehearsal.simulator.lowering.emitter import Draft, Emitter
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.pipeline import Step
from rehearsal.simulator.lowering.replicas.all_reduce import AllReduce
from rehearsal.simulator.lowering.replicas.buckets import Bucket, all_gradients
from rehearsal.simulator.lowering.replicas.compression import (
    Gradients,
    Round,
    between_nodes,
    error_copies,
    layer_matrices,
    received_bytes,
    rounds,
)
from rehearsal.simulator.lowering.replicas.held_parameters import Held
from rehearsal.simulator.lowering.replicas.states import States
from rehearsal.simulator.lowering.replicas.visited_passes import Visits
from rehearsal.simulator.lowering.replicas.whole_passes import WholePasses
from rehearsal.simulator.lowering.stage_work import LoweredStage, copies_tied_table, stages_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Action, Row
from rehearsal.simulator.primitives.workload import Body, Item
from rehearsal.topologies.units import Count


def is_compressed(plan: Plan) -> bool:
    """Whether there are gradients to send, and they are made smaller."""
    is_asked = plan.synchronization.compression is not None
    return is_asked and plan.parallelism.replicas > summing_first(plan)


def summing_first(plan: Plan) -> int:
    """Replicas that sum whole gradients before these are compressed [1]."""
    is_of_nodes = plan.synchronization.compression_between_nodes
    return plan.parallelism.shard if is_of_nodes else 1


@dataclass(frozen=True)
class CompressedSums(AllReduce):
    """The scheme of a plan whose replicas sum compressed gradients; see `Scheme`.

    Fields:
        whole: the scheme that they would have with whole gradients.
    """

    whole: AllReduce

    name: ClassVar[str] = "compressed-sums"

    @property
    def is_bucketed(self) -> bool:
        """Whether the collectives run during the backward pass."""
        sync = self.plan.synchronization
        return sync.overlap and sync.compression != "power-sgd"

    @override
    def passes(self, step: Step, rank: int) -> CompressedPasses:  # type: ignore[override]  # also emits passes
        """Emitter of a rank's passes, and of the exchange around their end."""
        whole = WholePasses.of(step, rank, self if self.is_bucketed else None)
        exchange = self._rounds(self._all(stages_of(step.stages, rank)))
        if self.is_bucketed:
            exchange = (Round(()), exchange[-1])
        return CompressedPasses(whole, exchange)

    @override
    def bucket_works(self, bucket: Bucket) -> tuple[Work, ...]:
        """Kernels that compress a bucket before anything is sent."""
        return self._of_bucket(bucket)[0].works

    @override
    def bucket_messages(self, bucket: Bucket) -> tuple[Item, ...]:
        """Collectives of a bucket, and the kernels between them."""
        first, *later, _ = self._of_bucket(bucket)
        items: list[Item] = [*first.messages]
        for works, messages in later:
            items += [*works, *messages]
        return tuple(items)

    @override
    def late_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[Item, ...]:
        """None: they are between kernels."""
        return ()

    @override
    def states(self, zero: int, *, of_experts: bool = False) -> States:
        """Bytes that a device keeps for each parameter, errors with gradients."""
        whole = self.whole.states(zero, of_experts=of_experts)
        inside = summing_first(self.plan)
        ranks = self.plan.parallelism.replicas // inside
        copies = error_copies(self.plan.synchronization, ranks) / inside
        return whole._replace(gradients=(1 + copies) * whole.gradients)

    @override
    def updated_parameters(self, held: Mapping[int, Held]) -> Count:
        """Parameters that one device's optimizer updates [1]."""
        return self.whole.updated_parameters(held)

    @override
    def emit_new_parameters(
        self, emitter: Emitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit what brings updated parameters to the replicas."""
        self.whole.emit_new_parameters(emitter, stages, rank)

    @override
    def visits(self, row: Row, stages: tuple[LoweredStage, ...]) -> Visits:
        """Passes beside buckets, the last beside what all others send."""
        buckets = 2 * self.plan.synchronization.bucket * self.is_bucketed
        received = received_bytes(self._rounds(self._all(stages)))
        sizes = (buckets + received * (action == row[-1]) for action in row)
        return Visits.of(row, ((None, size, True, None) for size in sizes))

    def _rounds(self, gradients: Gradients) -> tuple[Round, ...]:
        plan, inside = self.plan, summing_first(self.plan)
        matrices = tuple(each.part(inside) for each in gradients.matrices)
        numbers = ceil(gradients.numbers / inside)
        part = gradients._replace(numbers=numbers, matrices=matrices)
        ranks = plan.parallelism.replicas // inside
        exchange = rounds(plan.synchronization, part, ranks)
        if inside == 1:
            return exchange
        return between_nodes(exchange, inside * numbers * gradients.element)

    def _of_bucket(self, bucket: Bucket) -> tuple[Round, ...]:
        element = element_bytes(self.plan.training.gradient_precision)
        return self._rounds(Gradients(bucket.size / element, element))

    def _all(self, stages: tuple[LoweredStage, ...]) -> Gradients:
        """Gradients of a rank."""
        plan = self.plan
        element = element_bytes(plan.training.gradient_precision)
        matrices = (
            each
            for low in stages
            for layer in low.stage.layers
            for each in layer_matrices(
                layer, plan.parallelism.tensor, is_tied_copy=copies_tied_table(plan)
            )
        )
        numbers = all_gradients(plan, stages).size / element
        return Gradients(numbers, element, tuple(matrices))


class CompressedPasses(NamedTuple):
    """Passes of a rank, and rounds of kernels and messages behind them; see `Passes`.

    Fields:
        whole: what emits the passes.
        rounds: that follow the last; the first has nothing if buckets had it.
    """

    whole: WholePasses
    rounds: tuple[Round, ...]

    def skip_plain(self, start: int) -> int:
        """Index of the first pass from `start` on that does more than compute."""
        row = self.whole.step.rows[self.whole.rank]
        return min(self.whole.skip_plain(start), len(row) - 1)

    @property
    def last_sums(self) -> tuple[Hashable, ...]:
        """What restores gradients, or gathers them in a node."""
        name = "compressed gradients" if self.rounds[-1].messages else "compression"
        return ((name, self.whole.rank, len(self.rounds) - 1),)

    def emit(
        self, emitter: Emitter, action: Action, after: tuple[Hashable, ...], *, waits: bool
    ) -> None:
        """Emit a pass, and behind the last one the rounds."""
        self.whole.emit(emitter, action, after, waits=waits)
        if action == self.whole.step.rows[self.whole.rank][-1]:
            self._emit_rounds(emitter, action)

    def go_past(self, forward: Action, backward: Action) -> tuple[Hashable, ...] | None:
        """Extra dependencies if the next two passes can overlap, else None."""
        return self.whole.go_past(forward, backward)

    def _emit_rounds(self, emitter: Emitter, before: Hashable) -> None:
        ranks = (self.whole.rank,)
        for number, (works, messages) in enumerate(self.rounds):
            if works:
                key = ("compression", *ranks, number)
                body = Body(f"compression {number} of rank {ranks[0]}", "step", works)
                draft = Draft("compression", ranks, "compute", body, (before,))
                emitter.emit(key, draft)
                before = key
            if messages or number < len(self.rounds) - 1:
                key = ("compressed gradients", *ranks, number)
                name = f"compressed gradients {number} of rank {ranks[0]}"
                body = Body(name, "message", messages)
                draft = Draft("compressed gradients", ranks, "data", body, (before,))
                emitter.emit(key, draft)
                before = key
