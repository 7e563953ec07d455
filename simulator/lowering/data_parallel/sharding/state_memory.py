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
from operator import add

from rehearsal.simulator.lowering.data_parallel.model_states import (
    ModelStateBytes,
    unsharded_state_bytes,
)
from rehearsal.simulator.lowering.data_parallel.pass_buffers import (
    LiveBuffers,
    SegmentFields,
    SegmentTable,
)
from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import (
    ShardedSegment,
    build_sharded_segments,
    segment_buffer_bytes,
)
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp2_buffers import iter_fsdp2_fields
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    ShardingUnit,
    UnitSpan,
    count_stored_padding,
    get_unit_spans,
    has_root_embeddings,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, count_params_by_zero_stage
from rehearsal.simulator.lowering.stage_partition import ParamCounts, count_layer_params
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.schedules.actions import RankSchedule
from rehearsal.topologies.units import Bytes, Count

_SpansByStage = Mapping[int, tuple[UnitSpan, ...]]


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


def sharded_state_bytes(
    plan: ResolvedPlan, sharding: ShardingConfig, zero_stage: int, *, for_experts: bool
) -> ModelStateBytes:
    """Return the bytes that one GPU stores per parameter after sharding.

    ZeRO-1 shards the optimizer state, ZeRO-2 also the gradients and ZeRO-3 also the weights.
    Gradient shards use at least as many bytes per element as the parameters. `segment_buffer_bytes`
    covers gradients that accumulate unsharded.
    """
    # `replicas=2` stands for any count above one, which keeps the gradient buffers.
    full_weight_bytes, grad_bytes, optimizer_bytes = unsharded_bytes = unsharded_state_bytes(
        plan, replicas=2
    )
    if zero_stage == 0:
        return unsharded_bytes
    num_shards = sharding.num_expert_shards if for_experts else sharding.num_shards
    optimizer_bytes /= num_shards
    weight_bytes = full_weight_bytes if zero_stage < 3 else full_weight_bytes / num_shards
    if zero_stage == 1:
        return ModelStateBytes(weight_bytes, grad_bytes, optimizer_bytes)
    # Offloaded gradients take 0 bytes, which must stay 0.
    grad_dtype_bytes = grad_bytes and max(get_dtype_bytes(plan.param_precision), grad_bytes)
    return ModelStateBytes(weight_bytes, grad_dtype_bytes / num_shards, optimizer_bytes)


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


def count_optimizer_shard_params(
    sharding: ShardingConfig, params_by_zero_stage: Mapping[int, ParamCounts]
) -> Count:
    """Return the number of parameters that one GPU's optimizer updates."""
    num_updated_params = 0.0
    for zero_stage, (num_params, num_expert_params) in params_by_zero_stage.items():
        if zero_stage == 0:
            num_updated_params += num_params
        else:
            dense_shard = (num_params - num_expert_params) / sharding.num_shards
            num_updated_params += dense_shard + num_expert_params / sharding.num_expert_shards
    return num_updated_params


def build_sharded_segment_table(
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


def padding_state_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> ModelStateBytes:
    """Return the model states that the first rank of an FSDP2 group holds above the mean.

    FSDP2 splits dimension 0. With 8 experts on 16 ranks, 8 ranks hold a whole expert each.
    """
    sharding = plan.sharding
    if sharding is None or sharding.zero_stage < 3:
        return ModelStateBytes(0.0, 0.0, 0.0)
    layer_runs = (run for lowered in stages for run in lowered.stage.layer_runs())
    padding = sum(count * count_stored_padding(plan, layer) for layer, count in layer_runs)
    bytes_per_param = sharded_state_bytes(plan, sharding, 3, for_experts=False)
    return ModelStateBytes(*(padding * size for size in bytes_per_param))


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
