"""Lowering: from a plan to the ops of one training step.

One rank is emitted per pipeline rank; it stands for the tensor x data ranks that do
the same. The way of a step: forward and backward passes in the schedule's order, with
transfers between stages; replicas agreeing, by the plan's scheme, in buckets during the
last backward passes or at the end; tied embeddings summed; the gradient norm agreed on;
the optimizer.
"""

from __future__ import annotations

from rehearsal.simulator.lowering.emitter import Emitter
from rehearsal.simulator.lowering.pipeline import emit_passes, make_step
from rehearsal.simulator.lowering.plan_schedule import rows_of
from rehearsal.simulator.lowering.replicas.scheme import scheme_of
from rehearsal.simulator.lowering.replicas.step_end import (
    emit_copies,
    emit_gradient_norm,
    emit_gradient_sync,
    emit_optimizers,
    emit_tied_embedding,
)
from rehearsal.simulator.lowering.stage_work import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.workload import Role, Workload


def lower(plan: Plan, stages: tuple[LoweredStage, ...], rows: Schedule | None = None) -> Workload:
    """Workload of one training step, folded to one pipeline rank each.

    Args:
        plan: of the step.
        stages: of the model.
        rows: of the schedule; left out, what the plan alone says.
    """
    if rows is None:
        rows = rows_of(plan)
    step = make_step(plan, stages, rows)
    emitter = Emitter()
    scheme = scheme_of(plan)
    for rank in range(len(rows)):
        passes = scheme.passes(step, rank)
        emit_passes(emitter, step, rank, passes)
        emit_gradient_sync(emitter, scheme, step, rank, passes.last_sums)
    if scheme.updates_on_devices:  # else servers add the gradients of copies
        emit_copies(emitter, scheme, step)
        emit_tied_embedding(emitter, scheme, plan, stages)
    if not plan.training.post_validation:
        emit_gradient_norm(emitter, scheme, plan)
    emit_optimizers(emitter, scheme, plan, stages)
    multiplicity = int(plan.parallelism.degrees.plane)
    roles = tuple(Role(0, rank, 0, multiplicity) for rank in range(len(rows)))
    return emitter.resolve(roles)
