"""Time and memory of each layer under a layout, from the engines' own cost models."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import IntEnum
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from rehearsal.models.model import Layer
from rehearsal.models.work import Share
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.stage_work import computed_share, make_share, plan_passes
from rehearsal.simulator.lowering.stages import expert_parameters, frozen_weights, layer_parameters
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.logits import loss_setup
from rehearsal.simulator.prediction.memory.needs import layer_needs
from rehearsal.simulator.prediction.memory.offloaded import on_gpu
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.topologies.units import Bytes, Seconds

Table = NDArray[np.float64]
KnownRows = dict[tuple[object, ...], list[float]]


class Cost(IntEnum):
    """Columns of a cost table, per GPU and micro-batch; all add up over layers."""

    FORWARD = 0  # [s]
    BACKWARD = 1  # [s]
    WEIGHTS = 2  # the part of the backward pass that computes weight gradients [s]
    COMPUTE = 3  # both passes without communication [s]
    SAVED = 4  # activations kept for the backward pass [B]
    DEFERRED = 5  # activations kept for deferred weight gradients [B]
    PARAMETERS = 6  # trainable [1]
    EXPERTS = 7  # the expert-parallel ones among them [1]
    FROZEN = 8  # weights, before sharding [B]
    FROZEN_EXPERTS = 9  # the expert-parallel ones among them [B]
    HOST = 10  # to launch both passes [s]


@dataclass(frozen=True, slots=True, eq=False)
class LayerCosts:
    """The costs of a model's layers.

    Fields:
        sums: row i is the sum over the layers before layer i; columns as in `Cost`.
        first, last: position of the first block, and of the layer after the last [1].
        outputs: activations that leave each layer [B].
        block_working: temporary memory of a block's backward pass, at least [B].
        head_working: the same for the head [B].
    """

    sums: Table
    first: int
    last: int
    outputs: Table
    block_working: Bytes
    head_working: Bytes

    @property
    def num_blocks(self) -> int:
        """Layers between the embedding and the head [1]."""
        return self.last - self.first

    @property
    def total(self) -> Table:
        """Costs of the whole model."""
        found: Table = self.sums[-1]
        return found

    def times(self) -> tuple[Seconds, Table, Seconds]:
        """Forward plus backward time of the embedding, each block and the head [s]."""
        until = self.sums[:, Cost.FORWARD] + self.sums[:, Cost.BACKWARD]
        blocks = np.diff(until[self.first : self.last + 1])
        return float(until[self.first]), blocks, float(until[-1] - until[self.last])

    def stages(self, sizes: tuple[int, ...]) -> tuple[Table, Table]:
        """Costs of each stage, and the bytes that cross each stage boundary."""
        cuts = [self.first + blocks for blocks in accumulate(sizes[:-1])]
        edges = self.sums[[0, *cuts, -1]]
        return edges[1:] - edges[:-1], self.outputs[[cut - 1 for cut in cuts]]


def layer_costs(plan: Plan, pricer: Pricer, known: KnownRows) -> LayerCosts:
    """Price the layers of a plan, except those that `known` has; add them to it."""
    layers, share = plan.build_model().layers, computed_share(plan)
    pricer = replace(pricer, degrees=plan.parallelism.degrees)
    mesh = plan.parallelism
    places: dict[Layer, int] = {}
    rows: list[list[float]] = []
    for layer in dict.fromkeys(layers):
        key = (
            *(layer, id(pricer.profile), mesh.tensor, mesh.context, mesh.sequence),
            *(plan.batch.micro, share.samples, layer.role == "block" and mesh.recompute),
            mesh.context > 1 and mesh.context_method,
            plan.training.offload_parameters and mesh.shard,
            layer.expert_parameters and (mesh.expert, mesh.expert_tensor),
        )
        if key not in known:
            known[key] = _row(plan, layer, share, pricer)
        places[layer] = len(rows)
        rows.append(known[key])
    table = np.array(rows)[[places[layer] for layer in layers]]
    sums = np.zeros((len(layers) + 1, len(Cost)))
    np.cumsum(table[:, : len(Cost)], axis=0, out=sums[1:])
    first = sum(layer.role == "embedding" for layer in layers)
    last = len(layers) - sum(layer.role == "head" for layer in layers)
    working = table[:, -1]
    return LayerCosts(
        sums,
        first,
        last,
        outputs=table[:, -2],
        block_working=float(np.median(working[first:last])) if last > first else 0.0,
        head_working=float(working[last:].max(initial=0.0)),
    )


def _row(plan: Plan, layer: Layer, share: Share, pricer: Pricer) -> list[float]:
    """The columns of `Cost`, then the layer's output and working memory [B]."""
    mesh, passes = plan.parallelism, plan_passes(plan, layer, share)
    settings = layer_settings(mesh, layer)
    forward = pricer.items(passes.forward, "forward")
    backward = pricer.items(passes.backward, "backward")
    needs = layer_needs(
        layer,
        layer_share(mesh, layer, make_share(plan)),
        settings.recompute,
        loss_copies=plan.training.loss_copies,
        method=settings.context_method,
        keeps_parts=mesh.recompute_divided,
        loss=loss_setup(plan),
    )
    needs = on_gpu(plan, layer, needs)
    degrees = mesh.tensor, settings.expert
    element = element_bytes(plan.training.precision)
    return [
        forward.busy,
        backward.busy,
        pricer.items(passes.backward_weight, "backward").busy,
        forward.compute + backward.compute,
        needs.saved,
        needs.saved_for_weights,
        layer_parameters(layer, *degrees, is_tied_copy=False),
        expert_parameters(layer, *degrees),
        *frozen_weights(layer, *degrees, element, has_tied=False),
        forward.host + backward.host,
        element * layer.output_elements * share.samples,
        needs.recomputed + needs.gradients,
    ]
