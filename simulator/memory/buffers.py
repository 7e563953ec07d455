"""The memory of sharded model states and of their communication buffers.

FSDP also keeps some tensors alive while the backward pass runs through the blocks:

* The root unit is reduce-scattered last, so the gradient of a head in it waits.
* FSDP1 reshards a frozen unit from a hook on the unit's inputs, and removes the hooks
  only after the backward pass. Under reentrant checkpointing the inputs are leaves, so
  every block's input and its gradient stay alive.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.1 and figure 1 (bytes by stage); DeepSpeed,
`runtime/zero/stage_1_and_2.py`, `reduce_ipg_grads` (ZeRO-2 buckets); torch 2.13,
`distributed/fsdp/_runtime_utils.py`, `_register_post_backward_reshard_only_hook`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from operator import add

from rehearsal.simulator.lowering.data_parallel.compressed_all_reduce import CompressedScheme
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import (
    PrefetchOrder,
    ShardedSegment,
    build_sharded_segments,
)
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    ShardingUnit,
    UnitSpan,
    get_unit_spans,
    has_root_embeddings,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, count_params_by_zero_stage
from rehearsal.simulator.lowering.stage_partition import count_layer_params
from rehearsal.simulator.memory.fsdp2_buffers import iter_fsdp2_fields
from rehearsal.simulator.memory.model_states import (
    sharded_state_bytes,
)
from rehearsal.simulator.memory.pass_buffers import (
    LiveBuffers,
    SegmentFields,
    SegmentTable,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.schedules.actions import RankSchedule
from rehearsal.topologies.units import Bytes, Count

_SpansByStage = Mapping[int, tuple[UnitSpan, ...]]


def build_segment_table(
    plan: ResolvedPlan, rank_schedule: RankSchedule, stages: tuple[LoweredStage, ...]
) -> SegmentTable:
    """Return the communication-buffer memory during each part of a rank's passes.

    Parameter servers and compression hold two gradient buckets if they overlap the backward pass.
    DDP's buckets are always allocated, so they count as model states.
    """
    scheme, sync = select_scheme(plan), plan.synchronization
    has_buckets, receive_bytes = False, 0.0
    if plan.data_parallel.uses_servers:
        has_buckets = sync.overlap and plan.parallelism.num_replicas > 1
    elif isinstance(scheme, CompressedScheme):
        has_buckets, receive_bytes = scheme.is_bucketed, scheme.receive_buffer_bytes(stages)
    elif plan.sharding:
        return _build_sharded_table(plan, plan.sharding, rank_schedule, stages)
    bucket_bytes = 2 * sync.bucket if has_buckets else 0.0
    sizes = [bucket_bytes] * (len(rank_schedule) - 1) + [bucket_bytes + receive_bytes]
    return SegmentTable.build(rank_schedule, [(None, size, True, None) for size in sizes])


def iter_retained_bytes(
    plan: ResolvedPlan, segments: tuple[ShardedSegment, ...], stages: tuple[LoweredStage, ...]
) -> Iterator[Bytes]:
    """Yield, as each FSDP unit runs, the bytes left allocated by earlier backward layers."""
    retained_by_layer = _retained_bytes_by_layer(plan, stages[0])
    for segment in segments:
        span = segment.span
        is_block = span and segment.action.kind == "B" and not span.unit.is_root
        yield sum(retained_by_layer[span.last_layer + 1 :]) if span and is_block else 0.0


def _retained_bytes_by_layer(plan: ResolvedPlan, lowered: LoweredStage) -> list[Bytes]:
    """Return the bytes that each layer's backward pass leaves allocated."""
    parallelism, shard = plan.parallelism, plan.shard_spec
    if parallelism.zero != 3 or parallelism.num_stages > 1:
        return []
    is_reentrant = parallelism.recompute == "full" and not parallelism.recompute_stops
    has_hooks = parallelism.fsdp_version == 1 and is_reentrant
    has_root = has_root_embeddings(plan)
    dtype_bytes = plan.dtype_bytes
    retained_bytes = []
    for layer in lowered.stage.layers:
        layer_bytes = 0.0
        if layer.role == "block" and layer.frozen_operators and has_hooks:
            elements = shard.samples * layer.output_elements / shard.sp_size
            layer_bytes = 2 * shard.dtype_bytes * elements
        elif layer.role == "head" and has_root and not layer.tied_to:
            num_params = count_layer_params(layer, parallelism.tensor, 1, is_tied_copy=False)
            layer_bytes = dtype_bytes * num_params
        retained_bytes.append(layer_bytes)
    return retained_bytes


