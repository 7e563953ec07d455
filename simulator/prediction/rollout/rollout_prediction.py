"""Predict one RL step of a plan with `[rollout]`: generation, scoring, updates and weight sync."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from math import ceil
from statistics import fmean
from typing import NamedTuple

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.engines.continuous_batching import GeneratorTotals
from rehearsal.simulator.engines.rollout_schemes import SchemeOutcome, TrainerTimes, simulate_scheme
from rehearsal.simulator.planning.precision.low_precision import peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.post_training_passes import scoring_roles, trained_roles
from rehearsal.simulator.prediction.results.flops_utilization import forward_flop
from rehearsal.simulator.prediction.results.prediction import Prediction, RolloutPrediction
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.rollout.generators import (
    GeneratorLayout,
    build_generators,
    get_rollout,
    lay_out_generators,
)
from rehearsal.simulator.prediction.rollout.lengths import draw_response_lengths
from rehearsal.simulator.prediction.rollout.memory import RolloutMemory, find_rollout_memory
from rehearsal.simulator.prediction.rollout.micro_batches import (
    MicroBatches,
    form_micro_batches,
    mean_attended_length,
)
from rehearsal.simulator.prediction.rollout.record import (
    IdleShares,
    Phases,
    TrainerPhases,
)
from rehearsal.simulator.prediction.rollout.site_bytes import count_rl_site_bytes
from rehearsal.simulator.prediction.rollout.trainer import (
    build_update_plan,
    list_sample_lengths,
    time_trainer_phases,
)
from rehearsal.simulator.prediction.rollout.weight_sync import WeightSync, estimate_weight_sync
from rehearsal.simulator.prediction.verdict import judge_status
from rehearsal.units import Flop, Seconds

_MIN_ASYNCHRONOUS_STEPS = 8


class TrainerStep(NamedTuple):
    """The trainer's side of an RL step; `RolloutRecord` describes the fields."""

    micro_batches: MicroBatches
    update: Prediction
    memory: RolloutMemory
    phases: TrainerPhases
    weight_sync: WeightSync
    times: TrainerTimes


def predict_rollout(
    plan: ResolvedPlan, predict_update: Callable[[ResolvedPlan], Prediction], seed: int
) -> Prediction:
    """Predict one RL step; `predict_update` predicts one optimizer step of the trainer."""
    rollout = get_rollout(plan)
    layout = lay_out_generators(plan)
    lengths_by_step = draw_response_lengths(rollout, seed)
    sample_lengths = list_sample_lengths(plan, lengths_by_step)
    trainer_step = predict_trainer(plan, sample_lengths, predict_update, seed)
    micro_batches, update, memory, trainer, sync, times = trainer_step
    outcome, generator_totals = simulate_rl_steps(plan, layout, lengths_by_step, times)
    record = RolloutPrediction(
        resolved=plan,
        phases=Phases(outcome.generation_time, *times),
        idle=_find_idle_shares(plan, layout, outcome, times),
        memory=memory,
        outcome=outcome,
        generators=layout,
        generator_totals=generator_totals,
        micro_batches=micro_batches,
        update=update,
        trainer=trainer,
        weight_sync=sync,
        site_bytes=count_rl_site_bytes(plan, update, sync),
        sample_length=fmean(sample_lengths),
        sample_flop=_count_sample_flop(plan, sample_lengths),
    )
    return _build_prediction(record)


def predict_trainer(
    plan: ResolvedPlan,
    sample_lengths: Sequence[int],
    predict_update: Callable[[ResolvedPlan], Prediction],
    seed: int,
) -> TrainerStep:
    """Predict the scoring passes, the updates and the weight sync of an RL step."""
    micro_batches = form_micro_batches(plan, sample_lengths)
    update = predict_update(build_update_plan(plan, micro_batches))
    memory = find_rollout_memory(plan)
    trainer = time_trainer_phases(plan, update, micro_batches, memory)
    sync = estimate_weight_sync(plan, update.job.resolved, memory, seed)
    times = TrainerTimes(sum(trainer.scoring.values()), sum(trainer.updates.values()), sync.time)
    return TrainerStep(micro_batches, update, memory, trainer, sync, times)


def simulate_rl_steps(
    plan: ResolvedPlan,
    layout: GeneratorLayout,
    lengths_by_step: Sequence[Sequence[int]],
    times: TrainerTimes,
    max_generators: int | None = None,
) -> tuple[SchemeOutcome, GeneratorTotals]:
    """Simulate generators and trainer in their steady state, with each step's response lengths.

    Args:
        max_generators: Simulate only this many generators, on representative responses.
    """
    rollout = get_rollout(plan)
    num_steps = len(lengths_by_step)
    num_warmup_steps = rollout.max_staleness
    if rollout.has_in_flight_updates:
        # The first `period` batches start at once, so the step time oscillates with that period.
        period = rollout.max_staleness + 1
        num_steps = period * ceil(max(num_steps, _MIN_ASYNCHRONOUS_STEPS) / period)
        num_warmup_steps = 2 * period
    generators = build_generators(
        rollout, layout, lengths_by_step, num_warmup_steps + num_steps, max_generators
    )
    outcome = simulate_scheme(
        generators,
        times,
        max_staleness=rollout.max_staleness,
        has_in_flight_updates=rollout.has_in_flight_updates,
        is_colocated=not rollout.gpus,
        num_steps=num_steps,
        num_warmup_steps=num_warmup_steps,
    )
    return outcome, sum((generator.totals for generator in generators), GeneratorTotals())


