"""Which of its communication buffers FSDP2 has in use at each moment of a pass.

* An all-gather fills a flat buffer, which is copied out into the parameters. The forward pass keeps
  it until the next unit's copy-out. The backward pass frees it before it prefetches.
* Prefetching stops at the end of a pass.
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

from collections.abc import Iterable, Iterator

from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import ShardedSegment
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import ShardingUnit
from rehearsal.simulator.memory.pass_buffers import LiveBuffers, SegmentFields
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.topologies.units import Bytes

_NO_UNIT = ShardingUnit("", 0.0)


def iter_fsdp2_fields(
    plan: ResolvedPlan,
    sharding: ShardingConfig,
    segments: tuple[ShardedSegment, ...],
    fields: Iterable[SegmentFields],
) -> Iterator[SegmentFields]:
    """Refine the buffers in use of each part of a step without a pipeline."""
    gathered = [s.span.unit if s.span and s.is_gathered else _NO_UNIT for s in segments]
    is_cast = get_dtype_bytes(plan.param_precision) > sharding.grad_dtype_bytes
    regathers_experts = plan.traits.gathers_moe_tokens and plan.parallelism.recompute != "none"
    divides_experts = plan.traits.gathers_moe_tokens and sharding.num_expert_shards == 1
    table_excess = _accumulated_table_excess(plan, sharding)
    kept_bytes, last_reduced, has_grads = 0.0, _NO_UNIT, False
    for index, (layer_range, buffer_bytes, has_separate_wgrads, live) in enumerate(fields):
        segment, flat_bytes = segments[index], _flat_buffer_bytes(sharding, gathered[index])
        if index and segments[index - 1].action != segment.action:
            kept_bytes = 0.0
            has_grads = has_grads or last_reduced is not _NO_UNIT
        reserved_prefetch = prefetch = 0.0
        for ahead in range(index + 1, min(index + 1 + sharding.prefetch, len(segments))):
            reserved_prefetch += sharding.param_dtype_bytes * gathered[ahead].num_gathered_params
            if segments[ahead].action == segment.action:
                prefetch += _flat_buffer_bytes(sharding, gathered[ahead])
        base = live.before_prefetch if live else buffer_bytes - reserved_prefetch
        base += table_excess * (segment.action.microbatch > 0)
        reduced = segment.span.unit if segment.span and segment.is_reduced else _NO_UNIT
        if segment.action.kind == "F":
            base -= sharding.grad_dtype_bytes * last_reduced.num_params
            during_copy_out = base + kept_bytes + flat_bytes
            kept_bytes = flat_bytes or kept_bytes
            buffers = LiveBuffers(*(base + kept_bytes,) * 3, during_copy_out)
        else:
            during_reduce = (live.during_reduce if live else buffer_bytes) - reserved_prefetch
            base += kept_bytes - sharding.grad_dtype_bytes * last_reduced.num_expert_params
            num_copies = divides_experts * (1 + (has_grads or is_cast))  # or it is the gradient
            copy_bytes = num_copies * sharding.grad_dtype_bytes * reduced.num_expert_params
            during_reduce += kept_bytes + prefetch + copy_bytes
            if not reduced.reshard_after_forward:
                during_reduce -= sharding.param_dtype_bytes * reduced.num_gathered_params
            during_compute = base + prefetch
            if regathers_experts and not last_reduced.num_expert_params:
                during_compute += _expert_buffer_bytes(sharding, gathered[index])
            buffers = LiveBuffers(base, during_compute, during_reduce, base + flat_bytes)
            if sharding.num_shard_replicas > 1 and (has_grads or is_cast):
                kept_bytes += _grad_shard_bytes(sharding, reduced)
        last_reduced = reduced
        yield layer_range, buffer_bytes, has_separate_wgrads, buffers


def _accumulated_table_excess(plan: ResolvedPlan, sharding: ShardingConfig) -> Bytes:
    """Return the rest of the whole vocabulary's gradient, of which an unreduced shard is a view."""
    model = plan.built_model
    is_copied = sharding.grad_dtype_bytes != sharding.param_dtype_bytes
    if sharding.reduces_every_microbatch or is_copied or model.shape is None or model.shape.tied:
        return 0.0
    table_bytes = sharding.param_dtype_bytes * model.layers[0].parameters
    return table_bytes * (1 - 1 / plan.parallelism.tensor)


def _flat_buffer_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    """Return the size of a unit's all-gather outputs."""
    num_dense = unit.num_gathered_params - unit.num_expert_params - unit.num_frozen_expert
    return sharding.param_dtype_bytes * num_dense + _expert_buffer_bytes(sharding, unit)


def _expert_buffer_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    """Return the size of the experts' all-gather output. Unsharded experts are only cast."""
    num_params = unit.num_expert_params + unit.num_frozen_expert
    return sharding.param_dtype_bytes * num_params * (sharding.num_expert_shards > 1)


def _grad_shard_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    num_dense = (unit.num_params - unit.num_expert_params) / sharding.num_shards
    num_expert = unit.num_expert_params / sharding.num_expert_shards
    return sharding.grad_dtype_bytes * (num_dense + num_expert)
