"""Passes of a rank whose replicas hold everything, and its buckets of gradients.

What is done with a bucket, or whether there are any, is the scheme's choice.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple, Protocol

from rehearsal.models.work import Work
from rehearsal.simulator.lowering.early_recomputation import (
    backward_of,
    may_recompute_apart,
    recomputes_apart,
)
from rehearsal.simulator.lowering.emitter import Draft, Emitter
from rehearsal.simulator.lowering.pipeline import Step
from rehearsal.simulator.lowering.replicas.buckets import Bucket, buckets
from rehearsal.simulator.lowering.stage_work import copies_tied_table
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import Body, Item
from rehearsal.topologies.units import Bytes


class BucketExchange(Protocol):
    """What replicas do with a bucket of gradients while backward goes on."""

    @property
    def is_late(self) -> bool:
        """Whether buckets wait until backward has ended."""

    def bucket_works(self, bucket: Bucket) -> tuple[Work, ...]:
        """Kernels that make a bucket ready to be sent."""

    def bucket_messages(self, bucket: Bucket) -> tuple[Item, ...]:
        """Messages that follow the backward which fills a bucket."""

    def emit_answer(self, emitter: Emitter, sent: Hashable, size: Bytes) -> None:
        """Emit what comes back to the rank for a bucket, if anything does.

        Args:
            emitter: of the step.
            sent: key of the bucket's messages.
            size: of the bucket [B].
        """


class WholePasses(NamedTuple):
    """Passes of a rank whose replicas hold everything; see `Passes`.

    Fields:
        step: of which they are.
        rank: of the pipeline.
        exchange: of buckets; None if no pass sends gradients.
        bucketed: passes after which buckets are sent, the last backward of each stage.
        is_plain: whether no pass recomputes at a time of its own, or not at all.
    """

    step: Step
    rank: int
    exchange: BucketExchange | None
    bucketed: frozenset[Action]
    is_plain: bool

    @classmethod
    def of(cls, step: Step, rank: int, exchange: BucketExchange | None = None) -> WholePasses:
        """Emitter of a rank's passes."""
        last = step.links.last_gradients(rank) if exchange else ()
        is_plain = not may_recompute_apart(step.plan)
        return cls(step, rank, exchange, frozenset(last), is_plain)

    def skip_plain(self, start: int) -> int:
        """Index of the first pass from `start` on that does more than compute."""
        if not self.is_plain:
            return start
        row = self.step.rows[self.rank]
        rest = range(start, len(row)) if self.bucketed else ()
        return next((place for place in rest if row[place] in self.bucketed), len(row))

    @property
    def last_sums(self) -> tuple[Hashable, ...]:
        """None: who needs the sums of buckets waits for the stream that has them."""
        return ()

    def emit(
        self, emitter: Emitter, action: Action, after: tuple[Hashable, ...], *, waits: bool
    ) -> None:
        """Emit a pass."""
        if self.exchange is not None and action in self.bucketed:
            _emit_bucketed_backward(emitter, self.step, action, after, self.exchange)
            return
        lowered = self.step.stages[action.stage]
        body = lowered.bodies[action.kind]
        if not self.is_plain:
            body, again = backward_of(emitter, self.step.plan, lowered, action)
            if again is not None:
                early = Draft(f"{action} recomputed", (self.rank,), "compute", again)
                emitter.emit(("again", action), early)
        draft = Draft(str(action), (self.rank,), "compute", body, after, waits)
        emitter.emit(action, draft)

    def go_past(self, forward: Action, backward: Action) -> tuple[Hashable, ...] | None:
        """Extra dependencies if the next two passes can overlap, else None."""
        is_bucketed = not self.bucketed.isdisjoint({forward, backward})
        is_special = recomputes_apart(self.step.plan, backward)
        return None if is_bucketed or is_special else ()


def _emit_bucketed_backward(
    emitter: Emitter,
    step: Step,
    action: Action,
    after: tuple[Hashable, ...],
    exchange: BucketExchange,
) -> None:
    """Emit the last backward in segments, each followed by its bucket's messages.

    Profiled passes are of one segment, as those are whose buckets wait.
    """
    plan, lowered = step.plan, step.stages[action.stage]
    mesh = plan.parallelism
    layers = [
        (passes.backward if action.kind == "B" else passes.backward_weight, layer)
        for (passes, count), (layer, _) in reversed(
            list(zip(lowered.passes, lowered.stage.runs(), strict=True))
        )
        for _ in range(count)
    ]
    has_copy = copies_tied_table(plan)
    closed = buckets(plan, [layer for _, layer in layers], has_copy=has_copy)
    is_profiled = plan.stage_times is not None
    items: list[Item] = []
    if action.kind == "B":
        items += lowered.before_backward
    ready: list[Bucket] = []
    number, is_first = 0, True
    ranks = (step.links.places[action],)
    for position, (backward, _) in enumerate(layers):
        items += backward
        ready += closed[position]
        is_last = position == len(layers) - 1
        if (not ready or is_profiled or exchange.is_late) and not is_last:
            continue
        key: Hashable = action if is_last else (action, number)
        body = Body(f"backward of bucket {number}", "backward", tuple(items))
        if is_profiled:
            body = lowered.bodies[action.kind]
        waits = mesh.pipeline > 1 and is_first and not mesh.sends_overlap
        emitter.emit(key, Draft(str(action), ranks, "compute", body, after, waits))
        if is_profiled:
            ready = [Bucket(*map(sum, zip(*ready, strict=True)))]
        for bucket in ready:
            filled = key
            if works := exchange.bucket_works(bucket):
                filled = ("compression", action, number)
                body = Body(f"compression of bucket {number}", "backward", works)
                emitter.emit(filled, Draft("compression", ranks, "compute", body, (key,)))
            messages = exchange.bucket_messages(bucket)
            body = Body(f"gradients of bucket {number}", "message", messages)
            name = f"bucket {number} of stage {action.stage}"
            sent = ("bucket", action, number)
            emitter.emit(sent, Draft(name, ranks, "data", body, (filled,)))
            exchange.emit_answer(emitter, sent, bucket.size)
            number += 1
        items, ready, after, is_first = [], [], (), False
