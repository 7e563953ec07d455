"""The ZeRO and FSDP settings of a plan.

* ZeRO-1 shards the optimizer state. It reduce-scatters gradients in the last micro-batch, and
  all-gathers parameters after the optimizer step or in the next forward pass.
* ZeRO-2 also shards the gradients, and reduce-scatters them in every micro-batch.
* ZeRO-3 also shards the parameters, and all-gathers each FSDP unit for forward and backward.

A layer can have a lower ZeRO stage than the rest. In stage 0, its gradients are all-reduced in the
last micro-batch. Gradients can be reduced in 16 bits.

Hybrid sharding (HSDP) also all-reduces each gradient shard across the ranks that hold it, after
each reduce-scatter or only after the last. An expert is sharded only across those ranks of a shard
group that hold that expert.

Source: Rajbhandari et al., arXiv:1910.02054, sections 5 and 7 (stages and their
messages); Zhao et al., arXiv:2304.11277, section 3.2.2 (hybrid), 3.3 (prefetch).
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.model import Model
from rehearsal.simulator.planning.lockstep import all_reduces_each_microbatch
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.precision.low_precision import peak_dtype_for
from rehearsal.simulator.planning.sections.value_types import CAST_COMPRESSIONS
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.units import Bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardingConfig:
    """How model states are sharded, and when they are gathered and reduced.

    Fields:
        zero_stage: 1, 2 or 3, for layers without an override.
        num_shard_replicas: Ranks that hold the same shard (HSDP).
        num_primary_groups: The shard groups over which DeepSpeed's hpZ spreads all states, besides
            the copy of the weights that each group gathers from; 1 without hpZ.
        prefetch: FSDP units that are all-gathered ahead of the current one.
        keeps_params_until_step_end: Whether units without `reshard_after_forward` stay gathered for
            the whole step, not only while a micro-batch is in flight.
        keeps_params_after_backward: Whether a backward pass never reshards, as in torch's
            pipelines.
        reduces_after_each_run: Whether gradients are reduced after each series of consecutive
            backward passes of one pipeline stage.
        defers_all_reduce: Whether HSDP all-reduces only after a stage's last reduce-scatter.
        all_reduces_grads: Whether ZeRO-1 and ZeRO-2 all-reduce instead of reduce-scatter.
        gathers_per_weight: Whether each weight is gathered separately and freed after use.
        gathers_in_forward: Whether ZeRO-1 and ZeRO-2 all-gather updated parameters in the next
            forward pass.
        has_copy_out: Whether the all-gather output is copied. XLA reads it in place.
    """

    zero_stage: int
    num_shards: int
    num_shard_replicas: int
    num_primary_groups: int
    num_expert_shards: int
    param_dtype_bytes: Bytes
    grad_dtype_bytes: Bytes
    reduce_dtype_bytes: Bytes
    prefetch: int
    keeps_params_until_step_end: bool
    keeps_params_after_backward: bool
    reduces_every_microbatch: bool
    reduces_after_each_run: bool
    defers_all_reduce: bool
    all_reduces_grads: bool
    gathers_per_weight: bool
    overlaps_reduction: bool
    gathers_in_forward: bool
    has_copy_out: bool

    def accumulates_unsharded(self, zero_stage: int) -> bool:
        """Return whether layers of `zero_stage` accumulate unsharded gradients."""
        return zero_stage < 2 or not self.reduces_every_microbatch

    @property
    def expert_axis(self) -> Axis:
        """The process group that shards an expert's weights and optimizer state."""
        return "expert-data" if self.num_shard_replicas == 1 else "expert-shard"

    @property
    def weight_copies(self) -> float:
        """The weights that a shard group stores, as a multiple of the model's."""
        return 1 + 1 / self.num_primary_groups if self.num_primary_groups > 1 else 1

    def has_reduce_buffers(self, zero_stage: int) -> bool:
        """Return whether gradients are copied to a buffer for their reduction."""
        return zero_stage == 3 or not self.accumulates_unsharded(zero_stage)


def build_sharding_config(plan: Plan, model: Model) -> ShardingConfig | None:
    """Return the plan's sharding settings, or None if nothing is sharded."""
    parallelism = plan.parallelism
    training = plan.training
    grad_dtype_bytes = get_dtype_bytes(training.gradient_precision)
    if not parallelism.zero or parallelism.num_replicas == 1:
        return None
    has_pipeline = parallelism.pipeline > 1
    reduce_each = not has_pipeline if parallelism.reduce_each is None else parallelism.reduce_each
    reduces_every_microbatch = parallelism.zero > 1 and (reduce_each or plan.num_microbatches == 1)
    is_default_pipeline = has_pipeline and parallelism.reduce_each is None
    is_cast = plan.synchronization.compression in CAST_COMPRESSIONS
    num_groups = parallelism.num_replicas // parallelism.shard
    is_hpz = training.traits.has_zero_3_hooks and parallelism.zero == 3
    param_dtype_bytes: Bytes = get_dtype_bytes(training.precision)
    # MXFP8 weights are gathered in bf16, through the gradient buffer.
    if stores_fp8_params(plan) and training.precision != "mxfp8":
        param_dtype_bytes -= quantized_param_fraction(plan, model)
    return ShardingConfig(
        zero_stage=parallelism.zero,
        num_shards=parallelism.shard,
        num_shard_replicas=num_groups,
        num_primary_groups=num_groups if is_hpz else 1,
        num_expert_shards=parallelism.shard // parallelism.ep_replicas,
        param_dtype_bytes=param_dtype_bytes,
        grad_dtype_bytes=grad_dtype_bytes,
        reduce_dtype_bytes=get_dtype_bytes("bf16") if is_cast else grad_dtype_bytes,
        prefetch=parallelism.prefetch,
        keeps_params_until_step_end=has_pipeline,
        keeps_params_after_backward=has_pipeline and training.traits.uses_torch_sharding,
        reduces_every_microbatch=reduces_every_microbatch,
        reduces_after_each_run=parallelism.zero == 2 and is_default_pipeline,
        defers_all_reduce=num_groups > 1 and not all_reduces_each_microbatch(parallelism, training),
        all_reduces_grads=parallelism.sum_whole,
        gathers_per_weight=parallelism.gather == "weight",
        overlaps_reduction=plan.synchronization.overlap,
        gathers_in_forward=parallelism.overlap_gather,
        has_copy_out=plan.model.kernels != "xla",
    )


def stores_fp8_params(plan: Plan) -> bool:
    """Return whether `training.fp8_param_gather` is set and applies."""
    is_fp8 = plan.training.fp8_param_gather and peak_dtype_for(plan.training.precision) == "fp8"
    return is_fp8 and plan.parallelism.zero == 1 and not plan.model.lora_rank


def quantized_param_fraction(plan: Plan, model: Model) -> float:
    """Return the share of a model's parameters that `training.quantized` selects."""
    blocks = [layer for layer in model.layers if layer.role == "block"]
    expert_params = sum(layer.expert_parameters for layer in blocks)
    block_params = sum(layer.parameters for layer in blocks)
    params_by_scope = {
        "all": block_params,
        "experts": expert_params,
        "dense": block_params - expert_params,
    }
    return params_by_scope[plan.training.quantized] / model.parameters
