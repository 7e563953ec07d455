"""The memory of a pipeline rank that no schedule changes: model states and optimizer temporaries.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import add
from typing import NamedTuple

from rehearsal.models.fine_tuning.objective_heads import find_tiled_logits
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.lowering.data_parallel.compressed_all_reduce import CompressedScheme
from rehearsal.simulator.lowering.data_parallel.embedding_tables import embedding_table_state_bytes
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    count_stored_padding,
)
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
    separate_scale_bytes,
    sum_by_zero_stage,
    whole_int8_bytes,
)
from rehearsal.simulator.memory.deepspeed_buffers import (
    ZeroBuffers,
    count_largest_tensor,
    has_deepspeed_buffers,
    size_zero_buffers,
)
from rehearsal.simulator.memory.dispatcher_buffers import (
    DispatcherBuffers,
    estimate_dispatcher_buffers,
)
from rehearsal.simulator.memory.fp32_weights import fp32_module_bytes
from rehearsal.simulator.memory.layer_memory import get_layer_memory, placeholder_grad_bytes
from rehearsal.simulator.memory.model_states import (
    ModelStateBytes,
    state_bytes_per_param,
)
from rehearsal.simulator.memory.other_models import (
    reference_weight_bytes,
    uncast_head_bytes,
)
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Bytes, Count

_REDUCE_BUCKET_SIZE: Count = 5e8
_SUB_GROUP_SIZE: Count = 2 * _REDUCE_BUCKET_SIZE


class ResidentMemory(NamedTuple):
    """A rank's model states and dispatcher buffers, and what its optimizer step adds to them.

    Fields:
        optimizer_temp_bytes: The live temporaries of the optimizer step.
        grad_copy_bytes: The blocks that the allocator reserves for copies of the gradients; None if
            the library makes none.
        dispatcher: Also has the buffers that DeepSpeed never frees.
        placeholder_bytes: Tensors that stand in for the weight gradients.
    """

    states: ModelStateBytes
    optimizer_temp_bytes: Bytes
    grad_copy_bytes: Bytes | None
    dispatcher: DispatcherBuffers
    placeholder_bytes: Bytes


def estimate_resident_memory(job: ScheduledPlan, rank: int) -> ResidentMemory:
    """Return the model states and optimizer temporaries on a GPU of a pipeline rank."""
    plan = job.resolved
    stages = get_rank_stages(job.stages, rank)
    scheme = select_scheme(plan)
    num_updated = scheme.num_updated_params(count_params_by_zero_stage(stages))
    if plan.traits.updates_in_sub_groups and plan.parallelism.zero > 2:
        num_updated = min(num_updated, _SUB_GROUP_SIZE)  # DeepSpeed's `sub_group_size`
    temp_bytes = plan.optimizer.temp_bytes + plan.optimizer.foreach_temp_bytes
    if plan.training.optimizer_in_backward:  # one tensor at a time, whose gradient is temporary too
        num_shards = plan.sharding.num_shards if plan.sharding else 1
        num_updated = count_largest_tensor(plan, stages) / num_shards
        temp_bytes += plan.grad_dtype_bytes
    temp_bytes *= num_updated
    if isinstance(scheme, CompressedScheme) and not plan.synchronization.overlap:
        temp_bytes = max(temp_bytes, scheme.buffer_bytes(stages))  # freed before the update
    states = rank_state_bytes(job, rank)
    buffers = estimate_dispatcher_buffers(plan, stages)
    grad_copy_bytes = None
    if has_deepspeed_buffers(plan):
        sizes = size_zero_buffers(plan, stages)
        buffers = buffers._replace(tensors=buffers.tensors + sizes.resident)
        temp_bytes = max(temp_bytes, 0.0 if plan.training.has_cpu_optimizer else sizes.norm)
        if sizes.partition:  # it has replaced the gradients
            temp_bytes = max(temp_bytes + sizes.partition - states.gradients, 0.0)
        grad_copy_bytes = _zero_block_bytes(job, sizes, num_updated, states.gradients)
    elif plan.training.gradient_copies:
        grad_copy_bytes = _grad_copy_block_bytes(plan, stages, num_updated)
    placeholder_bytes = placeholder_grad_bytes(plan, distinct_layers(stages))
    return ResidentMemory(states, temp_bytes, grad_copy_bytes, buffers, placeholder_bytes)


def rank_state_bytes(job: ScheduledPlan, rank: int) -> ModelStateBytes:
    """Return the model states on a GPU of a pipeline rank, with a reference's and a critic's."""
    plan = job.resolved
    rank_stages = get_rank_stages(job.stages, rank)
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
    parts += (fp32_module_bytes(plan, layer).times(count) for layer, count in layer_runs)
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
    if not layer.frozen_operators:
        return 0.0
    if plan.training.offload_parameters:
        return separate_scale_bytes(plan, layer) + whole_int8_bytes(plan, layer)
    dtype_bytes = plan.frozen_dtype_bytes
    if plan.training.autocast and not plan.model.lora_rank:
        dtype_bytes = get_dtype_bytes(plan.param_precision)
    return frozen_shard_bytes(plan, layer, dtype_bytes)


def _adam_moment_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> Bytes:
    """Return one GPU's second moments of the layers that Muon leaves to Adam; 0 without Muon."""
    training = plan.training
    parallelism = plan.parallelism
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


