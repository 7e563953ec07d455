"""The communication buffers of data parallelism: gradient buckets and all-gathered parameters.

FSDP also keeps some tensors alive while the backward pass runs through the blocks:

* The root unit is reduce-scattered last, so the gradients of a head or blocks in it wait.
* FSDP1 reshards a frozen unit from a hook on the unit's inputs, and removes the hooks
  only after the backward pass. Under reentrant checkpointing the inputs are leaves, so
  every block's input and its gradient stay alive.

Source: DeepSpeed, `runtime/zero/stage_1_and_2.py`, `reduce_ipg_grads` (ZeRO-2 buckets); torch 2.13,
`distributed/fsdp/_runtime_utils.py`, `_register_post_backward_reshard_only_hook`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from operator import add

from rehearsal.simulator.lowering.data_parallel.compressed_all_reduce import CompressedScheme
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import (
    PrefetchOrder,
    ShardedSegment,
    build_sharded_segments,
)
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    UnitSpan,
    count_stored_padding,
    get_unit_spans,
    has_root_embeddings,
)
from rehearsal.simulator.lowering.layers.per_layer_sharding import block_input_bytes
from rehearsal.simulator.lowering.library_parallelism import is_fsdp_block
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, count_params_by_zero_stage
from rehearsal.simulator.lowering.stage_partition import count_layer_params
from rehearsal.simulator.memory.deepspeed_buffers import build_zero_table, has_deepspeed_buffers
from rehearsal.simulator.memory.fsdp2_buffers import (
    accumulates_in_place,
    get_gathered_unit,
    is_captured_fsdp,
    iter_fsdp2_buffers,
    runs_torch_fsdp,
)
from rehearsal.simulator.memory.model_states import (
    sharded_state_bytes,
)
from rehearsal.simulator.memory.pass_buffers import (
    LiveBuffers,
    SegmentTable,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.schedules.actions import RankSchedule
from rehearsal.units import Bytes, Count

_SpansByStage = Mapping[int, tuple[UnitSpan, ...]]


def build_segment_table(
    plan: ResolvedPlan, rank_schedule: RankSchedule, stages: tuple[LoweredStage, ...]
) -> SegmentTable:
    """Return the communication-buffer memory during each part of a rank's passes.

    Parameter servers hold two gradient buckets if they overlap the backward pass.
    DDP's and ZeRO-1's buckets are always allocated, so they count as model states.
    """
    scheme = select_scheme(plan)
    sync = plan.synchronization
    has_buckets = False
    compression_bytes = 0.0
    if has_deepspeed_buffers(plan):
        return build_zero_table(plan, rank_schedule, stages)
    if plan.data_parallel.uses_servers:
        has_buckets = sync.overlap and plan.parallelism.num_replicas > 1
    elif isinstance(scheme, CompressedScheme):
        compression_bytes = scheme.buffer_bytes(stages) if sync.overlap else 0.0
    elif plan.sharding and (plan.sharding.zero_stage > 1 or plan.parallelism.layers):
        return _build_sharded_table(plan, plan.sharding, rank_schedule, stages)
    bucket_bytes = 2 * sync.bucket if has_buckets else 0.0
    sizes = [bucket_bytes] * (len(rank_schedule) - 1) + [bucket_bytes + compression_bytes]
    return SegmentTable.build(rank_schedule, [(None, size, True, None) for size in sizes])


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
    is_fsdp2 = sharding.zero_stage == 3 and (plan.has_dtensor_parameters or is_captured_fsdp(plan))
    if is_fsdp2 and any(span.unit.padding for span in chain(*spans.values())):
        padded = build_sharded_segments(sharding, rank_schedule, _with_padding(spans))
        segments = tuple(  # gradients accumulate without padding
            padded_segment._replace(unsharded_grads=segment.unsharded_grads)
            for padded_segment, segment in zip(padded, segments, strict=True)
        )
    savings, num_params = _grad_sharding_savings(plan, sharding, stages)
    # Gradients that accumulate unsharded replace their shards and are reduced in place. The
    # condition avoids the division if there are no sharded parameters.
    held_sizes = [
        savings * (segment.unsharded_grads / num_params) if segment.unsharded_grads else 0.0
        for segment in segments
    ]
    live_buffers: Iterable[LiveBuffers | None] = [None] * len(segments)
    is_one_stage = plan.parallelism.num_stages == 1  # live tensors are not followed in a pipeline
    if sharding.zero_stage < 3:
        # ZeRO-2 holds two buckets, but never more gradients than ZeRO-1.
        reduced_params = _reduce_buffer_sizes(sharding, segments)
        buckets = [0.0, *filter(None, reduced_params)]
        bucket_bytes = sharding.grad_dtype_bytes * max(map(add, buckets, buckets[1:]), default=0.0)
        sizes = [min(bucket_bytes + held_bytes, savings) for held_bytes in held_sizes]
        if sharding.zero_stage == 2 and is_one_stage:
            live_buffers = _iter_live_buckets(sharding, reduced_params, held_sizes, sizes)
    else:
        if has_root_embeddings(plan) or plan.parallelism.fsdp_version == 1 or _retains_all(plan):
            held_sizes = list(map(add, held_sizes, _iter_retained_bytes(plan, segments, stages[0])))
        if copies_offloaded_shards(plan):
            shard_bytes = sharding.param_dtype_bytes / sharding.num_shards
            copies = (shard_bytes * segment.gathered_params for segment in segments)
            held_sizes = list(map(add, held_sizes, copies))
        sizes = list(_iter_zero3_buffer_bytes(sharding, segments, held_sizes))
        if is_one_stage:
            live_buffers = (
                iter_fsdp2_buffers(plan, stages[0].stage.layers, segments, held_sizes)
                if is_fsdp2
                else _iter_live_buffers(plan, segments, sizes)
            )
    fields = (
        (
            segment.span and (segment.span.first_layer, segment.span.last_layer),
            size,
            not (segment.is_reduced and segment.span and segment.span.unit.zero_stage == 3),
            live,
        )
        for segment, size, live in zip(segments, sizes, live_buffers, strict=True)
    )
    return SegmentTable.build([segment.action for segment in segments], fields)


def copies_offloaded_shards(plan: ResolvedPlan) -> bool:
    """Return whether FSDP1 keeps a GPU copy of an offloaded shard while its unit is gathered."""
    is_fsdp1 = runs_torch_fsdp(plan) and plan.parallelism.fsdp_version == 1
    return bool(is_fsdp1 and plan.training.offload_parameters)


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


def _grad_sharding_savings(
    plan: ResolvedPlan, sharding: ShardingConfig, stages: tuple[LoweredStage, ...]
) -> tuple[Bytes, Count]:
    """Return the bytes that sharding saves of a rank's gradients, and how many are sharded."""
    counts = [count for stage, count in count_params_by_zero_stage(stages).items() if stage > 1]
    num_params = sum(count.num_params for count in counts)
    num_expert_params = sum(count.num_expert_params for count in counts)
    dense_bytes = sharded_state_bytes(plan, sharding, 2, for_experts=False).gradients
    expert_bytes = sharded_state_bytes(plan, sharding, 2, for_experts=True).gradients
    shard_bytes = dense_bytes * (num_params - num_expert_params) + expert_bytes * num_expert_params
    runs = chain(*(lowered.stage.layer_runs() for lowered in stages))
    shard_bytes += dense_bytes * sum(n * count_stored_padding(plan, layer) for layer, n in runs)
    return max(sharding.grad_dtype_bytes * num_params - shard_bytes, 0.0), num_params


