"""Emit a rank's passes with the all-gathers and reductions of ZeRO and FSDP.

All-gathers and reductions have separate streams, but run in issue order because torch uses one
communicator for both. At most `prefetch` FSDP units are all-gathered ahead. In the forward pass,
the host issues an all-gather after the previous unit's kernels, and overlap comes from the host
running ahead. In the backward pass, it issues the prefetch before the current unit's kernels. Once
a unit starts its reduction, compute waits for the previous reduction, so that its buffer can be
freed.

Message sizes cover the whole padded unit on one TP rank, as NCCL counts them. Expert-parallel
parameters follow the dense ones, in their own process group. Gradients reduced in 16 bits are cast
after their unit's backward pass, and cast back after the rank's last pass.

Source: FSDP2 of torch 2.13, `torch/distributed/fsdp/_fully_shard/_fsdp_param_group.py`
(`wait_for_unshard`, `_backward_prefetch`, `post_backward`); Zhao et al., arXiv:2304.11277, section
3.3.2, for the single communicator.

Limits: the copy-in of the local shard is free. So is the host's work per unit, apart from launching
its collective.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field, replace
from functools import lru_cache, reduce
from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork, memory_kernel
from rehearsal.simulator.lowering.data_parallel.compression_operators import eager_operators
from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import (
    PrefetchOrder,
    ShardedSegment,
    build_sharded_segments,
)
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    MAX_LIVE_PARAMS,
    ShardingUnit,
    UnitSpan,
    get_unit_spans,
)
from rehearsal.simulator.lowering.data_parallel.sharding.reference_segments import (
    with_reference_segments,
)
from rehearsal.simulator.lowering.layers.expert_parallel import build_grad_all_reduces
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.pass_dependencies import last_grad_pass_by_stage
from rehearsal.simulator.lowering.pipeline_passes import StepContext
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    count_params_by_zero_stage,
    get_rank_stages,
)
from rehearsal.simulator.lowering.stage_partition import ParamCounts
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    Pattern,
    Repeat,
    SequenceItem,
    Stream,
)
from rehearsal.units import Count


class GradReduction(NamedTuple):
    """The consecutive messages of a gradient reduction, and their stream."""

    stream: Stream
    messages: tuple[Message, ...]


def all_gather_messages(sharding: ShardingConfig, unit: ShardingUnit) -> tuple[Message, ...]:
    """Return the parameter all-gathers of an FSDP unit: one in total, or one per weight."""
    if unit.zero_stage == 0:
        return ()
    if sharding.gathers_per_weight:
        dense_param_counts = (*unit.weight_sizes, *unit.frozen_weight_sizes)
    else:
        dense_param_counts = (
            unit.num_dense_params + unit.padding + unit.num_frozen - unit.num_frozen_expert,
        )
    message = Message(
        "parameters",
        "all-gather",
        "shard",
        sharding.param_dtype_bytes,
        needs_stream=unit.zero_stage == 3,
    )
    return _build_unit_messages(
        sharding,
        dense_param_counts,
        unit.num_expert_params + unit.num_frozen_expert,
        message,
    )


def build_grad_reductions(
    sharding: ShardingConfig, unit: ShardingUnit
) -> tuple[GradReduction, ...]:
    """Build the gradient collectives of an FSDP unit or ZeRO bucket, in execution order.

    A sharded unit is reduce-scattered, or all-reduced with `sum_whole`. HSDP then all-reduces each
    shard across its replicas. An unsharded unit is all-reduced.
    """
    if unit.zero_stage == 0:
        grad_bytes = sharding.reduce_dtype_bytes * unit.num_params
        expert_bytes = sharding.reduce_dtype_bytes * unit.num_expert_params
        has_expert_replicas = sharding.num_shard_replicas * sharding.num_expert_shards > 1
        all_reduces = build_grad_all_reduces(
            grad_bytes, expert_bytes, has_expert_replicas=has_expert_replicas
        )
        return (GradReduction("data", all_reduces),)
    weight_sizes = unit.weight_sizes if sharding.gathers_per_weight else ()
    dense_param_counts = (*weight_sizes, unit.num_dense_params + unit.padding - sum(weight_sizes))
    pattern: Pattern = "all-reduce" if sharding.all_reduces_grads else "reduce-scatter"
    message = Message(
        "gradients",
        pattern,
        "shard",
        sharding.reduce_dtype_bytes,
        needs_stream=unit.zero_stage == 3,
    )
    shard_messages = _build_unit_messages(
        sharding, dense_param_counts, unit.num_expert_params, message
    )
    unit_reductions = [GradReduction("reduce", shard_messages)] if shard_messages else []
    if sharding.num_shard_replicas > 1:
        dense_shard = (unit.num_dense_params + unit.padding) / sharding.num_shards
        expert_shard = unit.num_expert_params / sharding.num_expert_shards
        # Under ZeRO-3, the experts are an FSDP unit of their own.
        is_separate = unit.zero_stage == 3 and dense_shard and expert_shard
        shards = (dense_shard, expert_shard) if is_separate else (dense_shard + expert_shard,)
        replica_all_reduces = tuple(
            replace(
                message,
                pattern="all-reduce",
                axis="replicate",
                num_bytes=sharding.reduce_dtype_bytes * shard,
            )
            for shard in shards
        )
        unit_reductions.append(GradReduction("data", replica_all_reduces))
    return tuple(unit_reductions)


def grad_downcast_kernels(sharding: ShardingConfig, unit: ShardingUnit) -> tuple[KernelWork, ...]:
    """Return the kernels that downcast a unit's gradients before the reduction."""
    if sharding.reduce_dtype_bytes == sharding.grad_dtype_bytes:
        return ()
    size = sharding.grad_dtype_bytes + sharding.reduce_dtype_bytes
    return (eager_operators("gradient cast", unit.num_params, size),)


