"""The peak of live tensors, which `torch.cuda.max_memory_allocated` reports.

`walk` adds up blocks that the caching allocator holds at once. Not all of them are in
use at the same moment, because a freed block serves neither a larger tensor nor another
CUDA stream:

* FSDP allocates sharded gradients and reduce-scatter buffers on its own streams, and
  none of them exists yet when the backward pass of a single micro-batch begins.
* The 16-bit logits are freed before the loss needs its fp32 temporaries.
* A layer's backward frees its activations while it allocates its weight gradients.

This module follows the backward passes operator by operator. The difference between the
two peaks is reported as the allocator's.

XLA has no such allocator. It assigns all buffers at compile time, and gathers one
weight matrix at a time instead of a layer.

Limits: transformers and captures in native PyTorch or XLA, without a pipeline.
Elsewhere the live tensors are taken to be all that `walk` adds up.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.models.operators import Embedding, Operator
from rehearsal.models.work import Share
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.layers.experts import loaded
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.replicas.visited_passes import LiveBuffers, Visited
from rehearsal.simulator.lowering.stage_work import make_share
from rehearsal.simulator.lowering.stages import layer_parameters, local_parameters
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.captured_fsdp import fsdp_moments, is_captured_fsdp
from rehearsal.simulator.prediction.memory.logits import Logits, logits_memory, loss_setup
from rehearsal.simulator.prediction.memory.needs import fresh_gradient, passing_gradients
from rehearsal.simulator.prediction.memory.new_gradients import frees_gradients
from rehearsal.simulator.prediction.memory.stretches import Stretches
from rehearsal.simulator.prediction.memory.walk import Moment
from rehearsal.simulator.primitives.schedules.actions import Row
from rehearsal.topologies.units import Bytes

_XLA_MATRICES = 3
"""Gathered at once: the weight in use, the next one, and a gradient."""


def is_followed(plan: Plan) -> bool:
    """Whether `live_peak` covers a plan."""
    mesh = plan.parallelism
    is_native = plan.training.framework == "torch" or plan.model.kernels == "xla"
    is_plain = not (mesh.recompute_early or mesh.passes_overlap or plan.stage_times)
    if not is_native or not is_plain or mesh.num_stages > 1:
        return False
    model = plan.build_model()
    # Without FSDP, `walk` already follows the live tensors of a capture.
    return model.shape is not None or bool(model.layers[0].recorded and mesh.zero == 3)


class _Stride(NamedTuple):
    """The backward of one operator of a layer [B each].

    Fields:
        freed: activations that the operators after it had saved.
        passing: gradients of activations, and temporaries.
        weights: gradients of weights.
    """

    freed: Bytes
    passing: Bytes
    weights: Bytes


class _Backward(NamedTuple):
    """The fullest moments of a layer's backward, over what it has saved.

    Fields:
        loss: the backward of the loss, if the layer ends in one.
        adding: where each weight gradient is added to an existing one.
        keeping: where the weight gradients stay.
        weight_gradients: of the whole layer, as computed [B].
    """

    loss: _Stride | None
    adding: _Stride
    keeping: _Stride
    weight_gradients: Bytes


def live_peak(stretches: Stretches, row: Row) -> tuple[Moment, Bytes]:
    """The fullest moment of the passes, and the gradients that they allocate [B]."""
    new = _new_gradients(stretches)
    follow = fsdp_moments if is_captured_fsdp(stretches.plan) else _moments
    moments = follow(stretches, row, new)
    layers = stretches.stages[0].stage.layers
    late = sum(new.get(layer, 0.0) for layer in layers)
    return max(moments, key=lambda moment: moment.total), late


def _moments(stretches: Stretches, row: Row, new: Mapping[Layer, Bytes]) -> Iterator[Moment]:
    plan, needs = stretches.plan, stretches.usual
    layers = stretches.stages[0].stage.layers
    backwards = {layer: _backward(plan, layer, new.get(layer, 0.0)) for layer in needs}
    most_gathered = _most_gathered(plan, layers)
    is_sharded = plan.parallelism.zero == 3 and plan.parallelism.replicas > 1
    kept = made = waiting = 0.0
    for visit in stretches.scheme.visits(row, stretches.stages).each():
        first, last = visit.layers or (0, len(layers) - 1)
        if visit.action.kind == "F":
            for layer in layers[first : last + 1]:
                if working := needs[layer].forward:
                    moment = Moment(kept, working, buffers=visit.buffers, gradients=made)
                    yield moment._replace(action=visit.action, layer=layer.name)
                kept += needs[layer].saved
            continue
        buffers = _buffers(visit, most_gathered)
        for layer in reversed(layers[first : last + 1]):
            backward = backwards[layer]
            stays = layer in new or not visit.has_fresh
            fullest = backward.keeping if stays else backward.adding
            # Autograd adds the two gradients of a tied table into a third tensor.
            summed = waiting * (layer.role == "embedding" and not layer.recorded)
            for stride, gathered in (
                (backward.loss, buffers.starting),
                (fullest, buffers.computing),
            ):
                if stride:
                    yield Moment(
                        kept + needs[layer].recomputed - stride.freed,
                        stride.passing + stride.weights + summed,
                        buffers=gathered + waiting,
                        action=visit.action,
                        layer=layer.name,
                        gradients=made,
                    )
            kept -= needs[layer].saved
            made += new.get(layer, 0.0)
            if is_sharded and layer.tied_to:  # reduced with the embedding's
                waiting += backward.weight_gradients
        if first == 0:
            waiting = 0.0
        yield Moment(
            kept,
            buffers=buffers.reducing,
            action=visit.action,
            layer=layers[first].name,
            gradients=made,
        )


def _buffers(visit: Visited, most_gathered: Bytes) -> LiveBuffers:
    live = visit.live or LiveBuffers(visit.buffers, visit.buffers, visit.buffers)
    return LiveBuffers(*(min(each, most_gathered) for each in live))


def _most_gathered(plan: Plan, layers: tuple[Layer, ...]) -> Bytes:
    """Upper bound on the buffers of ZeRO-3 [B]."""
    mesh = plan.parallelism
    if plan.model.kernels != "xla" or mesh.zero != 3 or not mesh.reshard:
        return float("inf")
    sizes = (
        local_parameters(operator, mesh.tensor, mesh.expert_ranks) / _matrices(operator)
        for layer in set(layers)
        if layer.role == "block"
        for operator in layer.operators
    )
    element = element_bytes(plan.training.precision)
    return _XLA_MATRICES * element * max(sizes, default=0.0)


def _matrices(operator: Operator) -> int:
    """Weights that an operator stands for: two for the gate and up projections [1]."""
    return 2 if operator.name.endswith("gate up") else 1


def _new_gradients(stretches: Stretches) -> Mapping[Layer, Bytes]:
    """Gradient bytes that each layer's backward allocates, whole or as FSDP's shard."""
    plan, mesh = stretches.plan, stretches.plan.parallelism
    is_one_pass = frees_gradients(plan) and plan.num_microbatches == 1
    if stretches.new or not is_one_pass or mesh.zero != 3 or mesh.layers:
        return stretches.new
    if plan.training.gradient_copies:  # DeepSpeed keeps its partitions
        return {}
    parameters = {
        layer: layer_parameters(layer, mesh.tensor, 1, is_tied_copy=False)
        for layer in stretches.usual
    }
    # Expert parallelism only changes which ranks hold the shards of the experts.
    shard = stretches.scheme.states(3).gradients
    return {layer: shard * count for layer, count in parameters.items()}


def _backward(plan: Plan, layer: Layer, new: Bytes) -> _Backward:
    """A layer's backward on one device; `new` are the gradients it allocates [B]."""
    mesh = plan.parallelism
    share = layer_share(mesh, layer, make_share(plan))
    if layer.recorded:
        adding, allocating = (
            _Stride(0.0, layer.recorded.peak(kind, share), 0.0)
            for kind in ("accumulating", "allocating")
        )
        parameters = layer_parameters(layer, mesh.tensor, 1, is_tied_copy=False)
        return _Backward(None, adding, allocating, share.element * parameters)
    logits = logits_memory(layer, share, plan.training.loss_copies, loss_setup(plan))
    method = layer_settings(mesh, layer).context_method
    strides = list(_strides(layer, share, method, logits))
    loss = strides.pop(0) if logits.temporaries else None
    total = sum(stride.weights for stride in strides)
    # Under autocast, each 16-bit gradient is replaced by its cast to fp32.
    widening = max(new / total, 1.0) if total else 1.0
    kept, keeping = 0.0, []
    for stride in strides:
        keeping.append(stride._replace(weights=kept + stride.weights))
        kept += widening * stride.weights
    return _Backward(loss, max(strides, key=_net), max(keeping, key=_net), total)


def _strides(layer: Layer, share: Share, method: str, logits: Logits) -> Iterator[_Stride]:
    """The operators of a layer, from the last to the first."""
    is_block = layer.role == "block"
    residual = is_block * share.element * share.samples * layer.output_elements
    freed = 0.0
    for place, (operator, own) in enumerate(reversed(list(loaded(layer, share)))):
        passing = passing_gradients(operator, own, method) + residual / share.sequence
        weights = fresh_gradient(operator, own)
        if isinstance(operator, Embedding):
            weights = own.element * local_parameters(operator, own.tensor)
        if place == 0:
            passing += logits.temporaries
        else:
            passing = max(passing - logits.other_chunks, 0.0)
        yield _Stride(freed, passing, weights)
        freed += operator.saved_bytes(own) + logits.saved * (place == 0)


def _net(stride: _Stride) -> Bytes:
    return stride.passing + stride.weights - stride.freed