def _iter_retained_bytes(
    plan: ResolvedPlan, segments: tuple[ShardedSegment, ...], lowered: LoweredStage
) -> Iterator[Bytes]:
    """Yield, as each FSDP unit runs, the bytes left allocated by earlier backward layers.

    Limits: FSDP1's hooks keep a frozen block's tensors only if the reentrant checkpoint wraps the
    FSDP unit. Transformers 5 puts it inside, so its peak is lower than predicted.
    """
    parallelism = plan.parallelism
    has_root = has_root_embeddings(plan)
    stops = parallelism.recompute_stops  # a tool that is reentrant sets it to false
    is_reentrant = stops is False or (stops is None and plan.training.tool is None)
    has_hooks = parallelism.fsdp_version == 1 and is_reentrant and parallelism.num_stages == 1
    has_hooks = has_hooks and parallelism.recompute == "full"
    retained_by_layer = []
    retains_all = _retains_all(plan)
    for layer in lowered.stage.layers:
        layer_bytes = 0.0
        if is_fsdp_block(plan, layer) and layer.has_backward and layer.frozen_operators:
            if has_hooks:  # they keep the block's input and its gradient alive
                layer_bytes = 2 * block_input_bytes(layer, plan.shard_spec)
        elif (retains_all or (layer.role == "head" and has_root)) and not layer.tied_to:
            num_params = count_layer_params(layer, parallelism.tensor, 1, is_tied_copy=False)
            layer_bytes = plan.dtype_bytes * num_params
        retained_by_layer.append(layer_bytes)
    for segment in segments:
        span = segment.span
        # The buffers of the root's reduction include its gradients.
        is_waiting = span and (not span.unit.is_root or (retains_all and not span.completes_grads))
        is_retained = is_waiting and segment.action.kind == "B"
        yield sum(retained_by_layer[span.last_layer + 1 :]) if span and is_retained else 0.0


