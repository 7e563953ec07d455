"""Lower a plan to the ops of one training step.

One simulated rank per pipeline rank represents all of its tensor- and data-parallel ranks. A step
consists of:

1. Forward and backward passes in schedule order, with sends between stages.
2. Gradient synchronization, in buckets during the last backward passes or after them.
3. The all-reduces of tied embeddings and of the gradient norm.
4. The optimizer step.

A schedule without backward passes ends after the first part.
"""

from __future__ import annotations

from rehearsal.simulator.lowering.data_parallel.optimizer_step import (
    emit_gradient_norm,
    emit_gradient_sync,
    emit_mirrored_stage_all_reduces,
    emit_optimizer_steps,
    emit_tied_embedding_all_reduce,
)
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.lowering.op_emitter import OpEmitter
from rehearsal.simulator.lowering.pipeline_passes import build_step_context, emit_passes
from rehearsal.simulator.lowering.plan_schedule import build_plan_schedule
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.workload import SimulatedRank, Workload


def lower(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], schedule: Schedule | None = None
) -> Workload:
    """Build the workload of one step, with one simulated rank per pipeline rank.

    `schedule` defaults to the plan's own.
    """
    if schedule is None:
        schedule = build_plan_schedule(plan)
    step_context = build_step_context(plan, stages, schedule)
    emitter = OpEmitter()
    scheme = select_scheme(plan)
    ranks_per_stage = int(plan.parallelism.parallel_dims.ranks_per_stage)
    sim_ranks = tuple(SimulatedRank(0, rank, 0, ranks_per_stage) for rank in range(len(schedule)))
    has_backward = schedule[0][-1].kind != "F"
    for rank in range(len(schedule)):
        pass_emitter = scheme.build_pass_emitter(step_context, rank)
        emit_passes(emitter, step_context, rank, pass_emitter)
        if has_backward:
            reduction_keys = pass_emitter.final_reduction_keys
            emit_gradient_sync(emitter, scheme, step_context, rank, reduction_keys)
    if not has_backward:
        return emitter.resolve(sim_ranks)
    if scheme.updates_on_devices:  # otherwise the servers sum these
        emit_mirrored_stage_all_reduces(emitter, scheme, step_context)
        emit_tied_embedding_all_reduce(emitter, scheme, plan, stages)
    if not plan.training.post_validation:
        emit_gradient_norm(emitter, scheme, plan)
    emit_optimizer_steps(emitter, scheme, plan, stages)
    return emitter.resolve(sim_ranks)
