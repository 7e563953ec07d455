"""The GPU memory of a layer whose activations or weights are offloaded."""

from __future__ import annotations

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.layers.offload import weight_shard_bytes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.layer_memory import LayerMemory


def apply_offloading(plan: Plan, layer: Layer, memory: LayerMemory) -> LayerMemory:
    """Return the GPU memory that a layer needs under the plan's offloading.

    During its backward pass, its own activations and the next layer's prefetched ones are on the
    GPU. The same holds for weights if no all-gather buffer holds them.
    """
    training = plan.training
    if training.offload_activations and layer.role == "block":
        memory = memory._replace(saved=0.0, recomputed=memory.recomputed + 2 * memory.saved)
    if training.offload_parameters and plan.parallelism.num_replicas == 1:
        weight_bytes = 2 * weight_shard_bytes(plan, layer)
        memory = memory._replace(
            activation_grads=memory.activation_grads + weight_bytes,
            backward_peak=memory.backward_peak + weight_bytes,
        )
    return memory
