"""The memory of a pipeline rank that no schedule changes: model states and optimizer temporaries.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import add
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.lowering.data_parallel.compressed_all_reduce import CompressedScheme
from rehearsal.simulator.lowering.data_parallel.embedding_tables import embedding_table_state_bytes
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    count_stored_padding,
)
from rehearsal.simulator.lowering.layers.parameter_tensors import layer_param_tensors
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    count_params_by_zero_stage,
    distinct_layers,
    get_rank_stages,
)
from rehearsal.simulator.lowering.stage_partition import (
    ParamCounts,
    count_layer_params,
    frozen_shard_bytes,
    sum_by_zero_stage,
)
from rehearsal.simulator.memory.dispatcher_buffers import (
    DispatcherBuffers,
    estimate_dispatcher_buffers,
)
from rehearsal.simulator.memory.layer_memory import placeholder_grad_bytes
from rehearsal.simulator.memory.model_states import (
    ModelStateBytes,
    state_bytes_per_param,
)
from rehearsal.simulator.memory.other_models import (
    reference_weight_bytes,
    uncast_head_bytes,
)
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.pricing.scheduled_plan import ScheduledPlan
from rehearsal.topologies.units import Bytes, Count

_REDUCE_BUCKET_SIZE: Count = 5e8
_SUB_GROUP_SIZE: Count = 2 * _REDUCE_BUCKET_SIZE


class ResidentMemory(NamedTuple):
    """A rank's model states and dispatcher buffers, and what its optimizer step adds to them.

    Fields:
        optimizer_temp_bytes: The live temporaries of the optimizer step.
        grad_copy_bytes: The blocks that the allocator reserves for copies of the gradients; None if
            the library makes none.
        placeholder_bytes: Tensors that stand in for the weight gradients.
    """

    states: ModelStateBytes
    optimizer_temp_bytes: Bytes
    grad_copy_bytes: Bytes | None
    dispatcher: DispatcherBuffers
    placeholder_bytes: Bytes


def estimate_resident_memory(job: ScheduledPlan, rank: int) -> ResidentMemory:
    """Return the model states and optimizer temporaries on a GPU of a pipeline rank."""
    plan, stages = job.resolved, get_rank_stages(job.stages, rank)
    scheme = select_scheme(plan)
    num_updated = scheme.num_updated_params(count_params_by_zero_stage(stages))
    if plan.traits.updates_in_sub_groups and plan.parallelism.zero > 2:
        num_updated = min(num_updated, _SUB_GROUP_SIZE)  # DeepSpeed's `sub_group_size`
    temp_bytes = plan.optimizer.temp_bytes + plan.optimizer.foreach_temp_bytes
    if plan.training.optimizer_in_backward:  # one tensor at a time, whose gradient is temporary too
        num_shards = plan.sharding.num_shards if plan.sharding else 1
        num_updated = _largest_tensor_size(plan, stages) / num_shards
        temp_bytes += plan.grad_dtype_bytes
    temp_bytes *= num_updated
    if isinstance(scheme, CompressedScheme) and not plan.synchronization.overlap:
        temp_bytes = max(temp_bytes, scheme.buffer_bytes(stages))  # freed before the update
    return ResidentMemory(
        rank_state_bytes(job, rank),
        temp_bytes,
        _grad_copy_block_bytes(plan, stages, num_updated)
        if plan.training.gradient_copies
        else None,
        estimate_dispatcher_buffers(plan, stages),
        placeholder_grad_bytes(plan, distinct_layers(stages)),
    )


def rank_state_bytes(job: ScheduledPlan, rank: int) -> ModelStateBytes:
    """Return the model states on a GPU of a pipeline rank, with a reference's and a critic's."""
    plan, rank_stages = job.resolved, get_rank_stages(job.stages, rank)
    states = _model_state_bytes(plan, rank_stages)
    if plan.training.objective == "supervised":
        return states
    if plan.training.objective == "ppo":
        critic_plan, stages = get_role_stages(plan, job.stages, "critic")
        critic_states = _model_state_bytes(critic_plan, get_rank_stages(stages, rank))
        states = ModelStateBytes(*map(add, states, critic_states))
    weights = states.weights + reference_weight_bytes(plan, job.stages, rank)
    return states._replace(weights=weights - uncast_head_bytes(plan, rank_stages))


def _model_state_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> ModelStateBytes:
    """Return a GPU's model-state bytes, including frozen weights and embedding tables."""
    parts: list[Sequence[Bytes]] = []
    for zero_stage, (num_params, num_expert_params) in count_params_by_zero_stage(stages).items():
        parts.append(state_bytes_per_param(plan, zero_stage).times(num_params - num_expert_params))
        if num_expert_params:
            expert_states = state_bytes_per_param(plan, zero_stage, for_experts=True)
            parts.append(expert_states.times(num_expert_params))
    layer_runs = [layer_run for lowered in stages for layer_run in lowered.stage.layer_runs()]
    frozen_bytes = sum(count * _resident_frozen_bytes(plan, layer) for layer, count in layer_runs)
    parts.append((frozen_bytes, 0.0, 0.0))
    parts.append(embedding_table_state_bytes(plan, [lowered.stage for lowered in stages]))
    if plan.sharding and plan.sharding.zero_stage == 3:
        # FSDP2 splits dimension 0, so its first rank holds more than the mean. With 8 experts on 16
        # ranks, 8 ranks hold a whole expert each.
        padding = sum(count * count_stored_padding(plan, layer) for layer, count in layer_runs)
        parts.append(state_bytes_per_param(plan, 3).times(padding))
    parts.append((0.0, 0.0, _adam_moment_bytes(plan, stages)))
    return ModelStateBytes(*(sum(sizes, 0.0) for sizes in zip(*parts, strict=True)))