def grad_upcast_kernels(sharding: ShardingConfig, unit: ShardingUnit) -> tuple[KernelWork, ...]:
    """Return the kernels that upcast a rank's reduced gradients of a unit."""
    shard_params = unit.num_dense_params / sharding.num_shards
    shard_params += unit.num_expert_params / sharding.num_expert_shards
    is_unsharded = unit.zero_stage == 0 or sharding.all_reduces_grads
    num_params = unit.num_params if is_unsharded else shard_params
    size = sharding.grad_dtype_bytes + sharding.reduce_dtype_bytes
    return (eager_operators("gradient cast back", num_params, strided=(size,)),)


@lru_cache(maxsize=1024)
def _build_unit_messages(
    sharding: ShardingConfig,
    dense_param_counts: tuple[Count, ...],
    num_expert_params: Count,
    template: Message,
) -> tuple[Message, ...]:
    """Build an FSDP unit's collectives for dense and expert parameters, if they are sharded.

    `template` is the message of one parameter. Identical units share the cached result, so it is
    timed once.
    """
    name = f"expert {template.name}"
    bytes_per_param = template.num_bytes
    messages = []
    if sharding.num_shards > 1:
        messages += [
            replace(template, num_bytes=bytes_per_param * num_params)
            for num_params in dense_param_counts
        ]
    if sharding.num_expert_shards > 1:
        expert_bytes = bytes_per_param * num_expert_params
        messages.append(
            replace(template, name=name, axis=sharding.expert_axis, num_bytes=expert_bytes)
        )
    return tuple(message for message in messages if message.num_bytes)


