"""What follows the passes: gradient sums, the gradient norm, the optimizer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping
from functools import partial
from itertools import chain

from rehearsal.models.work import memory_work
from rehearsal.simulator.lowering.emitter import Draft, Emitter
from rehearsal.simulator.lowering.formats import NORM_BYTES, element_bytes
from rehearsal.simulator.lowering.pipeline import Step
from rehearsal.simulator.lowering.replicas.held_parameters import Held, added
from rehearsal.simulator.lowering.replicas.orthogonalisation import orthogonalisation
from rehearsal.simulator.lowering.replicas.scheme import Scheme
from rehearsal.simulator.lowering.replicas.states import held_by_zero, host_update, plan_traffic
from rehearsal.simulator.lowering.replicas.tables import table_updates
from rehearsal.simulator.lowering.stage_work import (
    LoweredStage,
    copies_tied_table,
    layers_of,
    stages_of,
)
from rehearsal.simulator.lowering.stages import replicated_parameters, tied_parameters
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.workload import Body, HostTask, Item, Measured, Message
from rehearsal.topologies.units import Bytes


def emit_gradient_sync(
    emitter: Emitter, scheme: Scheme, step: Step, rank: int, summed: tuple[Hashable, ...]
) -> None:
    """Emit what follows a rank's last backward: gradient sums that did not overlap.

    Args:
        emitter: of the step.
        scheme: by which replicas agree.
        step: whose passes are emitted.
        rank: of the pipeline.
        summed: sums beside the passes that are awaited.
    """
    mine = stages_of(step.stages, rank)
    # Messages to servers name their rank; all others follow from the layers.
    key = ("gradients", layers_of(mine) if scheme.updates_on_devices else rank)
    items = emitter.shared(key, lambda: _late_sums(scheme, step.plan, mine))
    body = Body(f"gradients of rank {rank}", "message", items)
    after = (*step.links.last_gradients(rank), *summed)
    emitter.emit(("gradients", rank), Draft("gradients", (rank,), "data", body, after))


def _late_sums(scheme: Scheme, plan: Plan, mine: tuple[LoweredStage, ...]) -> tuple[Item, ...]:
    """Messages of a rank with some stages after its last backward."""
    parallelism = plan.parallelism
    items: list[Item] = []
    is_summed = scheme.updates_on_devices  # else servers add what tensor ranks have
    if parallelism.sequence and plan.training.framework == "megatron" and is_summed:
        replicated = added(
            (layer_settings(parallelism, layer).zero, Held(count * replicated_parameters(layer)))
            for layer, count in Counter(chain(*layers_of(mine))).items()
        )
        size = _reduced_bytes(scheme, plan, replicated)
        items.append(Message("norm-layer gradients", "all-reduce", "tensor", size))
    return (*items, *scheme.late_messages(mine))


def emit_copies(emitter: Emitter, scheme: Scheme, step: Step) -> None:
    """Emit the sums of gradients over pairs of ranks that hold the same stages."""
    pairs = {low.ranks for low in step.stages if len(low.ranks) > 1}
    for pair in sorted(pairs):
        first, second = pair
        held = held_by_zero(stages_of(step.stages, first))
        size = _reduced_bytes(scheme, step.plan, held)
        message = Message("copies", "all-reduce", "pipeline", size, (first, second))
        body = Body(f"tied weights of ranks {first} and {second}", "message", (message,))
        after = tuple(("gradients", rank) for rank in pair)
        emitter.emit(("copies", pair), Draft("copies", pair, "data", body, after))
        emitter.between_ranks.append(("copies", pair))


def emit_tied_embedding(
    emitter: Emitter, scheme: Scheme, plan: Plan, stages: tuple[LoweredStage, ...]
) -> None:
    """Emit the sum of the shared table's gradients over first and last stage."""
    mesh = plan.parallelism
    tied = added(
        (layer_settings(mesh, layer).zero, Held(tied_parameters(layer, mesh.tensor)))
        for layer in stages[-1].stage.layers
        if layer.tied_to is not None
    )
    if not copies_tied_table(plan) or not tied:
        return
    size = _reduced_bytes(scheme, plan, tied)
    body = Body(
        "tied embedding", "message", (Message("tied embedding", "all-reduce", "embedding", size),)
    )
    ends = (0, plan.parallelism.pipeline - 1)
    after = tuple(("gradients", rank) for rank in ends)
    emitter.emit("embedding", Draft("tied embedding", ends, "data", body, after))
    emitter.between_ranks.append("embedding")