def _mean_busy_time(plan: ResolvedPlan, layout: GeneratorLayout, outcome: SchemeOutcome) -> Seconds:
    """Return the mean busy time per step over all generators, including any without responses."""
    rollout = get_rollout(plan)
    num_responses = rollout.num_generated_prompts * rollout.samples_per_prompt
    return outcome.mean_busy_time * min(num_responses / layout.count, 1.0)


def _find_idle_shares(
    plan: ResolvedPlan, layout: GeneratorLayout, outcome: SchemeOutcome, times: TrainerTimes
) -> IdleShares:
    busy_time = _mean_busy_time(plan, layout, outcome)
    busy_times = [busy_time + times.weight_sync, sum(times)]
    if not get_rollout(plan).gpus:  # colocated: each GPU does the work of both
        busy_times = [busy_time + sum(times)] * 2
    return IdleShares(*(max(1 - time / outcome.step_time, 0.0) for time in busy_times))


def _count_sample_flop(plan: ResolvedPlan, sample_lengths: Sequence[int]) -> Flop:
    """Return the model FLOP per trained sample of generation, scoring and the updates."""
    model = plan.built_model
    shard = ShardSpec(
        samples=fmean(sample_lengths) / model.tokens_per_sample,
        attended_fraction=mean_attended_length(sample_lengths) / model.tokens_per_sample,
    )
    forward = backward = 0.0
    for layer, count in model.layer_counts.items():
        work = ShardSpec(samples=1) if layer.is_vision else shard
        forward += count * layer.forward_flop(work)
        backward += count * layer.backward_flop(work)
    policy_flop = forward_flop(plan, "policy")
    relative_flop = {role: forward_flop(plan, role) / policy_flop for role in scoring_roles(plan)}
    num_forwards = get_rollout(plan).oversampling + sum(relative_flop.values())
    num_updates = sum(relative_flop[role] for role in trained_roles(plan))
    return num_forwards * forward + num_updates * (forward + backward)


def _build_prediction(record: RolloutPrediction) -> Prediction:
    """Return the RL step's `Prediction`; fields that it does not change describe one update."""
    plan = record.resolved
    update = record.update
    step_time = record.outcome.step_time
    device = plan.built_cluster.device
    num_gpus = plan.cluster.num_devices
    peak = record.memory.peak
    samples_per_s = record.section.num_samples / step_time
    peak_rate = num_gpus * peak_flops(device, plan.training.precision)
    mfu = record.sample_flop * samples_per_s / peak_rate
    update_fraction = (
        record.num_updates * update.step_time_s / step_time * plan.world_size / num_gpus
    )
    fits = peak.breakdown.total <= device.memory and record.generators.fits
    return replace(
        update,
        status=judge_status(plan, is_oom=not fits),
        step_time_s=step_time,
        samples_per_s=samples_per_s,
        tokens_per_s=samples_per_s * record.sample_length,
        mfu=mfu,
        hfu=mfu + (update.hfu - update.mfu) * update_fraction,
        world_size=num_gpus,
        memory_peak_bytes=peak.breakdown.total,
        memory=peak.breakdown,
        memory_rank=peak.rank,
        memory_when=peak.location,
        breakdown=_build_breakdown(record),
        provenance={**update.provenance, "plan_sha256": plan.source.content_hash},
        rollout=record,
    )


def _build_breakdown(record: RolloutPrediction) -> Breakdown:
    """Return the step's components, averaged over all GPUs.

    Scoring time is split among the components in the same proportions as an update.
    """
    plan = record.resolved
    phases = record.phases
    layout = record.generators
    num_gpus = plan.cluster.num_devices
    totals = record.generator_totals
    sync = record.weight_sync
    training_time = (phases.logprob_s + phases.update_s) * plan.world_size / num_gpus
    training_scale = training_time / record.update.step_time_s
    parts = {name: training_scale * time for name, time in asdict(record.update.breakdown).items()}
    # A decode iteration can overlap the start of the weight sync; count that time only once.
    busy_time = min(
        _mean_busy_time(plan, layout, record.outcome), record.outcome.step_time - sync.time
    )
    scale = busy_time / totals.busy_time * layout.count * layout.tp_size / num_gpus
    compute_time = totals.busy_time - totals.communication_time - totals.host_time
    parts["compute_s"] += scale * compute_time + sync.copy_time
    parts["exposed_communication_s"] += scale * totals.communication_time + sync.communication_time
    parts["host_s"] += scale * totals.host_time + sync.host_time
    parts["host_copies_s"] += sync.offload_time
    parts["synchronization_s"] += max(record.outcome.step_time - sum(parts.values()), 0.0)
    return Breakdown(**parts)