def grad_sharding_savings(
    plan: ResolvedPlan, sharding: ShardingConfig, num_params: Count, num_expert_params: Count
) -> Bytes:
    """Return the bytes of the unsharded gradients minus those of a rank's shards."""
    dense_bytes, expert_bytes = (
        sharded_state_bytes(plan, sharding, 2, for_experts=for_experts).gradients
        for for_experts in (False, True)
    )
    shard_bytes = dense_bytes * (num_params - num_expert_params) + expert_bytes * num_expert_params
    return max(sharding.grad_dtype_bytes * num_params - shard_bytes, 0.0)


def _build_sharded_table(
    plan: ResolvedPlan,
    sharding: ShardingConfig,
    rank_schedule: RankSchedule,
    stages: tuple[LoweredStage, ...],
) -> SegmentTable:
    """Split a rank's passes at their collectives and compute each part's buffer memory."""
    # ZeRO-2 reduces and frees gradients bucket by bucket even without overlap. Only the timing may
    # treat those messages as one.
    is_bucketed = sharding.zero_stage == 2 and sharding.reduces_every_microbatch
    bucket_sharding = replace(sharding, overlaps_reduction=True) if is_bucketed else sharding
    spans = get_unit_spans(plan, bucket_sharding, stages)
    segments = build_sharded_segments(sharding, rank_schedule, spans)
    is_fsdp2 = sharding.zero_stage == 3 and plan.has_dtensor_parameters
    if is_fsdp2 and any(span.unit.padding for each in spans.values() for span in each):
        padded = build_sharded_segments(sharding, rank_schedule, _with_padding(spans))
        segments = tuple(  # gradients accumulate without padding
            padded_segment._replace(unsharded_grads=segment.unsharded_grads)
            for padded_segment, segment in zip(padded, segments, strict=True)
        )
    params_by_zero_stage = count_params_by_zero_stage(stages)
    sharded_counts = [
        counts for zero_stage, counts in params_by_zero_stage.items() if zero_stage > 1
    ]
    num_params = sum(counts.num_params for counts in sharded_counts)
    num_expert_params = sum(counts.num_expert_params for counts in sharded_counts)
    saved_grad_bytes = grad_sharding_savings(plan, sharding, num_params, num_expert_params)
    buffer_sizes = segment_buffer_bytes(sharding, segments, saved_grad_bytes, num_params)
    if has_root_embeddings(plan) or plan.parallelism.fsdp_version == 1:
        buffer_sizes = tuple(map(add, buffer_sizes, iter_retained_bytes(plan, segments, stages)))
    actions = [segment.action for segment in segments]
    fields = _iter_segment_fields(sharding, segments, buffer_sizes)
    if is_fsdp2 and plan.parallelism.num_stages == 1:
        fields = iter_fsdp2_fields(plan, sharding, segments, fields)
    return SegmentTable.build(actions, fields)


def _with_padding(spans_by_stage: _SpansByStage) -> _SpansByStage:
    """Return the same layer ranges, with each FSDP unit's padding counted as parameters."""
    padded_units = {
        unit: replace(unit, num_params=unit.num_params + unit.padding, padding=0.0)
        for spans in spans_by_stage.values()
        for unit, *_ in spans
    }
    return {
        stage: tuple(span._replace(unit=padded_units[span.unit]) for span in spans)
        for stage, spans in spans_by_stage.items()
    }


def _iter_segment_fields(
    sharding: ShardingConfig, segments: tuple[ShardedSegment, ...], buffer_sizes: tuple[Bytes, ...]
) -> Iterator[SegmentFields]:
    """Yield the layer range, buffer size and buffers in use of each part of a pass."""
    previous_params = 0.0
    for index, (segment, buffer_bytes) in enumerate(zip(segments, buffer_sizes, strict=True)):
        span = segment.span
        layer_range = None if span is None else (span.first_layer, span.last_layer)
        if span is None or not segment.is_reduced or span.unit.zero_stage < 3:
            previous_params = 0.0
            yield layer_range, buffer_bytes, True, None
            continue
        next_segments = segments[index + 1 : index + 1 + sharding.prefetch]
        prefetched_params = sum(
            next_segment.span.unit.num_gathered_params
            for next_segment in next_segments
            if next_segment.span and next_segment.is_gathered
        )
        live_buffers = _live_buffers(
            sharding, span.unit, buffer_bytes, previous_params, prefetched_params
        )
        previous_params = span.unit.num_params
        yield layer_range, buffer_bytes, False, live_buffers