@dataclass(slots=True)
class ShardedPassEmitter:
    """Emits a rank's passes with the all-gathers and reduce-scatters of ZeRO or FSDP.

    Fields:
        segments: The passes, split by FSDP unit.
        all_reducing_passes: The only passes that run HSDP's all-reduce; None if it is not deferred.
        position: Index of the next segment.
        num_gathered: Number of segments whose all-gather has been emitted.
        last_collective: Dependency key of the shard group's last collective.
        pending_reductions: Reductions that compute has not yet waited for.
        upcast_kernels: Cast each unit's reduced gradients back from 16 bits.
        gather_cache: All-gathers by `(unit, is_backward)`.
    """

    step: StepContext
    rank: int
    sharding: ShardingConfig
    segments: tuple[ShardedSegment, ...]
    prefetch_order: PrefetchOrder
    all_reducing_passes: frozenset[Action] | None
    position: int = 0
    num_gathered: int = 0
    last_collective: tuple[Hashable, ...] = ()
    pending_reductions: list[Hashable] = field(default_factory=list)
    last_key_by_stream: dict[Stream, Hashable] = field(default_factory=dict)
    upcast_kernels: dict[ShardingUnit, tuple[KernelWork, ...]] = field(default_factory=dict)
    gather_cache: dict[tuple[ShardingUnit, bool], KernelSequence] = field(default_factory=dict)
    reduction_cache: dict[ShardingUnit, list[tuple[Stream, KernelSequence]]] = field(
        default_factory=dict
    )

    @classmethod
    def build(cls, step: StepContext, rank: int, sharding: ShardingConfig) -> ShardedPassEmitter:
        """Decide a rank's all-gathers and reductions, and return the emitter of its passes."""
        rank_stages = get_rank_stages(step.stages, rank)
        spans = get_unit_spans(step.plan, sharding, rank_stages)
        segments = build_sharded_segments(sharding, step.schedule[rank], spans)
        segments = with_reference_segments(step.plan, sharding, segments, rank_stages)
        last_passes = None
        if sharding.defers_all_reduce:
            last_passes = frozenset(last_grad_pass_by_stage(step.schedule[rank]).values())
        return cls(step, rank, sharding, segments, PrefetchOrder(sharding, segments), last_passes)

    def skip_compute_only(self, start: int) -> int:
        """Return the index of the first pass from `start` that issues or awaits a collective.

        The rank's last pass is never skipped, because casts may follow it.
        """
        # The bool counts as 0 or 1: overlap leaves one reduction in flight.
        if len(self.pending_reductions) > self.sharding.overlaps_reduction:
            return start
        segments = self.segments
        index = self.position
        last_index = len(self.segments) - 1
        while index < last_index and segments[index].span is None:
            index += 1
        stop = start + index - self.position
        self.position = index
        self.num_gathered = max(self.num_gathered, index)
        return stop

    @property
    def final_reduction_keys(self) -> tuple[Hashable, ...]:
        """The dependency key of the last gradient reduction on each stream."""
        return tuple(self.last_key_by_stream.values())

    def emit(
        self, emitter: OpEmitter, action: Action, deps: tuple[Hashable, ...], *, host_waits: bool
    ) -> None:
        """Emit the next pass, with an all-gather before and a reduction after each FSDP unit."""
        is_first = True
        while self.position < len(self.segments):
            segment = self.segments[self.position]
            if segment.action != action:
                break
            self._emit_all_gathers(emitter)
            segment_deps = deps if is_first else ()
            self._emit_compute(emitter, segment, segment_deps, host_waits=host_waits and is_first)
            self._emit_reductions(emitter, segment)
            self.position += 1
            is_first = False
        if self.upcast_kernels and self.position == len(self.segments):
            self._emit_upcasts(emitter)

    def try_skip_pair(self, forward: Action, backward: Action) -> list[Hashable] | None:
        """Skip two passes that the caller will overlap, and return their extra dependencies.

        Return None if either has an all-gather or a reduction.
        """
        segments = self.segments[self.position : self.position + 2]
        unsplit_actions = [segment.action for segment in segments if segment.span is None]
        if unsplit_actions != [forward, backward]:
            return None
        self.position += 2
        self.num_gathered = max(self.num_gathered, self.position)
        return self._pop_awaited_reductions()

    def _segment_key(self, index: int) -> Hashable:
        """Return the dependency key of one part of a pass; the last part takes the pass's key."""
        action = self.segments[index].action
        is_last = index + 1 == len(self.segments) or (self.segments[index + 1].action != action)
        return action if is_last else (action, index)

    def _emit_all_gathers(self, emitter: OpEmitter) -> None:
        """Emit the current FSDP unit's all-gather and any backward prefetches."""
        action = self.segments[self.position].action
        prefetch_depth = 0 if action.kind == "F" else self.sharding.prefetch
        span = self.segments[self.position].span
        if span is not None and span.unit.zero_stage < self.sharding.zero_stage:
            prefetch_depth = 0
        prefetched_indices = self.prefetch_order.next_indices(self.position, prefetch_depth)
        end_index = max([self.position, *prefetched_indices]) + 1
        for index in range(self.num_gathered, end_index):
            segment = self.segments[index]
            if segment.action != action:
                # Prefetching stops at the end of the pass.
                end_index = index
                break
            if segment.span is None or not segment.is_gathered:
                continue
            unit = segment.span.unit
            is_backward = action.kind == "B"
            sequence = self.gather_cache.get((unit, is_backward))
            if sequence is None:
                sequence = _get_all_gather_sequence(
                    emitter, self.sharding, unit, is_backward=is_backward
                )
                self.gather_cache[unit, is_backward] = sequence
            if not sequence.items:
                continue
            # Waiting for an earlier segment limits how many units are gathered ahead.
            blocking_index = self.prefetch_order.earlier_index(index, self.sharding.prefetch + 1)
            deps = self.last_collective
            if blocking_index is not None:
                deps += (self._segment_key(blocking_index),)
            key = ("gather", self.rank, index)
            name = f"gather {segment.action} {unit.name}"
            emitter.emit(key, PendingOp(name, (self.rank,), "gather", sequence, deps))
            self.last_collective = (key,)
        self.num_gathered = max(self.num_gathered, end_index)

    def _emit_compute(
        self,
        emitter: OpEmitter,
        segment: ShardedSegment,
        deps: tuple[Hashable, ...],
        *,
        host_waits: bool,
    ) -> None:
        gather_key = ("gather", self.rank, self.position)
        if gather_key in emitter.pending_ops:
            deps = (*deps, gather_key)
        deps = (*deps, *self._pop_awaited_reductions())
        action = segment.action
        span = segment.span
        sequence = self.step.stages[action.stage].sequences[action.kind]
        if span is not None:  # all micro-batches share the kernels of a unit's layers
            sequence = emitter.get_or_build_sequence(
                ("segment", action.kind, span, segment.is_gathered),
                lambda: self._build_segment_sequence(emitter, segment, span),
            )
        op = PendingOp(str(action), (self.rank,), "compute", sequence, deps, host_waits)
        emitter.emit(self._segment_key(self.position), op)

    def _pop_awaited_reductions(self) -> list[Hashable]:
        """Remove and return the gradient reductions that the next compute op must wait for."""
        if not self.pending_reductions:
            return []
        end = len(self.pending_reductions) - (1 if self.sharding.overlaps_reduction else 0)
        awaited_keys = self.pending_reductions[: max(end, 0)]
        del self.pending_reductions[: len(awaited_keys)]
        return awaited_keys

    def _build_segment_sequence(
        self, emitter: OpEmitter, segment: ShardedSegment, span: UnitSpan
    ) -> KernelSequence:
        """Build the kernels of one FSDP unit's layers, including the all-gather copy-out."""
        kind = segment.action.kind
        unit = span.unit
        lowered = self.step.stages[segment.action.stage]
        if span.is_reference and lowered.reference:
            lowered = lowered.reference.lowered
        layers = lowered.passes_per_layer()[span.first_layer : span.last_layer + 1]
        if kind == "F":
            starts_pass = span.first_layer == 0
        else:
            layers.reverse()
            starts_pass = span.last_layer == len(lowered.stage.layers) - 1
        layer_items = [passes.items(kind) for passes in layers]
        prologue = lowered.prologue(kind) if starts_pass else ()
        if self.step.plan.stage_times is not None:
            layer_items = [lowered.sequences[kind].items]
            prologue = ()
        copy_out: tuple[SequenceItem, ...] = ()
        needs_copy_out = self.sharding.has_copy_out and segment.is_gathered and unit.zero_stage == 3
        if needs_copy_out and (messages := all_gather_messages(self.sharding, unit)):
            gathered_bytes = sum(message.num_bytes for message in messages)
            copy_out = (memory_kernel("copy out", 2 * gathered_bytes),)
        # Identical layers share their item tuples, so `id` identifies them cheaply.
        cache_key = ("segment items", kind, prologue, copy_out, *map(id, layer_items))
        if cache_key not in emitter.sequences:
            items = (*prologue, *copy_out, *(Repeat(layer, 1) for layer in layer_items))
            phase = lowered.sequences[kind].phase
            emitter.sequences[cache_key] = KernelSequence(f"{phase} of {unit.name}", phase, items)
        return emitter.sequences[cache_key]

    def _emit_reductions(self, emitter: OpEmitter, segment: ShardedSegment) -> None:
        """Emit the current FSDP unit's gradient reduction, and HSDP's all-reduce after it."""
        if segment.span is None or not segment.is_reduced:
            return
        unit = segment.span.unit
        deps = (self._segment_key(self.position),)
        first_key: Hashable = None
        if kernels := grad_downcast_kernels(self.sharding, unit):
            key = ("compression", self.rank, self.position)
            # Upcast the unit's previous result here, and its last at the end of the step.
            kernels = (*self.upcast_kernels.get(unit, ()), *kernels)
            sequence_key = ("cast", unit, unit in self.upcast_kernels)
            sequence = emitter.get_sequence(sequence_key, f"cast {unit.name}", "backward", *kernels)
            emitter.emit(key, PendingOp("compression", (self.rank,), "compute", sequence, deps))
            deps = (key,)
            self.upcast_kernels[unit] = grad_upcast_kernels(self.sharding, unit)
        if unit not in self.reduction_cache:
            self.reduction_cache[unit] = [
                (stream, KernelSequence(f"{messages[0].pattern} {unit.name}", "message", messages))
                for stream, messages in build_grad_reductions(self.sharding, unit)
            ]
        passes = self.all_reducing_passes
        is_deferred = unit.zero_stage > 0 and passes is not None and segment.action not in passes
        for stream, sequence in self.reduction_cache[unit]:
            if is_deferred and stream == "data":
                continue
            op_deps = (*deps, *self.last_collective) if stream == "reduce" else deps
            key = (stream, self.rank, self.position)
            emitter.emit(key, PendingOp(sequence.name, (self.rank,), stream, sequence, op_deps))
            deps = (key,)
            if stream == "reduce":
                self.last_collective = deps
            self.last_key_by_stream[stream] = key
            first_key = first_key or key
        has_buffer = self.sharding.has_reduce_buffers(unit.zero_stage)
        if first_key and (has_buffer or not self.sharding.overlaps_reduction):
            # Compute waits for the first reduction only, not for HSDP's all-reduce.
            self.pending_reductions.append(first_key)

    def _emit_upcasts(self, emitter: OpEmitter) -> None:
        """Emit the kernels that cast all reduced gradients back to their dtype."""
        key = ("compression", self.rank, self.position)
        kernels = tuple(kernel for casts in self.upcast_kernels.values() for kernel in casts)
        sequence = KernelSequence(f"gradient cast of rank {self.rank}", "step", kernels)
        op = PendingOp("compression", (self.rank,), "compute", sequence, self.final_reduction_keys)
        emitter.emit(key, op)
        self.last_key_by_stream["compute"] = key