def _grad_copy_block_bytes(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], shard_params: Count
) -> Bytes:
    """Return the memory reserved for the gradient copies of a pipeline or of another model [B].

    These are ZeRO-1's bucket, the largest tensor in fp32 for the fp16 overflow check and in fp64
    for the norm, and the flat shard in its own dtype and in fp32. Activation blocks are too small.

    Source: DeepSpeed of February 2022, `runtime/zero/stage_1_and_2.py` and `stage3.py`.
    """
    dtype_bytes = plan.grad_dtype_bytes
    max_tensor_size = count_largest_tensor(plan, stages)
    num_grads = sum(lowered.num_params for lowered in stages) if plan.parallelism.zero == 1 else 0
    bucket_size = min(num_grads, max(_REDUCE_BUCKET_SIZE, max_tensor_size))
    tensor_size = min(max_tensor_size, shard_params)
    check_bytes = 4.0 * tensor_size if plan.training.precision == "fp16" else 0.0
    phases = [[dtype_bytes * bucket_size], [check_bytes], [8.0 * tensor_size]]
    return _simulate_allocator([*phases, [dtype_bytes * shard_params, 4.0 * shard_params]])


def flattens_on_device(job: ScheduledPlan) -> bool:
    """Return whether DeepSpeed has room to copy the weights into their flat buffer on the GPU."""
    plan = job.resolved
    needed_bytes = 2 * plan.dtype_bytes * job.stages[0].num_params + job.profile.device_overhead
    is_flattened = plan.traits.flattens_on_device and plan.parallelism.zero in {1, 2}
    return is_flattened and needed_bytes <= job.cluster.device.memory


def _zero_block_bytes(
    job: ScheduledPlan, sizes: ZeroBuffers, shard_params: Count, grad_bytes: Bytes
) -> Bytes:
    """Return what the allocator reserves for DeepSpeed's ZeRO beyond the peak of the passes.

    The loss, the buckets and the gradient copies take turns in the same large blocks. Those of the
    unflattened weights are small, and serve only activations and ZeRO-1's gradients.
    """
    plan = job.resolved
    *runs, (head_layer, _) = job.stages[0].stage.layer_runs()
    if plan.training.expandable_segments:
        return 0.0
    head = get_layer_memory(plan, head_layer)
    loss_blocks = [(head.saved + head.activation_grads) / 3] * 3  # copies of the fp32 logits
    if find_tiled_logits(head_layer):  # the weight gradient, in fp32 and in 16 bits
        loss_blocks = [2 * head.backward_peak / 3, head.backward_peak / 3]
    num_copied = 0.0 if plan.training.has_cpu_optimizer else shard_params
    message_bytes = sizes.message if plan.parallelism.zero < 3 else 0.0
    phases = [
        loss_blocks,
        [sizes.partition, sizes.buckets, message_bytes],
        [sizes.partition, sizes.norm],
        [sizes.partition, plan.grad_dtype_bytes * num_copied, 4.0 * num_copied],
    ]
    large_bytes = _simulate_allocator(sorted(phases, key=max, reverse=True))
    saved_bytes = sum(count * get_layer_memory(plan, layer).saved for layer, count in runs)
    small_bytes = plan.dtype_bytes * job.stages[0].num_params if flattens_on_device(job) else 0.0
    tracked_bytes = saved_bytes + head.saved + head.backward_peak
    if plan.parallelism.zero == 1 and plan.num_microbatches == 1:
        small_bytes = max(small_bytes, grad_bytes)
        tracked_bytes = max(tracked_bytes, grad_bytes)
    elif plan.parallelism.zero == 1:
        small_bytes -= grad_bytes
    return max(max(small_bytes, saved_bytes) + large_bytes - tracked_bytes, 0.0)


def _simulate_allocator(phases: Iterable[Iterable[Bytes]]) -> Bytes:
    """Return the bytes that a best-fit allocator reserves if each phase frees its own tensors."""
    segments: list[Bytes] = []
    for sizes in phases:
        free_blocks = list(segments)
        for size in sizes:
            best_fit = min((block for block in free_blocks if block >= size), default=None)
            if best_fit is None:
                segments.append(size)
            else:
                free_blocks.remove(best_fit)
                free_blocks.append(best_fit - size)
    return sum(segments)