def _live_buffers(
    sharding: ShardingConfig,
    unit: ShardingUnit,
    buffer_bytes: Bytes,
    previous_params: Count,
    prefetched_params: Count,
) -> LiveBuffers:
    """Return the buffer bytes in use at three points of an FSDP unit's backward pass.

    FSDP reshards the unit before its reduce-scatter, and keeps the previous reduce-scatter's input
    until then. `buffer_bytes` comes from `segment_buffer_bytes`.
    """
    param_dtype_bytes, grad_dtype_bytes = sharding.param_dtype_bytes, sharding.grad_dtype_bytes
    base_bytes = buffer_bytes - grad_dtype_bytes * max(unit.num_params, previous_params)
    resharded_bytes = param_dtype_bytes * unit.num_gathered_params * unit.reshard_after_forward
    during_compute = (
        base_bytes + grad_dtype_bytes * previous_params - param_dtype_bytes * unit.num_params
    )
    before_prefetch = during_compute - param_dtype_bytes * prefetched_params
    during_reduce = base_bytes + grad_dtype_bytes * unit.num_params - resharded_bytes
    return LiveBuffers(before_prefetch, during_compute, during_reduce)


def segment_buffer_bytes(
    sharding: ShardingConfig,
    segments: tuple[ShardedSegment, ...],
    sharding_savings: Bytes,
    num_params: Count,
) -> tuple[Bytes, ...]:
    """Return the bytes of gathered parameters and in-flight gradients as each FSDP unit runs.

    ZeRO-3 holds the gathered and the prefetched units, the gradients about to be reduced, and the
    larger of the current and the previous reduce-scatter input. ZeRO-2 holds two buckets, but never
    more gradients than ZeRO-1. Gradients that accumulate unsharded across micro-batches replace
    their shards and are reduced in place.

    `sharding_savings` is the memory saved by sharding the gradients of `num_params` parameters.
    """
    # `and` avoids the division if there are no sharded parameters.
    unsharded_bytes = [
        sharding_savings * (segment.unsharded_grads and segment.unsharded_grads / num_params)
        for segment in segments
    ]
    if sharding.zero_stage < 3:
        buckets = [0.0, *filter(None, _reduce_buffer_sizes(sharding, segments))]
        max_bucket_pair = max(
            (first_bucket + second_bucket for first_bucket, second_bucket in pairwise(buckets)),
            default=0.0,
        )
        bucket_bytes = sharding.grad_dtype_bytes * max_bucket_pair
        size_by_extra = {
            extra_bytes: min(bucket_bytes + extra_bytes, sharding_savings)
            for extra_bytes in set(unsharded_bytes)
        }
        return tuple(map(size_by_extra.__getitem__, unsharded_bytes))
    prefetch_order = PrefetchOrder(sharding, segments)
    gather_sizes = [
        segment.span.unit.num_gathered_params if segment.span and segment.is_gathered else 0.0
        for segment in segments
    ]
    buffer_sizes: list[Bytes] = []
    previous_reduced_params = 0.0
    for index, reduced_params in enumerate(_reduce_buffer_sizes(sharding, segments)):
        segment = segments[index]
        next_indices = prefetch_order.next_indices(index, sharding.prefetch)
        prefetched_params = sum(map(gather_sizes.__getitem__, next_indices))
        buffer_bytes = sharding.param_dtype_bytes * (segment.gathered_params + prefetched_params)
        reduce_input_bytes = sharding.grad_dtype_bytes * max(
            reduced_params, previous_reduced_params
        )
        buffer_bytes += reduce_input_bytes + unsharded_bytes[index]
        if segment.span and segment.span.unit.zero_stage == sharding.zero_stage:
            buffer_bytes += sharding.param_dtype_bytes * reduced_params
        buffer_sizes.append(buffer_bytes)
        previous_reduced_params = reduced_params
    return tuple(buffer_sizes)


def _reduce_buffer_sizes(
    sharding: ShardingConfig, segments: tuple[ShardedSegment, ...]
) -> list[Count]:
    """Return the gradient elements copied to a reduction buffer after each part of a pass."""
    return [
        segment.span.unit.num_params
        if segment.span
        and segment.is_reduced
        and sharding.has_reduce_buffers(segment.span.unit.zero_stage)
        else 0.0
        for segment in segments
    ]
