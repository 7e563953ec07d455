"""Parameter counts, and the memory per parameter of weights, gradients and optimizer state.

Parameters are stored in the compute dtype, with an fp32 master copy under mixed precision
(Micikevicius et al., arXiv:1710.03740). FSDP instead stores only fp32 and casts at each use.

Source: Rajbhandari et al., arXiv:1910.02054, section 3.1 and figure 1 (bytes by stage).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.data_parallel.sharding.config import get_sharding_config
from rehearsal.simulator.lowering.quantized_weights import quantized_copy_bytes
from rehearsal.simulator.lowering.stage_partition import frozen_weight_bytes
from rehearsal.simulator.planning.dtype_sizes import (
    get_dtype_bytes,
    is_mixed_precision,
    optimizer_bytes_accessed,
    optimizer_scratch_bytes,
    optimizer_state_bytes,
)
from rehearsal.simulator.planning.layer_settings import resolve_layer_settings
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import HostTask
from rehearsal.topologies.units import Bytes, Count

if TYPE_CHECKING:
    from rehearsal.simulator.lowering.stage_lowering import LoweredStage

_FOREACH_ADAM_EXTRA_PASSES = 20 - 7
"""Tensors that foreach AdamW reads or writes, less those of the fused kernel. It runs mul (2),
lerp (3), mul (2), addcmul (3), sqrt (2), div (2), add (2) and addcdiv (4): torch 2.13,
`optim/adam.py`, `_multi_tensor_adam`."""


class ParamCounts(NamedTuple):
    """The parameters on one TP rank, and their expert-parallel subset."""

    num_params: Count = 0.0
    num_expert_params: Count = 0.0

    def plus(self, other: ParamCounts) -> ParamCounts:
        """Add another `ParamCounts` to this one, field by field."""
        return ParamCounts(
            self.num_params + other.num_params, self.num_expert_params + other.num_expert_params
        )

    def times(self, count: Count) -> ParamCounts:
        """Return the parameter counts of `count` identical layers."""
        return ParamCounts(count * self.num_params, count * self.num_expert_params)


_NO_PARAMS = ParamCounts()


def sum_by_zero_stage(entries: Iterable[tuple[int, ParamCounts]]) -> dict[int, ParamCounts]:
    """Sum `(zero_stage, parameter counts)` pairs by ZeRO stage."""
    params_by_zero_stage: dict[int, ParamCounts] = {}
    for zero_stage, counts in entries:
        params_by_zero_stage[zero_stage] = params_by_zero_stage.get(zero_stage, _NO_PARAMS).plus(
            counts
        )
    return params_by_zero_stage


class ModelStateBytes(NamedTuple):
    """Bytes of weights, gradients and optimizer state on one GPU, per parameter or in total."""

    weights: Bytes
    gradients: Bytes
    optimizer: Bytes


def param_storage_precision(plan: ResolvedPlan) -> str:
    """Return the dtype in which parameters are stored between steps."""
    training, sharding = plan.training, get_sharding_config(plan)
    is_zero3 = sharding is not None and sharding.zero_stage == 3
    # The shards are the fp32 master copy, unless there is none or the host has it.
    stores_master = is_zero3 and training.master_weights and not training.has_cpu_optimizer
    default_precision = "fp32" if stores_master else training.precision
    return training.parameter_precision or default_precision


def unsharded_state_bytes(plan: ResolvedPlan, *, replicas: int | None = None) -> ModelStateBytes:
    """Return the bytes that one GPU stores per parameter without sharding.

    Mixed-precision Adam takes 2 for weights, 2 for gradients and 12 for the optimizer. Autocast's
    cached casts and the EMA count as weights, and gradient buffers as gradients. `replicas`
    overrides the plan's count: a single replica has no DDP buckets.
    """
    training, stored_precision = plan.training, param_storage_precision(plan)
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
    optimizer_bytes = optimizer_state_bytes(
        training.optimizer, stored_precision, training.history, has_master=training.master_weights
    )
    return ModelStateBytes(
        0 if training.offload_parameters else weight_bytes,
        0 if offloads_gradients(plan) else grad_bytes,
        on_device * optimizer_bytes,
    )


def ema_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the bytes per parameter of the weights' moving average, which clones them.

    It therefore has their stored dtype, and is sharded only as they are.

    Source: diffusers 0.43, `EMAModel`; torchtitan 0.4.0, `components/optim/ema.py`.
    """
    return float(plan.training.ema * get_dtype_bytes(param_storage_precision(plan)))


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


