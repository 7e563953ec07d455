"""Buckets of gradients: which are summed together while backward goes on.

=========  ======================================================================
megatron   a bucket closes with the layer that fills it
torch      a bucket closes with the parameter tensor that fills it, counted in the
           format of the parameters, whatever format is sent (DDP's reducer, after it
           has seen one backward)
=========  ======================================================================

Where a node's devices add equal parts, as BytePS has it, no bucket is larger than the
plan's size: tensors are cut, so that servers answer one part as the next is pushed.

The last bucket takes what is left; under torch's rules that includes all experts that
not all replicas hold, which DDP leaves alone.

Limits: a bucket's sum begins when the backward of the layer that fills it has ended,
though tensors in the middle of a layer may have filled it before.

Source: torch 2.13, c10/d/reducer.cpp, compute_bucket_assignment_by_size; a plan always
names the size, so torch's smaller first bucket, for a size left out, does not occur.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.layers.tensors import layer_tensors
from rehearsal.simulator.lowering.stages import expert_parameters, layer_parameters
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Bytes, Count

if TYPE_CHECKING:
    from rehearsal.simulator.lowering.stage_work import LoweredStage


class Bucket(NamedTuple):
    """Gradients that are summed together, as they are sent.

    Fields:
        size: of all [B].
        of_experts: of experts that not all replicas hold [B].
    """

    size: Bytes
    of_experts: Bytes


def buckets(plan: Plan, layers: Sequence[Layer], *, has_copy: bool) -> list[tuple[Bucket, ...]]:
    """Buckets that each layer closes.

    Args:
        plan: whose buckets they are.
        layers: in the order of their backward.
        has_copy: whether layers tied to another stage have copies of its table.
    """
    sent = element_bytes(plan.training.gradient_precision)
    is_torch = plan.training.framework == "torch"
    kept = plan.training.parameter_precision or plan.training.precision
    counted = element_bytes(kept) if is_torch else sent
    closed: list[tuple[Bucket, ...]] = []
    filled, of_experts = 0.0, 0.0
    parts = {layer: list(_parts(plan, layer, has_copy=has_copy)) for layer in set(layers)}
    for layer in layers:
        own: list[Bucket] = []
        for part, experts in parts[layer]:
            filled += part
            of_experts += experts
            if counted * filled >= plan.synchronization.bucket:
                own += _cut(plan, Bucket(sent * filled, sent * of_experts))
                filled, of_experts = 0.0, 0.0
        closed.append(tuple(own))
    if is_torch:
        mesh = plan.parallelism
        of_experts = sum(
            expert_parameters(layer, mesh.tensor, layer_settings(mesh, layer).expert)
            for layer in layers
        )
        filled += of_experts
    if filled:
        rest = _cut(plan, Bucket(sent * filled, sent * of_experts))
        closed[-1] = (*closed[-1], *rest)
    return closed


def _cut(plan: Plan, bucket: Bucket) -> list[Bucket]:
    """A bucket, or its equal parts where none may be larger than the plan's size."""
    synchronization = plan.synchronization
    if synchronization.sum_on != "devices":
        return [bucket]
    count = math.ceil(bucket.size / synchronization.bucket)
    return [Bucket(bucket.size / count, bucket.of_experts / count)] * count


def all_gradients(plan: Plan, stages: tuple[LoweredStage, ...]) -> Bucket:
    """Gradients of some stages as one bucket."""
    gradient = element_bytes(plan.training.gradient_precision)
    return Bucket(
        sum(low.gradient_bytes for low in stages),
        gradient * sum(low.expert_parameters for low in stages),
    )


def _parts(plan: Plan, layer: Layer, *, has_copy: bool) -> Iterator[tuple[Count, Count]]:
    """Indivisible groups: parameters, and those of experts among them [1]."""
    mesh = plan.parallelism
    degrees = mesh.tensor, layer_settings(mesh, layer).expert
    whole = layer_parameters(layer, *degrees, is_tied_copy=has_copy)
    experts = expert_parameters(layer, *degrees)
    if plan.training.framework == "megatron":
        yield whole, experts
        return
    for size in layer_tensors(layer, *degrees, is_tied_copy=has_copy):
        yield size, 0.0