def _resident_frozen_bytes(plan: ResolvedPlan, layer: Layer) -> Bytes:
    """Return the bytes of a layer's frozen weights that stay on one GPU."""
    if not layer.frozen_operators or plan.training.offload_parameters:
        return 0.0
    dtype_bytes = plan.frozen_dtype_bytes
    if plan.training.autocast and not plan.model.adapter_rank:
        dtype_bytes = get_dtype_bytes(plan.param_precision)
    return frozen_shard_bytes(plan, layer, dtype_bytes)


def _adam_moment_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> Bytes:
    """Return one GPU's second moments of the layers that Muon leaves to Adam; 0 without Muon."""
    training, parallelism = plan.training, plan.parallelism
    if training.optimizer != "muon":
        return 0.0
    is_tied_copy = plan.has_tied_embedding_copy
    params_by_zero_stage = sum_by_zero_stage(
        (
            plan.layer_settings(layer).zero_stage,
            ParamCounts(count_layer_params(layer, parallelism.tensor, is_tied_copy=is_tied_copy)),
        )
        for lowered in stages
        for layer in lowered.stage.layers
        if not layer.is_block
    )
    moment_bytes = get_dtype_bytes(plan.optimizer.state_precision)
    return moment_bytes * select_scheme(plan).num_updated_params(params_by_zero_stage)


def _largest_tensor_size(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> Count:
    """Return the elements of the largest trainable tensor, before ZeRO sharding."""
    by_layer = (
        layer_param_tensors(
            layer, plan.parallelism.tensor, is_tied_copy=plan.has_tied_embedding_copy
        )
        for layer in distinct_layers(stages)
    )
    return max((tensor.elements for tensors in by_layer for tensor in tensors), default=0.0)


def _grad_copy_block_bytes(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], shard_params: Count
) -> Bytes:
    """Return the memory reserved for DeepSpeed's gradient copies in an optimizer step [B].

    At the end of a step, ZeRO-1 and ZeRO-2 copy gradients into buckets for the reduction. They then
    copy each tensor of the local shard to fp32 for the fp16 overflow check, and to fp64 for the
    norm. Finally they copy the whole shard into one flat buffer of its own dtype and one of fp32.
    Each copy takes the smallest free block that fits, or a new one. Activation blocks are too
    small, and torch releases none.

    Limits: the local shard is assumed to contain as much of the largest tensor as fits.

    Source: DeepSpeed of February 2022, `runtime/zero/stage_1_and_2.py` (`allreduce_bucket`,
    `_has_inf_or_nan`, `get_grad_norm_direct`, `step`), `stage3.py` and `config.py`.
    """
    parallelism, training = plan.parallelism, plan.training
    dtype_bytes, max_tensor_size = plan.grad_dtype_bytes, _largest_tensor_size(plan, stages)
    transient_sizes: list[Bytes] = []
    if parallelism.zero == 1:  # ZeRO-2 and ZeRO-3 keep their buckets allocated
        num_grads = sum(lowered.num_params for lowered in stages)
        bucket_size = min(num_grads, max(_REDUCE_BUCKET_SIZE, max_tensor_size))
        transient_sizes.append(dtype_bytes * bucket_size)
    tensor_size = min(max_tensor_size, shard_params)
    transient_sizes += [4.0 * tensor_size] * (training.precision == "fp16") + [8.0 * tensor_size]
    return _simulate_allocator(transient_sizes, (dtype_bytes * shard_params, 4.0 * shard_params))


def _simulate_allocator(
    transient_sizes: Iterable[Bytes], persistent_sizes: Iterable[Bytes]
) -> Bytes:
    """Return the bytes that a best-fit allocator reserves.

    Each transient block is freed before the next. The persistent blocks follow and are live
    together.
    """
    free_blocks: list[Bytes] = []
    allocated_bytes = 0.0
    for size in transient_sizes:
        if size > max(free_blocks, default=0.0):
            free_blocks.append(size)
    for size in persistent_sizes:
        allocated_bytes += size
        best_fit = min((block for block in free_blocks if block >= size), default=None)
        if best_fit is not None:
            free_blocks.remove(best_fit)
            free_blocks.append(best_fit - size)
    return allocated_bytes + sum(free_blocks)
