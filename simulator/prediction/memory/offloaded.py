"""GPU memory of a layer whose activations or weights are offloaded."""

from __future__ import annotations

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.layers.offload import weight_shard
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.needs import Needs


def on_gpu(plan: Plan, layer: Layer, needs: Needs) -> Needs:
    """What a layer still needs on the GPU, given the plan's offloading.

    Its own saved activations are back during its backward pass, and the next layer's
    are being prefetched. The same goes for weights that no all-gather holds.
    """
    training = plan.training
    if training.offload_activations and layer.role == "block":
        needs = needs._replace(saved=0.0, recomputed=needs.recomputed + 2 * needs.saved)
    if training.offload_parameters and plan.parallelism.replicas == 1:
        weights = 2 * weight_shard(plan, layer)
        needs = needs._replace(gradients=needs.gradients + weights, both=needs.both + weights)
    return needs
