"""Emit forward and backward passes with DDP-style bucketed gradient reduction."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import NamedTuple, Protocol

from rehearsal.simulator.lowering.data_parallel.gradient_buckets import (
    GradBucket,
    assign_buckets,
    merge_buckets,
)
from rehearsal.simulator.lowering.early_recomputation import (
    emit_early_recompute,
    has_early_or_skipped_recompute,
    uses_early_or_skipped_recompute,
)
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import KernelSequence, SequenceItem
from rehearsal.units import Bytes

BucketCallback = Callable[[OpEmitter, Hashable, GradBucket], None]


class BucketExchange(Protocol):
    """How replicas exchange a gradient bucket during the backward pass."""

    @property
    def defers_buckets(self) -> bool:
        """Whether buckets wait for the end of the backward pass."""

    def bucket_kernels(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return the kernels that prepare a bucket for sending."""

    def bucket_messages(self, bucket: GradBucket) -> tuple[SequenceItem, ...]:
        """Return the messages that are sent once a bucket is full."""

    def emit_reply(self, emitter: OpEmitter, bucket_key: Hashable, size: Bytes) -> None:
        """Emit a parameter server's reply, if any, to the bucket sent under `bucket_key`."""


class BucketedPassEmitter(NamedTuple):
    """Emits a rank's passes and reduces gradient buckets during the last backward pass.

    Fields:
        exchange: Sends the buckets; None if no pass sends gradients.
        bucketed_passes: The last backward pass of each stage.
        has_standard_recompute: True if no pass starts recomputation early or skips it.
        on_sent: Called with each bucket and the key of its messages.
    """

    step: StepContext
    rank: int
    exchange: BucketExchange | None
    bucketed_passes: frozenset[Action]
    has_standard_recompute: bool
    on_sent: BucketCallback | None = None

    @classmethod
    def build(
        cls, step: StepContext, rank: int, exchange: BucketExchange | None = None
    ) -> BucketedPassEmitter:
        """Build the emitter of a rank's passes; without `exchange` it sends no gradient buckets."""
        last_backwards = step.pass_graph.last_grad_passes(rank) if exchange else ()
        has_standard_recompute = not uses_early_or_skipped_recompute(step.plan)
        return cls(step, rank, exchange, frozenset(last_backwards), has_standard_recompute)

    def skip_compute_only(self, start: int) -> int:
        """Return the index of the next pass with gradient buckets or non-standard recomputation."""
        if not self.has_standard_recompute:
            return start
        rank_schedule = self.step.schedule[self.rank]
        remaining = range(start, len(rank_schedule)) if self.bucketed_passes else ()
        return next(
            (index for index in remaining if rank_schedule[index] in self.bucketed_passes),
            len(rank_schedule),
        )

    @property
    def final_reduction_keys(self) -> tuple[Hashable, ...]:
        """Empty, because the optimizer needs no dependency on buckets in the same stream."""
        return ()

    def emit(
        self, emitter: OpEmitter, action: Action, deps: tuple[Hashable, ...], *, host_waits: bool
    ) -> None:
        """Emit a pass, with any early recomputation or gradient buckets."""
        if self.exchange is not None and action in self.bucketed_passes:
            _emit_bucketed_backward(emitter, self, action, deps, self.exchange)
            return
        lowered = self.step.stages[action.stage]
        sequence = lowered.sequences[action.kind]
        if has_early_or_skipped_recompute(self.step.plan, action):
            sequence = emit_early_recompute(emitter, self.step.plan, lowered, action, self.rank)
        op = PendingOp(str(action), (self.rank,), "compute", sequence, deps, host_waits)
        emitter.emit(action, op)

    def try_skip_pair(self, forward: Action, backward: Action) -> tuple[Hashable, ...] | None:
        """Return `()` if the two passes can overlap without extra dependencies, else None."""
        is_bucketed = not self.bucketed_passes.isdisjoint({forward, backward})
        has_recompute_op = has_early_or_skipped_recompute(self.step.plan, backward)
        return None if is_bucketed or has_recompute_op else ()


def _emit_bucketed_backward(
    emitter: OpEmitter,
    passes: BucketedPassEmitter,
    action: Action,
    deps: tuple[Hashable, ...],
    exchange: BucketExchange,
) -> None:
    """Emit the last backward pass, split wherever a gradient bucket is full and is sent.

    A pass with profiled times or deferred buckets is not split.
    """
    step = passes.step
    plan = step.plan
    lowered = step.stages[action.stage]
    parallelism = plan.parallelism
    layer_items = [layer.items(action.kind) for layer in reversed(lowered.passes_per_layer())]
    buckets_by_layer = assign_buckets(plan, lowered.stage.layers[::-1])
    is_profiled = plan.stage_times is not None
    items = list(lowered.prologue(action.kind))
    ready_buckets: list[GradBucket] = []
    bucket_index = 0
    is_first = True
    ranks = (step.pass_graph.rank_by_pass[action],)
    for position, backward in enumerate(layer_items):
        items += backward
        ready_buckets += buckets_by_layer[position]
        is_last = position == len(layer_items) - 1
        if (not ready_buckets or is_profiled or exchange.defers_buckets) and not is_last:
            continue
        # Other ops depend on the key of the pass, so the last segment must take it.
        key: Hashable = action if is_last else (action, bucket_index)
        sequence = KernelSequence(f"backward of bucket {bucket_index}", "backward", tuple(items))
        if is_profiled:
            sequence = lowered.sequences[action.kind]
        host_waits = parallelism.pipeline > 1 and is_first and not parallelism.overlaps_sends
        emitter.emit(key, PendingOp(str(action), ranks, "compute", sequence, deps, host_waits))
        if is_profiled:
            ready_buckets = [merge_buckets(ready_buckets)] if ready_buckets else []
        for bucket in ready_buckets:
            ready_key = key
            if kernels := exchange.bucket_kernels(bucket):
                ready_key = ("compression", action, bucket_index)
                name = f"compression of bucket {bucket_index}"
                sequence = KernelSequence(name, "backward", kernels)
                op = PendingOp("compression", ranks, "compute", sequence, (key,))
                emitter.emit(ready_key, op)
            messages = exchange.bucket_messages(bucket)
            sequence = KernelSequence(f"gradients of bucket {bucket_index}", "message", messages)
            name = f"bucket {bucket_index} of stage {action.stage}"
            # `_ddp_bucket_deps` finds the buckets by counting up this key.
            bucket_key = ("bucket", action, bucket_index)
            emitter.emit(bucket_key, PendingOp(name, ranks, "data", sequence, (ready_key,)))
            exchange.emit_reply(emitter, bucket_key, bucket.size)
            if passes.on_sent:
                passes.on_sent(emitter, bucket_key, bucket)
            bucket_index += 1
        # Only the first segment needs `deps`. The compute stream orders the others.
        items = []
        ready_buckets = []
        deps = ()
        is_first = False