def optimizer_temp_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the temporary bytes of the optimizer step per updated parameter.

    Updating fp32 master weights takes an fp32 copy of a 16-bit gradient. DeepSpeed makes another
    copy in the gradient's own dtype.

    Source: Megatron-LM, `_copy_model_grads_to_main_grads`; DeepSpeed of February 2022,
    runtime/zero/stage_1_and_2.py, `step`.
    """
    training = plan.training
    if training.has_cpu_optimizer:
        return 0.0
    grad_dtype_bytes = get_dtype_bytes(training.gradient_precision)
    scratch_bytes = optimizer_scratch_bytes(training.optimizer)
    if training.gradient_copies:
        return scratch_bytes + grad_dtype_bytes + 4.0
    has_master = is_mixed_precision(param_storage_precision(plan)) and training.master_weights
    return scratch_bytes + 4.0 * (has_master and grad_dtype_bytes < 4)


def count_params_by_zero_stage(stages: tuple[LoweredStage, ...]) -> dict[int, ParamCounts]:
    """Return the parameter counts of `stages`, grouped by ZeRO stage."""
    return sum_by_zero_stage(
        stage_and_counts
        for lowered in stages
        for stage_and_counts in lowered.params_by_zero_stage.items()
    )


def frozen_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> Bytes:
    """Return the bytes of frozen weights that one GPU holds for `stages`."""
    if not any(layer.frozen_operators for lowered in stages for layer in set(lowered.stage.layers)):
        return 0.0
    layer_runs = (layer_run for lowered in stages for layer_run in lowered.stage.layer_runs())
    return sum((count * frozen_shard_bytes(plan, layer) for layer, count in layer_runs), 0.0)


def frozen_shard_bytes(plan: ResolvedPlan, layer: Layer) -> Bytes:
    """Return the bytes of a layer's frozen weights on one GPU, after ZeRO-3."""
    if not layer.frozen_operators or plan.training.offload_parameters:
        return 0.0
    parallelism, dtype_bytes = plan.parallelism, get_dtype_bytes(plan.training.precision)
    if layer.measurements and plan.training.autocast:
        dtype_bytes = get_dtype_bytes(param_storage_precision(plan))
    settings, sharding = resolve_layer_settings(parallelism, layer), get_sharding_config(plan)
    has_tied_copy = set(parallelism.placement[0]) != set(parallelism.placement[-1])
    total_bytes, expert_bytes = frozen_weight_bytes(
        layer, parallelism.tensor, settings.ep_size, dtype_bytes, include_tied=has_tied_copy
    )
    if sharding is None or settings.zero_stage < 3:
        return total_bytes
    dense_bytes = total_bytes - expert_bytes
    return dense_bytes / sharding.num_shards + expert_bytes / sharding.num_expert_shards


def cpu_optimizer_precision(plan: ResolvedPlan) -> str:
    """Return the dtype of the CPU optimizer's parameters, gradients and state."""
    return "fp32" if plan.training.master_weights else param_storage_precision(plan)


def build_cpu_optimizer_step(plan: ResolvedPlan, num_params: Count) -> HostTask:
    """Build the CPU update of one GPU's parameters, including both transfers."""
    training = plan.training
    precision = cpu_optimizer_precision(plan)
    bytes_per_param = optimizer_bytes_accessed(
        training.optimizer, precision, precision, training.history, has_master=False
    )
    num_copied_back = 0.0 if training.offload_parameters else num_params
    return HostTask(
        "CPU optimizer step",
        "update",
        d2h_bytes=get_dtype_bytes(training.gradient_precision) * num_params,
        h2d_bytes=get_dtype_bytes(training.precision) * num_copied_back,
        host_bytes_accessed=bytes_per_param * num_params,
    )


def optimizer_traffic_per_param(plan: ResolvedPlan) -> Bytes:
    """Return the bytes that the plan's optimizer reads and writes per parameter."""
    training = plan.training
    stored_precision, grad_precision = param_storage_precision(plan), training.gradient_precision
    foreach_bytes = 0.0
    if training.foreach and training.optimizer == "adam":
        state_precision = "fp32" if training.master_weights else stored_precision
        foreach_bytes = _FOREACH_ADAM_EXTRA_PASSES * get_dtype_bytes(state_precision)
    return foreach_bytes + optimizer_bytes_accessed(
        training.optimizer,
        stored_precision,
        grad_precision,
        training.history,
        has_master=training.master_weights,
        is_clipped=not (plan.traits.defaults_to_eager_kernels and plan.model.kernels == "eager"),
    )
