"""Time and peak memory of the trainer's phases in RL: scoring passes and updates.

Every function takes the plan of one policy update. A scoring pass computes log-probabilities or
values without gradients. It is lowered like a training step, from the forward passes of the plan's
schedule.

Limits: scoring uses the micro-batch size of the update, and the critic the layout of the policy.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.lowering.plan_schedule import build_plan_schedule
from rehearsal.simulator.memory.breakdown import MemoryBreakdown, PeakMemory
from rehearsal.simulator.memory.lazy_gradients import frees_gradients
from rehearsal.simulator.memory.model_states import ModelStateBytes
from rehearsal.simulator.memory.other_models import forward_only_peaks, reference_weight_bytes
from rehearsal.simulator.memory.resident import rank_state_bytes
from rehearsal.simulator.planning.post_training.objectives import (
    Role,
    has_reference,
    sequences_per_sample,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.results.timed_step import TimedStep, time_step
from rehearsal.simulator.prediction.step.job import Job, lower_and_time
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.simulated_step import run_ops
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Count, Ratio, Seconds


def scoring_roles(plan: ResolvedPlan) -> tuple[Role, ...]:
    """Return the models that score each batch of responses before the updates."""
    policy, *critic = trained_roles(plan)
    return (policy, "reference", *critic) if has_reference(plan.training) else (policy, *critic)


def trained_roles(plan: ResolvedPlan) -> tuple[Role, ...]:
    """Return the models that are updated."""
    return ("policy", "critic") if plan.training.objective == "ppo" else ("policy",)


def time_scoring_pass(plan: ResolvedPlan, role: Role, num_sequences: Count) -> Seconds:
    """Return the time of one model's forward pass over `num_sequences`, across all replicas."""
    passes = lower_scoring_pass(plan, role, num_sequences)
    return sum(weight * max(run_ops(job).times.end) for job, weight in passes)


def lower_scoring_pass(
    plan: ResolvedPlan, role: Role, num_sequences: Count
) -> list[tuple[Job, Ratio]]:
    """Return two short scoring passes, with the weights that extrapolate to `num_sequences`.

    The policy also computes the entropy.
    """
    if role == "critic":  # its plan trains, but scoring runs no checkpoint hooks
        sections = {"parallelism": plan.parallelism.with_derived(recompute="none")}
        plan = replace(plan, source=plan.source.model_copy(update=sections))
    job = _partition_role(plan, role)
    pp_size = plan.parallelism.pipeline
    per_microbatch = plan.batch.micro * plan.parallelism.data * sequences_per_sample(plan.training)
    # Every schedule accepts a multiple of twice the pipeline's depth.
    round_size = 2 * pp_size if pp_size > 1 else 1
    num_rounds = max(num_sequences / per_microbatch, 1.0) / round_size
    weights = {round_size: 2 - num_rounds, 2 * round_size: num_rounds - 1}
    return [(_lower_forwards(job, size), weight) for size, weight in weights.items() if weight]


def _lower_forwards(job: ScheduledPlan, num_microbatches: int) -> Job:
    schedule = build_plan_schedule(job.resolved, num_microbatches=num_microbatches)
    forwards = tuple(tuple(action for action in rank if action.kind == "F") for rank in schedule)
    return lower_and_time(job.with_schedule(forwards))


def simulate_update(plan: ResolvedPlan, role: Role) -> TimedStep:
    """Simulate one optimizer step of the policy or the critic."""
    return time_step(partition_plan(plan) if role == "policy" else _partition_role(plan, role))


def scoring_peaks(plan: ResolvedPlan, role: Role) -> Iterator[PeakMemory]:
    """Yield the peak of one model's scoring pass on each pipeline stage, without model states."""
    job = _partition_role(plan, role)
    profile = plan.profile
    snapshots = forward_only_peaks(job.resolved, job.stages)
    for lowered, snapshot in zip(job.stages, snapshots, strict=True):
        working = profile.transient_scale * snapshot.working
        buffers = profile.transient_scale * snapshot.buffers
        breakdown = MemoryBreakdown(
            **dict.fromkeys((*ModelStateBytes._fields, "activations", "workspace"), 0.0),
            working=working,
            buffers=buffers,
            allocator=profile.allocator_share * (working + buffers),
            overhead=profile.device_overhead,
        )
        for rank in lowered.ranks:
            yield PeakMemory(breakdown, rank, f"forward pass of the {role} ({snapshot.layer})")


def update_peak(plan: ResolvedPlan, role: Role) -> PeakMemory:
    """Return the peak of the policy's or the critic's update, without the other models."""
    peak = find_step_peak(_partition_alone(plan, role))
    return peak if role == "policy" else peak._replace(location=f"{role}'s {peak.location}")


def list_idle_states(plan: ResolvedPlan) -> list[dict[Role, ModelStateBytes]]:
    """Return the states that each model has between updates, on a GPU of each pipeline rank."""
    jobs = {role: _partition_alone(plan, role) for role in trained_roles(plan)}
    states_by_rank = []
    for rank in range(plan.parallelism.pipeline):
        states = {role: rank_state_bytes(job, rank) for role, job in jobs.items()}
        if frees_gradients(plan):
            states = {role: sizes._replace(gradients=0.0) for role, sizes in states.items()}
        reference_bytes = reference_weight_bytes(plan, jobs["policy"].stages, rank)
        states["reference"] = ModelStateBytes(reference_bytes, 0.0, 0.0)
        states_by_rank.append(states)
    return states_by_rank


def _partition_alone(plan: ResolvedPlan, role: Role) -> ScheduledPlan:
    """Partition a trained model as if the job had no other."""
    if role != "policy":
        return _partition_role(plan, role)
    training = plan.training.with_derived(objective="grpo", reference_model=False)
    source = plan.source.model_copy(update={"training": training})
    return partition_plan(replace(plan, source=source))


def _partition_role(plan: ResolvedPlan, role: Role) -> ScheduledPlan:
    policy = partition_plan(plan)
    role_plan, stages = get_role_stages(plan, policy.stages, role)
    return ScheduledPlan(role_plan, policy.cost_model, stages, ())
