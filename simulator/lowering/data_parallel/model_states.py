"""The memory per parameter of weights, gradients and optimizer state.

Parameters are stored in the compute dtype, with an fp32 master copy under mixed precision
(Micikevicius et al., arXiv:1710.03740). FSDP instead stores only fp32 and casts at each use.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.1 and figure 1 (bytes by stage).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.quantized_weights import quantized_copy_bytes
from rehearsal.simulator.lowering.stage_partition import PipelineStage, frozen_weight_bytes
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import HostTask
from rehearsal.topologies.units import Bytes, Count


class ModelStateBytes(NamedTuple):
    """Bytes of weights, gradients and optimizer state on one GPU, per parameter or in total."""

    weights: Bytes
    gradients: Bytes
    optimizer: Bytes


def unsharded_state_bytes(plan: ResolvedPlan, *, replicas: int | None = None) -> ModelStateBytes:
    """Return the bytes that one GPU stores per parameter without sharding.

    Mixed-precision Adam takes 2 for weights, 2 for gradients and 12 for the optimizer. Autocast's
    cached casts and the EMA count as weights, and gradient buffers as gradients. `replicas`
    overrides the plan's count: a single replica has no DDP buckets.
    """
    training, stored_precision = plan.training, plan.param_precision
    has_autocast_copy = training.autocast and stored_precision == "fp32" != training.precision
    # A captured model already counts the casts among its saved tensors.
    has_autocast_copy = has_autocast_copy and not plan.built_model.is_captured
    cast_bytes = get_dtype_bytes(training.precision) if has_autocast_copy else 0
    buffer_precision = training.gradient_buffers
    is_explicit = "gradient_buffers" in training.model_fields_set
    is_single_replica = (replicas or plan.parallelism.num_replicas) == 1
    if is_single_replica and plan.traits.uses_torch_ddp and not is_explicit:
        buffer_precision = None
    on_device = not training.has_cpu_optimizer
    weight_bytes = get_dtype_bytes(stored_precision) + cast_bytes + quantized_copy_bytes(plan)
    weight_bytes += ema_bytes(plan)
    grad_bytes = get_dtype_bytes(training.gradient_precision)
    grad_bytes += get_dtype_bytes(buffer_precision) if buffer_precision else 0
    return ModelStateBytes(
        0 if training.offload_parameters else weight_bytes,
        0 if offloads_gradients(plan) else grad_bytes,
        on_device * plan.optimizer.state_bytes,
    )


def ema_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the bytes per parameter of the weights' moving average, which clones them.

    It therefore has their stored dtype, and is sharded only as they are.

    Source: diffusers 0.43, `EMAModel`; torchtitan 0.4.0, `components/optim/ema.py`.
    """
    return float(plan.training.ema * get_dtype_bytes(plan.param_precision))


def offloads_gradients(plan: ResolvedPlan) -> bool:
    """Return whether reduced gradient shards move to the host (ZeRO-Offload)."""
    return plan.training.has_cpu_optimizer and plan.parallelism.zero > 1


def ddp_bucket_bytes_per_param(plan: ResolvedPlan) -> Bytes:
    """Return the bytes of a gradient's second copy in its DDP bucket.

    DDP keeps buckets for all gradients, whereas Megatron-LM reduces them in place. If the plan
    names a library, `gradient_buffers` already covers the buckets.

    Source: torch 2.13, `torch/nn/parallel/distributed.py`, `gradient_as_bucket_view`.
    """
    training = plan.training
    is_explicit = training.library is not None or training.gradient_buffers is not None
    is_ddp = plan.traits.uses_torch_ddp and plan.synchronization.overlap
    if is_explicit or not is_ddp:
        return 0.0
    return float(get_dtype_bytes(training.gradient_precision))


def frozen_bytes(plan: ResolvedPlan, stages: Sequence[PipelineStage]) -> Bytes:
    """Return the bytes of frozen weights that one GPU holds for `stages`."""
    if not any(layer.frozen_operators for stage in stages for layer in set(stage.layers)):
        return 0.0
    layer_runs = (layer_run for stage in stages for layer_run in stage.layer_runs())
    return sum((count * frozen_shard_bytes(plan, layer) for layer, count in layer_runs), 0.0)


def frozen_shard_bytes(plan: ResolvedPlan, layer: Layer) -> Bytes:
    """Return the bytes of a layer's frozen weights on one GPU, after ZeRO-3."""
    if not layer.frozen_operators or plan.training.offload_parameters:
        return 0.0
    parallelism, dtype_bytes = plan.parallelism, plan.dtype_bytes
    if layer.measurements and plan.training.autocast:
        dtype_bytes = get_dtype_bytes(plan.param_precision)
    settings, sharding = plan.layer_settings(layer), plan.sharding
    total_bytes, expert_bytes = frozen_weight_bytes(
        layer,
        parallelism.tensor,
        settings.ep_size,
        dtype_bytes,
        include_tied=plan.has_tied_embedding_copy,
    )
    if sharding is None or settings.zero_stage < 3:
        return total_bytes
    dense_bytes = total_bytes - expert_bytes
    return dense_bytes / sharding.num_shards + expert_bytes / sharding.num_expert_shards


def build_cpu_optimizer_step(plan: ResolvedPlan, num_params: Count) -> HostTask:
    """Build the CPU update of one GPU's parameters, including both transfers."""
    training = plan.training
    num_copied_back = 0.0 if training.offload_parameters else num_params
    return HostTask(
        "CPU optimizer step",
        "update",
        d2h_bytes=get_dtype_bytes(training.gradient_precision) * num_params,
        h2d_bytes=get_dtype_bytes(training.precision) * num_copied_back,
        host_bytes_accessed=plan.optimizer.cpu_bytes_accessed * num_params,
    )
