"""Prepare an RL plan's task, and check and combine what its ranks report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from math import ceil
from statistics import fmean
from typing import Any

from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.calibration.torch_engine.measurement import RolloutMeasurement, RunMeasurement
from rehearsal.calibration.torch_engine.rl.task import RolloutReport, RolloutTask
from rehearsal.calibration.torch_engine.training_task import (
    build_comm_table,
    build_task,
    layer_ranges,
)
from rehearsal.simulator.engines.rollout_schemes import TrainerTimes
from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.planning.objectives import has_reference
from rehearsal.simulator.prediction.results.prediction import RolloutPrediction
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.simulator.prediction.rollout.lengths import draw_response_lengths
from rehearsal.simulator.prediction.rollout.record import Phases


def build_rollout_task(
    record: RolloutPrediction, *, steps: int, warm_up: int, is_timed: bool, **task_fields: Any
) -> RolloutTask:
    """Build the task of a predicted RL plan; `task_fields` are those of its `TrainingTask`."""
    job, rollout = record.update.job, record.section
    if rollout.has_in_flight_updates:  # batches arrive in bursts, so whole cycles are timed
        period = rollout.max_staleness + 1
        steps = period * ceil(steps / period)
    warm_up = max(warm_up, record.run.num_warmup_steps)
    update = build_task(job, steps=steps, warm_up=warm_up, **task_fields)
    reference_stages = (
        get_role_stages(job.resolved, job.stages, "reference")[1]
        if has_reference(job.resolved.training)
        else ()
    )
    return RolloutTask(
        plan=record.resolved,
        update=replace(update, all_reduce_specs=()),  # their groups would span the generators
        reference_layer_ranges=layer_ranges(reference_stages),
        response_lengths=draw_response_lengths(rollout, update.seed),
        num_buckets=max((each.calls for each in record.weight_sync.collectives), default=1),
        target_times=TrainerTimes(*record.phases[1:]) if is_timed else None,
    )


def aggregate_rollout_reports(
    task: RolloutTask, reports: Sequence[RolloutReport], backend: str
) -> RunMeasurement:
    """Combine the reports of all ranks into one measurement.

    Raises:
        RunError: A sample was too stale, or a generator's weights differ from the trainer's.
    """
    rollout, first, timed = get_rollout(task.plan), reports[0], slice(task.update.warm_up, -1)
    _check_weights(reports)
    if (worst := max(map(max, first.staleness))) > rollout.max_staleness:
        raise RunError(
            f"a sample was {worst} steps old, above the bound of {rollout.max_staleness}"
        )
    generation = max(
        fmean(each.generation_times[timed]) for each in reports if each.generation_times
    )
    trainer_times = map(fmean, zip(*first.trainer_times[timed], strict=True))
    gaps = [each.logprob_gap for each in reports if each.logprob_gap is not None]
    rank_reports = [each.rank_report for each in reports]
    losses = zip(*(each.losses for each in rank_reports if each.losses), strict=True)
    lengths = [n for step in task.response_lengths for n in step[: rollout.num_samples]]
    return RunMeasurement(
        step_times=first.rank_report.times[timed],
        warm_up=task.update.warm_up,
        world_size=len(reports),
        samples=rollout.num_samples,
        tokens=rollout.num_samples * (round(rollout.prompt_length) + fmean(lengths)),
        comm_table=build_comm_table(rank_reports),
        memory_peak_bytes=max(each.memory_peak for each in rank_reports),
        environment={**first.rank_report.environment, "backend": backend},
        losses=tuple(map(fmean, losses)),
        staleness=sum(first.staleness[timed], Counter()),
        rollout=RolloutMeasurement(
            rollout.scheme, Phases(generation, *trainer_times), max(gaps, default=None)
        ),
    )


def _check_weights(reports: Sequence[RolloutReport]) -> None:
    trainer_checksums = {item for each in reports for item in each.trainer_checksums.items()}
    for rank, report in enumerate(reports):
        if different := report.generator_checksums.items() - trainer_checksums:
            raise RunError(
                f"after a weight sync, {min(different)[0]} on the generator of rank {rank}"
                " differs from the trainer's"
            )
