"""The memory per parameter of weights, gradients and optimizer state.

Parameters are stored in the compute dtype, with an fp32 master copy under mixed precision
(Micikevicius et al., arXiv:1710.03740). FSDP instead stores only fp32 and casts at each use.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.1 and figure 1 (bytes by stage).
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.lowering.data_parallel.gradient_compression import error_buffer_ratio
from rehearsal.simulator.lowering.data_parallel.optimizer_step import ema_bytes
from rehearsal.simulator.lowering.data_parallel.parameter_servers import gpu_compressed_fraction
from rehearsal.simulator.lowering.quantized_weights import quantized_copy_bytes
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.units import Bytes, Count


class ModelStateBytes(NamedTuple):
    """Bytes of weights, gradients and optimizer state on one GPU, per parameter or in total."""

    weights: Bytes
    gradients: Bytes
    optimizer: Bytes

    def times(self, num_params: Count) -> ModelStateBytes:
        """Return the total for `num_params` parameters, given the bytes per parameter."""
        return ModelStateBytes(*(size * num_params for size in self))


def state_bytes_per_param(
    plan: ResolvedPlan, zero_stage: int, *, for_experts: bool = False
) -> ModelStateBytes:
    """Return the bytes that one GPU stores per parameter under the plan's data-parallel scheme.

    DDP's buckets and the error feedback of gradient compression count as gradients.
    """
    scheme = plan.data_parallel
    sync = plan.synchronization
    if scheme.uses_servers:  # they hold the optimizer state
        weight_bytes, grad_bytes, optimizer_bytes = unsharded_state_bytes(plan)
        error_ratio = error_buffer_ratio(sync, 1) * gpu_compressed_fraction(plan)
        served_bytes = 0.0
        if scheme.serves_on_devices:  # a server has its own copy of its parameters
            server_bytes = get_dtype_bytes(plan.param_precision) + optimizer_bytes
            served_bytes = server_bytes / plan.parallelism.num_replicas
        return ModelStateBytes(weight_bytes, (1 + error_ratio) * grad_bytes, served_bytes)
    if plan.sharding is None:
        states = unsharded_state_bytes(plan)
    else:
        states = sharded_state_bytes(plan, plan.sharding, zero_stage, for_experts=for_experts)
        if not scheme.uses_zero_redundancy:  # which all-reduces with DDP
            return states
    grad_bytes = states.gradients
    num_replicas = plan.parallelism.num_replicas
    if num_replicas > 1 and not for_experts:  # DDP ignores expert-parallel parameters
        grad_bytes += ddp_bucket_bytes_per_param(plan)
    if scheme.uses_compression:
        group_size = scheme.uncompressed_group_size
        error_ratio = error_buffer_ratio(sync, num_replicas // group_size) / group_size
        grad_bytes += error_ratio * plan.grad_dtype_bytes
    return states._replace(gradients=grad_bytes)


def unsharded_state_bytes(plan: ResolvedPlan) -> ModelStateBytes:
    """Return the bytes that one GPU stores per parameter without sharding.

    Mixed-precision Adam takes 2 for weights, 2 for gradients and 12 for the optimizer. Autocast's
    cached casts and the EMA count as weights, and gradient buffers as gradients. A single replica
    has no DDP buckets.
    """
    training = plan.training
    stored_precision = plan.param_precision
    has_autocast_copy = training.autocast and stored_precision == "fp32" != training.precision
    # A captured model already counts the casts among its saved tensors.
    has_autocast_copy = has_autocast_copy and not plan.built_model.is_captured
    cast_bytes = plan.dtype_bytes if has_autocast_copy else 0
    buffer_precision = training.gradient_buffers
    is_explicit = "gradient_buffers" in training.model_fields_set
    if plan.parallelism.num_replicas == 1 and plan.traits.uses_torch_ddp and not is_explicit:
        buffer_precision = None
    weight_bytes = get_dtype_bytes(stored_precision) + cast_bytes + quantized_copy_bytes(plan)
    weight_bytes += ema_bytes(plan)
    grad_bytes = plan.grad_dtype_bytes
    grad_bytes += get_dtype_bytes(buffer_precision) if buffer_precision else 0
    return ModelStateBytes(
        0 if training.offload_parameters else weight_bytes,
        grad_bytes if stores_gradients(plan) else 0,
        plan.optimizer.gpu_state_bytes,
    )


def stores_gradients(plan: ResolvedPlan) -> bool:
    """Return whether gradients stay on the GPU until the backward pass has ended."""
    is_offloaded = plan.training.has_cpu_optimizer and plan.parallelism.zero > 1  # ZeRO-Offload
    return not (is_offloaded or plan.training.optimizer_in_backward)


def ddp_bucket_bytes_per_param(plan: ResolvedPlan) -> Bytes:
    """Return the bytes of a gradient's second copy in its DDP bucket.

    DDP keeps buckets for all gradients, whereas Megatron-LM reduces them in place. If the plan
    names a library, `gradient_buffers` already covers the buckets.

    Source: torch 2.13, `torch/nn/parallel/distributed.py`, `gradient_as_bucket_view`.
    """
    training = plan.training
    is_explicit = training.library is not None or training.gradient_buffers is not None
    is_ddp = plan.traits.uses_torch_ddp and plan.synchronization.overlap
    return plan.grad_dtype_bytes if is_ddp and not is_explicit else 0.0


def sharded_state_bytes(
    plan: ResolvedPlan, sharding: ShardingConfig, zero_stage: int, *, for_experts: bool
) -> ModelStateBytes:
    """Return the bytes that one GPU stores per parameter after sharding.

    ZeRO-1 shards the optimizer state, ZeRO-2 also the gradients and ZeRO-3 also the weights.
    Gradient shards use at least as many bytes per element as the parameters. Gradients that
    accumulate unsharded count as buffers.
    """
    states = unsharded_state_bytes(plan)
    if zero_stage == 0:
        return states
    weight_bytes, grad_bytes, optimizer_bytes = states
    num_shards = sharding.num_expert_shards if for_experts else sharding.num_shards
    if zero_stage > 2:
        weight_bytes = weight_bytes * sharding.weight_copies / num_shards
    num_shards *= sharding.num_primary_groups
    if zero_stage > 1 and grad_bytes:  # offloaded gradients take none
        grad_bytes = max(get_dtype_bytes(plan.param_precision), grad_bytes) / num_shards
    return ModelStateBytes(weight_bytes, grad_bytes, optimizer_bytes / num_shards)
