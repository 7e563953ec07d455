"""Prepare an RL plan's task, and check and combine what its ranks report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from math import ceil
from statistics import fmean
from typing import Any

from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.measuring.measurement import (
    ExecutionMeasurement,
    RolloutMeasurement,
)
from rehearsal.calibration.backend.rl.task import RolloutReport, RolloutTask
from rehearsal.calibration.backend.training.training_task import (
    build_comm_table,
    build_task,
    layer_ranges,
)
from rehearsal.simulator.engines.rollout_schemes import TrainerTimes
from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.planning.post_training.objectives import has_reference
from rehearsal.simulator.prediction.results.prediction import RolloutPrediction
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.simulator.prediction.rollout.lengths import draw_response_lengths
from rehearsal.simulator.prediction.rollout.record import Phases


def build_rollout_task(
    prediction: RolloutPrediction, *, steps: int, warm_up: int, is_timed: bool, **task_fields: Any
) -> RolloutTask:
    """Build the task of a predicted RL plan; `task_fields` are those of its `TrainingTask`."""
    job = prediction.update.job
    rollout = prediction.section
    if rollout.has_in_flight_updates:  # batches arrive in bursts, so whole cycles are timed
        period = rollout.max_staleness + 1
        steps = period * ceil(steps / period)
    warm_up = max(warm_up, prediction.outcome.num_warmup_steps)
    update = build_task(job, steps=steps, warm_up=warm_up, **task_fields)
    reference_stages = (
        get_role_stages(job.resolved, job.stages, "reference")[1]
        if has_reference(job.resolved.training)
        else ()
    )
    return RolloutTask(
        plan=prediction.resolved,
        update=replace(update, all_reduce_specs=()),  # their groups would span the generators
        reference_layer_ranges=layer_ranges(reference_stages),
        response_lengths=draw_response_lengths(rollout, update.seed),
        num_buckets=max(
            (collective.calls for collective in prediction.weight_sync.collectives), default=1
        ),
        target_times=TrainerTimes(*prediction.phases[1:]) if is_timed else None,
    )


def aggregate_rollout_reports(
    task: RolloutTask, reports: Sequence[RolloutReport], backend: str
) -> ExecutionMeasurement:
    """Combine the reports of all ranks into one measurement.

    Raises:
        ExecutionError: A sample was too stale, or a generator's weights differ from the trainer's.
    """
    rollout = get_rollout(task.plan)
    rank0_report = reports[0]
    timed_steps = slice(task.update.warm_up, -1)  # the last step records collectives instead
    _check_weights(reports)
    if (max_staleness := max(map(max, rank0_report.staleness))) > rollout.max_staleness:
        raise ExecutionError(
            f"a sample was {max_staleness} steps old, above the bound of {rollout.max_staleness}"
        )

    # Generation takes as long as its slowest rank. The trainer's phases are those of rank 0.
    generation = max(
        fmean(report.generation_times[timed_steps]) for report in reports if report.generation_times
    )
    trainer_times = map(fmean, zip(*rank0_report.trainer_times[timed_steps], strict=True))
    gaps = [report.logprob_gap for report in reports if report.logprob_gap is not None]
    rank_reports = [report.rank_report for report in reports]
    losses_by_rank = [report.losses for report in rank_reports if report.losses]
    losses_by_step = zip(*losses_by_rank, strict=True)
    lengths = [n for step in task.response_lengths for n in step[: rollout.num_samples]]
    return ExecutionMeasurement(
        step_times=rank0_report.rank_report.times[timed_steps],
        warm_up=task.update.warm_up,
        world_size=len(reports),
        samples=rollout.num_samples,
        tokens=rollout.num_samples * (round(rollout.prompt_length) + fmean(lengths)),
        comm_table=build_comm_table(rank_reports),
        memory_peak_bytes=max(
            report.allocated_peak or report.memory_peak for report in rank_reports
        ),
        memory_allocated_bytes=max(report.allocated_peak or 0 for report in rank_reports) or None,
        environment={**rank0_report.rank_report.environment, "backend": backend},
        losses=tuple(map(fmean, losses_by_step)),
        staleness=sum(rank0_report.staleness[timed_steps], Counter()),
        rollout=RolloutMeasurement(
            rollout.scheme, Phases(generation, *trainer_times), max(gaps, default=None)
        ),
    )


def _check_weights(reports: Sequence[RolloutReport]) -> None:
    trainer_checksums = {item for report in reports for item in report.trainer_checksums.items()}
    for rank, report in enumerate(reports):
        if different := report.generator_checksums.items() - trainer_checksums:
            raise ExecutionError(
                f"after a weight sync, {min(different)[0]} on the generator of rank {rank}"
                " differs from the trainer's"
            )
