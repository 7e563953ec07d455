"""How many blocks each pipeline stage has, where a plan leaves that to their times."""

from __future__ import annotations

from rehearsal.models.model import Layer, Model
from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.lowering.stage_balance import balance_stages
from rehearsal.simulator.lowering.stage_lowering import build_timing_shard_spec, lower_layer
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.topologies.units import Seconds


def balance_stages_by_time(
    plan: Plan, model: Model, cost_model: CostModel
) -> tuple[int, ...] | None:
    """Return the blocks per stage that balance the estimated times, if requested.

    Sends are ignored, because all stages but the first and last send the same.
    """
    parallelism = plan.parallelism
    if parallelism.balance != "time":
        return None
    shard = build_timing_shard_spec(plan)
    time_by_layer = {
        layer: _layer_time(lower_layer(plan, layer, shard), cost_model)
        for layer in set(model.layers)
    }

    return balance_stages(
        tuple(time_by_layer[layer] for layer in model.layers if layer.role == "block"),
        parallelism.num_stages,
        embedding_time=_role_time(model, time_by_layer, "embedding"),
        head_time=_role_time(model, time_by_layer, "head"),
    )


def _layer_time(passes: LayerPasses, cost_model: CostModel) -> Seconds:
    """Return the GPU time of a layer's forward and backward pass."""
    forward_time = cost_model.items_timing(passes.forward, "forward").device_time
    return float(forward_time + cost_model.items_timing(passes.backward, "backward").device_time)


def _role_time(model: Model, time_by_layer: dict[Layer, Seconds], role: str) -> Seconds:
    """Return the total time of the layers with `role`."""
    return sum(time_by_layer[layer] for layer in model.layers if layer.role == role)
