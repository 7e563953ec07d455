"""How many blocks each pipeline stage has, where a plan leaves that to their times."""

from __future__ import annotations

from rehearsal.models.model import Layer, Model
from rehearsal.simulator.lowering.balance import balanced_sizes
from rehearsal.simulator.lowering.layers.passes import Passes
from rehearsal.simulator.lowering.stage_work import computed_share, plan_passes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.topologies.units import Seconds


def balanced_by_time(plan: Plan, model: Model, pricer: Pricer) -> tuple[int, ...] | None:
    """Blocks of each stage by priced time; None if a plan wants no balance.

    Transfers are left out: all stages but the ends send the same.
    """
    mesh = plan.parallelism
    if mesh.balance != "time":
        return None
    share = computed_share(plan)
    times = {layer: _time(plan_passes(plan, layer, share), pricer) for layer in set(model.layers)}

    return balanced_sizes(
        tuple(times[layer] for layer in model.layers if layer.role == "block"),
        mesh.num_stages,
        before=_total(model, times, "embedding"),
        after=_total(model, times, "head"),
    )


def _time(passes: Passes, pricer: Pricer) -> Seconds:
    """Device time of a layer's forward and backward."""
    forward = pricer.items(passes.forward, "forward").busy
    return float(forward + pricer.items(passes.backward, "backward").busy)


def _total(model: Model, times: dict[Layer, Seconds], role: str) -> Seconds:
    """Time of the layers of a role."""
    return sum(times[layer] for layer in model.layers if layer.role == role)
