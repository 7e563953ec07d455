"""Gradients that are allocated only during the backward pass.

PyTorch's `zero_grad` frees every `.grad`. Autograd reallocates each one when the backward pass
reaches its layer, while activations are being freed. With gradient accumulation, all of them exist
from the second micro-batch on. Megatron-LM, CUDA graphs and DDP's buckets keep their buffers across
steps.

Limits: with a pipeline or sharding other than DeepSpeed's ZeRO-1 and ZeRO-2, all gradients count as
allocated from the start. So does the gradient of a tied embedding table.

Source: torch 2.13, `Optimizer.zero_grad(set_to_none=True)`.
"""

from __future__ import annotations

from collections.abc import Mapping

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, distinct_layers
from rehearsal.simulator.lowering.stage_partition import count_layer_params
from rehearsal.simulator.memory.deepspeed_buffers import has_deepspeed_buffers, size_zero_buffers
from rehearsal.simulator.memory.model_states import stores_gradients
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes


def frees_gradients(plan: ResolvedPlan) -> bool:
    """Return whether the framework frees unsharded gradients between steps."""
    training = plan.training
    has_buffers = training.cuda_graph or training.fused_accumulation
    has_buffers = has_buffers or not stores_gradients(plan)
    return plan.traits.allocates_gradients_lazily and training.set_to_none and not has_buffers


def lazy_grad_bytes_by_layer(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...]
) -> dict[Layer, Bytes]:
    """Return the gradient bytes that each layer's backward pass allocates, if any."""
    parallelism = plan.parallelism
    is_one_pass = parallelism.pipeline == 1 and plan.num_microbatches == 1
    is_deepspeed = has_deepspeed_buffers(plan) and parallelism.zero < 3
    if not (frees_gradients(plan) and is_one_pass) or (plan.sharding and not is_deepspeed):
        return {}
    if is_deepspeed and parallelism.zero == 2:  # the partition is allocated with its first gradient
        return {stages[0].stage.layers[0]: size_zero_buffers(plan, stages).shard}
    if any(lowered.dense_chunks for lowered in stages):  # these accumulate over chunks
        return {}
    layers = distinct_layers(stages)
    tied_names = {layer.tied_to for layer in layers if not (layer.measurements or is_deepspeed)}
    bytes_by_layer = {}
    for layer in layers:
        if layer.name not in tied_names:
            ep_size = plan.layer_settings(layer).ep_size
            num_params = count_layer_params(layer, parallelism.tensor, ep_size, is_tied_copy=False)
            bytes_by_layer[layer] = plan.grad_dtype_bytes * num_params
    return bytes_by_layer


def sum_layer_bytes(
    bytes_by_layer: Mapping[Layer, Bytes], stages: tuple[LoweredStage, ...]
) -> Bytes:
    """Return the total of `bytes_by_layer` over every layer of `stages`, with repeats."""
    if not bytes_by_layer:
        return 0.0
    return sum(
        bytes_by_layer.get(layer, 0.0) for lowered in stages for layer in lowered.stage.layers
    )
