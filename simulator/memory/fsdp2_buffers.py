"""Which of its communication buffers FSDP2 has in use at each moment of a pass.

* An all-gather fills a flat buffer, which is copied out into the parameters. The forward pass keeps
  it until the next unit's all-gather. The backward pass frees it before it prefetches.
* The root and then each unit prefetch the next units of the backward pass. A block that runs twice
  in a row does not prefetch itself. A block without a backward pass leaves its buffer unused.
* TRL's tiled loss never calls the head, so the last block is prefetched before the loss's backward.
* A unit is resharded before its reduce-scatter, also without `reshard_after_forward`.
* A reduce-scatter's input lives until the next one starts. Expert-parallel weights are a unit of
  their own, which is reduced before the rest of its block.
* torchtitan 0.2 does not prefetch the last block's experts. Recomputation all-gathers them as a
  forward pass does, and keeps the buffer.
* If its experts have only one shard, their reduce-scatter is a division into a temporary and a copy
  into an output of the full size.
* Under HSDP, every all-reduced shard lives until the backward pass ends. That is a second copy,
  unless it has become the gradient.

Source: torch 2.13, `_fsdp_param_group.py` (`wait_for_unshard`, `post_backward`, `AllReduceState`)
and `_fsdp_collectives.py` (`foreach_reduce`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from rehearsal.models.fine_tuning.objective_heads import find_tiled_logits
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import ShardedSegment
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import ShardingUnit
from rehearsal.simulator.memory.pass_buffers import LiveBuffers
from rehearsal.simulator.planning.post_training.objectives import (
    has_reference,
    reference_shares_weights,
)
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.units import Bytes

_NO_UNIT = ShardingUnit("", 0.0)


def runs_torch_fsdp(plan: ResolvedPlan) -> bool:
    """Return whether FSDP1 or FSDP2 shards the parameters of all layers."""
    sharding = plan.sharding
    if sharding is None or sharding.zero_stage < 3 or plan.parallelism.layers:
        return False
    is_other = sharding.gathers_per_weight or plan.traits.keeps_gradient_partitions
    return plan.traits.uses_torch_sharding and sharding.has_copy_out and not is_other


def is_captured_fsdp(plan: ResolvedPlan) -> bool:
    """Return whether a plan runs a captured model under FSDP2's default prefetch."""
    sharding = plan.sharding
    training = plan.training
    if sharding is None or plan.built_model.layers[0].measurements is None:
        return False
    is_default = sharding.prefetch == 1 and sharding.reduces_every_microbatch
    return runs_torch_fsdp(plan) and is_default and not training.offload


def whole_reference_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the size of a reference that TRL's `prepare_fsdp` makes one FSDP2 unit, or else 0."""
    training = plan.training
    is_trl = plan.traits.gathers_whole_reference and training.objective == "dpo"
    is_copy = has_reference(training) and not reference_shares_weights(plan.model, training)
    if not (is_trl and is_copy and runs_torch_fsdp(plan) and plan.has_dtensor_parameters):
        return 0.0
    model = derive_role_plan(plan, "reference").built_model
    return plan.dtype_bytes * model.parameters / plan.parallelism.tensor


def get_gathered_unit(segment: ShardedSegment) -> ShardingUnit:
    """Return the FSDP unit that is all-gathered for a part of a pass, or an empty one."""
    return segment.span.unit if segment.span and segment.is_gathered else _NO_UNIT


def iter_fsdp2_buffers(
    plan: ResolvedPlan,
    layers: Sequence[Layer],
    segments: Sequence[ShardedSegment],
    held_sizes: Sequence[Bytes],
) -> Iterator[LiveBuffers]:
    """Yield the buffers in use in each part of a step without a pipeline.

    `held_sizes` are the bytes of each part's gradients that are not yet due for their reduction.
    """
    sharding = plan.sharding
    assert sharding
    table_excess = _accumulated_table_excess(plan, sharding)
    sized_segments = zip(segments, held_sizes, strict=True)
    for action, group in groupby(sized_segments, key=lambda pair: pair[0].action):
        # The embedding's accumulated gradient exists only after the first micro-batch.
        excess = table_excess if action.microbatch > 0 else 0.0
        parts = [
            (segment, sharding.param_dtype_bytes * segment.gathered_params + held_bytes + excess)
            for segment, held_bytes in group
        ]
        if action.kind != "F":
            yield from _iter_backward_buffers(plan, sharding, layers, parts)
            continue
        kept_bytes = 0.0
        for segment, base_bytes in parts:
            flat_bytes = _flat_buffer_bytes(sharding, get_gathered_unit(segment))
            # The previous buffer is freed after this all-gather, but before its copy-out.
            during_copy_out = base_bytes + max(kept_bytes, flat_bytes)
            kept_bytes = flat_bytes or kept_bytes
            live_bytes = base_bytes + kept_bytes
            yield LiveBuffers(live_bytes, live_bytes, live_bytes, during_copy_out)


