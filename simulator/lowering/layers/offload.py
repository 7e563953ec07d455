"""Copies between GPU and host memory for offloaded weights and activations.

Offloaded parameter shards are copied to the GPU before each pass. Offloaded activations are copied
out after the forward pass and back before the backward pass. The copies are prefetched on a
separate stream, so a pass waits only for the exposed part.

Limits: a copy overlaps with the same pass of one layer only, and does not delay the
all-gather that follows it or compete with the NICs for PCIe.

Source: Rajbhandari et al., ZeRO-Infinity, arXiv:2104.07857, section 6.2; torchtune,
`training/_activation_offloading.py`; both from memory.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.lowering.stage_partition import (
    count_expert_params,
    count_layer_params,
    frozen_weight_bytes,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import HostTask
from rehearsal.units import Bytes


def add_offload_copies(
    plan: ResolvedPlan, layer: Layer, shard: ShardSpec, passes: LayerPasses
) -> LayerPasses:
    """Add the CPU-offload copies of weights and activations to a layer's passes."""
    weight_bytes = weight_shard_bytes(plan, layer) if plan.training.offload_parameters else 0.0
    activation_bytes = offloaded_activation_bytes(plan, layer, shard)
    if not layer.has_forward or not (weight_bytes or activation_bytes):
        return passes
    forward_copy = HostTask(
        "host copies", "copy", activation_bytes, weight_bytes, overlapped=passes.forward
    )
    fetched_bytes = activation_bytes
    # Weights that are not resharded are still on the GPU for the backward pass.
    if plan.layer_settings(layer).reshard and layer.has_backward:
        fetched_bytes += weight_bytes
    backward_copy = HostTask("host copies", "copy", 0.0, fetched_bytes, overlapped=passes.backward)
    dgrad_copy = replace(backward_copy, overlapped=passes.backward_input)
    return replace(
        passes,
        forward=(*passes.forward, forward_copy),
        backward=(*passes.backward, backward_copy),
        backward_input=(*passes.backward_input, dgrad_copy),
        operator_backwards=(*passes.operator_backwards, ((backward_copy,), ())),
    )


def offloaded_activation_bytes(plan: ResolvedPlan, layer: Layer, shard: ShardSpec) -> Bytes:
    """Return the activation bytes that a layer offloads per micro-batch."""
    if not plan.training.offload_activations or not layer.is_block:
        return 0.0
    parallelism = plan.parallelism
    recompute = plan.layer_settings(layer).recompute
    num_shards = (
        shard.tp_size if parallelism.distribute_saved_activations and recompute == "full" else 1
    )
    return saved_activation_bytes(layer, shard, recompute) / num_shards


def weight_shard_bytes(plan: ResolvedPlan, layer: Layer) -> Bytes:
    """Return the bytes of a GPU's shard of a layer's weights in the compute dtype."""
    parallelism = plan.parallelism
    dtype_bytes = plan.dtype_bytes
    settings = plan.layer_settings(layer)
    parallel_sizes = parallelism.tensor, settings.ep_size
    total_bytes, expert_bytes = frozen_weight_bytes(plan, layer, dtype_bytes, include_tied=False)
    total_bytes += dtype_bytes * count_layer_params(layer, *parallel_sizes, is_tied_copy=False)
    expert_bytes += dtype_bytes * count_expert_params(layer, *parallel_sizes)
    if settings.zero_stage < 3:
        return total_bytes
    # Experts are sharded over only `shard / ep_replicas` GPUs.
    return (total_bytes + expert_bytes * (parallelism.ep_replicas - 1)) / parallelism.shard