def _reduced_bytes(scheme: Scheme, plan: Plan, held: Mapping[int, Held]) -> Bytes:
    """Size of a device's part of some parameters' summed gradients [B]."""
    element = element_bytes(plan.training.gradient_precision)
    return sum(
        element * own.parameters / scheme.gradient_shards(zero) for zero, own in held.items()
    )


def emit_gradient_norm(emitter: Emitter, scheme: Scheme, plan: Plan) -> None:
    """Emit the agreement on the gradient norm, which ends the step's passes.

    Where servers update, they know it, and ranks only wait for each other.
    Ranks that have parts of the gradients first add up the squares of their parts.
    """
    parallelism = plan.parallelism
    ranks = tuple(range(parallelism.pipeline))
    after: tuple[Hashable, ...] = tuple(("gradients", rank) for rank in ranks)
    if scheme.has_divided_norm:
        after = tuple(_emit_norm_of_parts(emitter, rank) for rank in ranks)
    after = (*after, *emitter.between_ranks)
    items: tuple[Item, ...] = ()
    if parallelism.pipeline * parallelism.tensor > 1 and scheme.updates_on_devices:
        items = (Message("gradient norm", "all-reduce", "model", NORM_BYTES),)
    body = Body("gradient norm", "message", items)
    emitter.emit("norm", Draft("gradient norm", ranks, "compute", body, after))


def _emit_norm_of_parts(emitter: Emitter, rank: int) -> Hashable:
    """Emit the norm of a rank's gradients over the ranks that have parts of them."""
    message = Message("gradient norm", "all-reduce", "shard", NORM_BYTES)
    body = emitter.body("sharded gradient norm", "sharded gradient norm", "message", message)
    key, after = ("sharded gradient norm", rank), _before_optimizer(emitter, rank)
    emitter.emit(key, Draft("sharded gradient norm", (rank,), "compute", body, after))
    return key


def _before_optimizer(emitter: Emitter, rank: int) -> tuple[Hashable, ...]:
    """Dependencies of a rank's optimizer."""
    if "norm" in emitter.drafts:
        return ("norm",)
    own = (key for key in emitter.between_ranks if rank in emitter.drafts[key].ranks)
    return (("gradients", rank), *own)


def emit_optimizers(
    emitter: Emitter, scheme: Scheme, plan: Plan, stages: tuple[LoweredStage, ...]
) -> None:
    """Emit each rank's optimizer step, and what brings its new parameters to replicas.

    The step waits for the gradient norm, or, where that is checked afterwards, for the
    rank's own gradients.
    """
    for rank in range(plan.parallelism.pipeline):
        mine = stages_of(stages, rank)
        key, make = (("optimizer", layers_of(mine)), partial(_optimizer, scheme, plan, mine))
        body = Body(f"optimizer of rank {rank}", "step", emitter.shared(key, make))
        after = _before_optimizer(emitter, rank)
        draft = Draft("optimizer", (rank,), "compute", body, after, host_waits=True)
        emitter.emit(("optimizer", rank), draft)
        scheme.emit_new_parameters(emitter, stages, rank)


def _optimizer(scheme: Scheme, plan: Plan, mine: tuple[LoweredStage, ...]) -> tuple[Item, ...]:
    """A rank's optimizer step: a few passes over parameters and their state."""
    changed = (low.portions for low in mine if low.portions)
    parameters = scheme.updated_parameters(held_by_zero(mine)) - sum(
        portions.parameters for portions in changed if portions.is_updating
    )
    traffic = plan_traffic(plan)
    items: tuple[Item, ...] = (
        HostTask("step", "step"),
        memory_work(
            "optimizer", traffic * parameters, function=f"{plan.training.optimizer} optimizer"
        ),
        *(orthogonalisation(plan, mine) if plan.training.optimizer == "muon" else ()),
    )
    if plan.training.has_cpu_optimizer:
        items = (HostTask("step", "step"), host_update(plan, parameters))
    if not scheme.updates_on_devices:
        items = (HostTask("step", "step"),)
    items = (*items, *table_updates(plan, [low.stage for low in mine]))
    if plan.stage_times is not None and plan.stage_times.optimizer is not None:
        items = (Measured("optimizer", plan.stage_times.optimizer),)
    return items