def _retains_all(plan: ResolvedPlan) -> bool:
    """Return whether the new gradients of all layers wait for the root unit's reduction."""
    is_root_only = plan.parallelism.gather == "model" and plan.parallelism.num_stages == 1
    # The live tensors of a captured model already include them.
    return is_root_only and not (accumulates_in_place(plan) or is_captured_fsdp(plan))


def _iter_zero3_buffer_bytes(
    sharding: ShardingConfig, segments: tuple[ShardedSegment, ...], held_sizes: Sequence[Bytes]
) -> Iterator[Bytes]:
    """Yield the buffer bytes that the allocator reserves as each FSDP unit runs.

    On top of `held_sizes`, these are the gathered and the prefetched units, the gradients about to
    be reduced, and the larger of the current and the previous reduce-scatter input.
    """
    prefetch_order = PrefetchOrder(sharding, segments)
    gather_sizes = [get_gathered_unit(segment).num_gathered_params for segment in segments]
    previous_params = 0.0
    for index, reduced_params in enumerate(_reduce_buffer_sizes(sharding, segments)):
        segment = segments[index]
        next_indices = prefetch_order.next_indices(index, sharding.prefetch)
        prefetched_params = sum(map(gather_sizes.__getitem__, next_indices))
        buffer_bytes = sharding.param_dtype_bytes * (segment.gathered_params + prefetched_params)
        reduce_input_bytes = sharding.grad_dtype_bytes * max(reduced_params, previous_params)
        buffer_bytes += reduce_input_bytes + held_sizes[index]
        if segment.span and segment.span.unit.zero_stage == 3:
            buffer_bytes += sharding.param_dtype_bytes * reduced_params
        yield buffer_bytes
        previous_params = reduced_params


def _iter_live_buckets(
    sharding: ShardingConfig,
    reduced_params: Sequence[Count],
    held_sizes: Sequence[Bytes],
    sizes: Sequence[Bytes],
) -> Iterator[LiveBuffers]:
    """Yield how much of `sizes` is in use when, for ZeRO-2.

    A bucket stays in flight until the next one is full, even in the next micro-batch.
    """
    in_flight = 0.0
    for num_params, held_bytes, size in zip(reduced_params, held_sizes, sizes, strict=True):
        filling = sharding.grad_dtype_bytes * num_params
        before = min(held_bytes + in_flight, size)
        during = min(held_bytes + in_flight + filling, size)
        yield LiveBuffers(before, during, during)
        in_flight = filling or in_flight


def _iter_live_buffers(
    plan: ResolvedPlan, segments: tuple[ShardedSegment, ...], sizes: Sequence[Bytes]
) -> Iterator[LiveBuffers | None]:
    """Yield how much of `sizes` is in use when, for ZeRO-3 other than FSDP2; None if all of it.

    A unit is resharded before its reduce-scatter, and the previous reduce-scatter's input lives
    until then.
    """
    sharding = plan.sharding
    is_fsdp1 = runs_torch_fsdp(plan)
    assert sharding
    param_bytes = sharding.param_dtype_bytes
    grad_bytes = sharding.grad_dtype_bytes
    previous_params = 0.0
    for index, segment in enumerate(segments):
        if segment.span is None or not segment.is_reduced or segment.span.unit.zero_stage < 3:
            previous_params = 0.0
            yield None
            continue
        unit = segment.span.unit
        prefetched = map(get_gathered_unit, segments[index + 1 : index + 1 + sharding.prefetch])
        prefetched_bytes = param_bytes * sum(ahead.num_gathered_params for ahead in prefetched)
        base_bytes = sizes[index] - grad_bytes * max(unit.num_params, previous_params)
        resharded_bytes = 0.0
        if unit.reshard_after_forward:
            resharded_bytes = param_bytes * unit.num_gathered_params
        during_compute = base_bytes + grad_bytes * previous_params - param_bytes * unit.num_params
        during_reduce = base_bytes + grad_bytes * unit.num_params - resharded_bytes
        if is_fsdp1:  # autograd first concatenates the gradients of the flat parameter's views
            during_reduce = max(during_reduce, base_bytes + param_bytes * unit.num_params)
        yield LiveBuffers(during_compute - prefetched_bytes, during_compute, during_reduce)
        previous_params = unit.num_params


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
