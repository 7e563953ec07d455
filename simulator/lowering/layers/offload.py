"""Copies between a GPU and host memory in the passes of a layer.

Offloaded parameters are copied to the GPU, shard by shard, before each pass. Offloaded
activations are copied out after the forward pass and back before the backward pass.
The copies are prefetched on a stream of their own, so a pass waits only for what its
kernels do not hide.

Limits: a copy overlaps with the same pass of one layer only, and does not delay the
all-gather that follows it or compete with the NICs for PCIe.

Source: Rajbhandari et al., ZeRO-Infinity, arXiv:2104.07857, section 6.2; torchtune,
`training/_activation_offloading.py`; both from memory.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.model import Layer
from rehearsal.models.work import Share
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.layers.passes import Passes
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.lowering.stages import expert_parameters, frozen_weights, layer_parameters
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.workload import HostTask, Item
from rehearsal.topologies.units import Bytes


def with_host_copies(plan: Plan, layer: Layer, share: Share, passes: Passes) -> Passes:
    """A layer's passes, each followed by the wait for its copies."""
    weights = weight_shard(plan, layer) if plan.training.offload_parameters else 0.0
    saved = offloaded_activations(plan, layer, share)
    if not weights and not saved:
        return passes
    again = weights * layer_settings(plan.parallelism, layer).reshard
    there = _copy(passes.forward, saved, weights)
    back = _copy(passes.backward, 0.0, saved + again)
    return replace(
        passes,
        forward=(*passes.forward, there),
        backward=(*passes.backward, back),
        backward_input=(*passes.backward_input, replace(back, overlapped=passes.backward_input)),
        parts=(*passes.parts, ((back,), ())),
    )


def _copy(items: tuple[Item, ...], sent: Bytes, received: Bytes) -> HostTask:
    return HostTask("host copies", "copy", sent, received, overlapped=items)


def offloaded_activations(plan: Plan, layer: Layer, share: Share) -> Bytes:
    """What a layer keeps in host memory for the backward pass of a micro-batch [B]."""
    if not plan.training.offload_activations or layer.role != "block":
        return 0.0
    mesh = plan.parallelism
    recompute = layer_settings(mesh, layer).recompute
    parts = share.tensor if mesh.recompute_divided and recompute == "full" else 1
    return saved_activation_bytes(layer, share, recompute) / parts


def weight_shard(plan: Plan, layer: Layer) -> Bytes:
    """A GPU's share of a layer's weights in the compute precision, under ZeRO-3 [B]."""
    mesh, element = plan.parallelism, element_bytes(plan.training.precision)
    settings = layer_settings(mesh, layer)
    degrees = mesh.tensor, settings.expert
    whole, experts = frozen_weights(layer, *degrees, element, has_tied=False)
    whole += element * layer_parameters(layer, *degrees, is_tied_copy=False)
    experts += element * expert_parameters(layer, *degrees)
    if settings.zero < 3:
        return whole
    return (whole + experts * (mesh.expert_ranks - 1)) / mesh.shard