def _iter_backward_buffers(
    plan: ResolvedPlan,
    sharding: ShardingConfig,
    layers: Sequence[Layer],
    parts: Sequence[tuple[ShardedSegment, Bytes]],
) -> Iterator[LiveBuffers]:
    """Yield the buffers in use in one backward pass, on top of the bytes given for each part."""
    param_bytes = sharding.param_dtype_bytes
    grad_bytes = sharding.grad_dtype_bytes
    # A reduced shard becomes the gradient, unless it is cast or added to an earlier one.
    has_grads = sharding.reduces_every_microbatch and parts[0][0].action.microbatch > 0
    is_cast = get_dtype_bytes(plan.param_precision) > grad_bytes
    is_shard_copied = has_grads or is_cast
    # A deferred all-reduce runs on the sum of all micro-batches, which replaces the earlier sum.
    keeps_shards = is_cast if sharding.defers_all_reduce else is_shard_copied
    regathers_experts = plan.traits.gathers_moe_tokens and plan.parallelism.recompute != "none"
    divides_experts = plan.traits.gathers_moe_tokens and sharding.num_expert_shards == 1
    is_head_bypassed = find_tiled_logits(layers[-1]) is not None
    prefetch_sizes = _iter_prefetch_bytes(sharding, layers, [segment for segment, _ in parts])
    kept_bytes = 0.0
    last_reduced = _NO_UNIT
    for (segment, base_bytes), prefetched_bytes in zip(parts, prefetch_sizes, strict=True):
        gathered = get_gathered_unit(segment)
        reduce_input_bytes = grad_bytes * (last_reduced.num_params - last_reduced.num_expert_params)
        before_prefetch = base_bytes + kept_bytes + reduce_input_bytes
        during_compute = during_reduce = before_prefetch + prefetched_bytes
        if regathers_experts and not last_reduced.num_expert_params:
            during_compute += _expert_buffer_bytes(sharding, gathered)
        if segment.span and segment.is_reduced and segment.span.unit.zero_stage == 3:
            last_reduced = unit = segment.span.unit
            # The gradients and their copy replace the parameters and the previous input.
            during_reduce += (param_bytes + grad_bytes) * unit.num_params
            during_reduce -= param_bytes * unit.num_gathered_params + reduce_input_bytes
            if divides_experts:
                num_copies = 2 if is_shard_copied else 1
                during_reduce += num_copies * grad_bytes * unit.num_expert_params
            if sharding.num_shard_replicas > 1 and keeps_shards:
                kept_bytes += _grad_shard_bytes(sharding, unit)
        during_copy_out = before_prefetch + _flat_buffer_bytes(sharding, gathered)
        during_loss = during_compute if is_head_bypassed else before_prefetch
        yield LiveBuffers(during_loss, during_compute, during_reduce, during_copy_out)


def _iter_prefetch_bytes(
    sharding: ShardingConfig, layers: Sequence[Layer], segments: Sequence[ShardedSegment]
) -> Iterator[Bytes]:
    """Yield the all-gather buffers of later units while each part of a backward pass runs."""
    # The module and buffer size of each unit that can be prefetched, by its position in the pass.
    units: dict[int, tuple[int, Bytes]] = {}
    skipped = set()
    for index, segment in enumerate(segments):
        if (span := segment.span) and span.unit.zero_stage == 3 and not span.unit.is_root:
            captured = layers[span.first_layer].measurements
            module = (captured and captured.reused_layer) or span.first_layer
            units[index] = module, _flat_buffer_bytes(sharding, get_gathered_unit(segment))
            if captured and not captured.has_backward:
                skipped.add(index)
    upcoming = list(units.values())
    prefetched_bytes = sum(size for _, size in upcoming[: sharding.prefetch])
    unused_bytes = 0.0
    for index in range(len(segments)):
        if index in units:
            module, size = upcoming.pop(0)
            if index in skipped:
                unused_bytes = unused_bytes + size
                prefetched_bytes = 0.0
            else:
                prefetched = upcoming[: sharding.prefetch]
                prefetched_bytes = sum(size for other, size in prefetched if other != module)
        yield prefetched_bytes + unused_bytes


def accumulates_in_place(plan: ResolvedPlan) -> bool:
    """Return whether autograd adds to FSDP2's unsharded gradients, which then need no cast."""
    sharding = plan.sharding
    if sharding is None or sharding.zero_stage < 3 or sharding.reduces_every_microbatch:
        return False
    return plan.has_dtensor_parameters and sharding.grad_dtype_bytes == sharding.param_dtype_bytes


def _accumulated_table_excess(plan: ResolvedPlan, sharding: ShardingConfig) -> Bytes:
    """Return the rest of the whole vocabulary's gradient, of which an unreduced shard is a view."""
    model = plan.built_model
    if not accumulates_in_place(plan) or model.shape is None or model.shape.tied:
        return 0.0
    table_bytes = sharding.param_dtype_bytes * model.layers[0].parameters
    return table_bytes * (1 - 1 / plan.parallelism.tensor)


def _flat_buffer_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    """Return the size of a unit's all-gather outputs."""
    num_dense = unit.num_gathered_params - unit.num_expert_params - unit.num_frozen_expert
    return sharding.param_dtype_bytes * num_dense + _expert_buffer_bytes(sharding, unit)


def _expert_buffer_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    """Return the size of the experts' all-gather output. Unsharded experts are only cast."""
    if sharding.num_expert_shards <= 1:
        return 0.0
    num_params = unit.num_expert_params + unit.num_frozen_expert
    return sharding.param_dtype_bytes * num_params


def _grad_shard_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    num_dense = (unit.num_params - unit.num_expert_params) / sharding.num_shards
    num_expert = unit.num_expert_params / sharding.num_expert_shards
    return sharding.grad_dtype_bytes * (num_dense + num_expert)