def emit_param_all_gather(
    emitter: OpEmitter,
    plan: ResolvedPlan,
    sharding: ShardingConfig,
    stages: tuple[LoweredStage, ...],
    rank: int,
) -> None:
    """Emit the all-gather of the updated parameters under ZeRO-1 and ZeRO-2."""
    rank_stages = get_rank_stages(stages, rank)
    params_by_zero_stage = count_params_by_zero_stage(rank_stages)
    unsharded_params = [
        params_by_zero_stage[stage] for stage in (1, 2) if stage in params_by_zero_stage
    ]
    if sharding.gathers_in_forward or not unsharded_params:
        return
    spans_by_stage = get_unit_spans(plan, sharding, rank_stages)
    spans = [span for stage_spans in spans_by_stage.values() for span in stage_spans]
    padding = sum(span.unit.padding for span in spans if span.unit.zero_stage in {1, 2})
    counts = reduce(ParamCounts.plus, unsharded_params)
    unit = ShardingUnit(f"rank {rank}", *counts, padding=padding, zero_stage=1)
    sequence = _get_all_gather_sequence(emitter, sharding, unit)
    if not sequence.items:
        return
    op = PendingOp(sequence.name, (rank,), "gather", sequence, (("optimizer", rank),))
    emitter.emit(("parameters", rank), op)


def _get_all_gather_sequence(
    emitter: OpEmitter, sharding: ShardingConfig, unit: ShardingUnit, *, is_backward: bool = False
) -> KernelSequence:
    messages = all_gather_messages(sharding, unit)
    if is_backward and unit.is_regathered:
        sizes = unit.weight_sizes
        freed = tuple(size for i, size in enumerate(sizes, 1) if sum(sizes[i:]) >= MAX_LIVE_PARAMS)
        regathered = replace(unit, weight_sizes=freed, num_expert_params=0.0)
        messages += all_gather_messages(sharding, regathered)
    cache_key = ("gather", unit, len(messages))
    return emitter.get_sequence(cache_key, f"gather {unit.name}", "message", *messages)
