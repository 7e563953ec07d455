"""Compute only the step time of a plan, without the rest of a prediction."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.data_loading import data_loader_wait
from rehearsal.simulator.prediction.results.extrapolation import (
    JobTimeline,
    StepExtrapolation,
    defer_step,
    extrapolate_long_step,
)
from rehearsal.simulator.prediction.results.timeline import Timeline, build_timeline
from rehearsal.simulator.prediction.step.job import Job, lower_and_time
from rehearsal.simulator.prediction.step.nic_contention import nic_wait_time
from rehearsal.simulator.prediction.step.partitioning import add_schedule, partition_plan
from rehearsal.simulator.prediction.step.sampled_step import (
    MAX_GPUS_ALWAYS_ROUTED,
    can_sample_messages,
    partition_with_sampled_messages,
)
from rehearsal.simulator.prediction.step.simulated_step import SimulatedStep, run_ops
from rehearsal.simulator.prediction.step.steady_state import find_steady_state
from rehearsal.simulator.prediction.step.unequal_nodes import (
    can_split_by_replicas,
    split_by_replicas,
)
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Ratio, Seconds


class TimedStep(NamedTuple):
    """A simulated step, and its waits for shared NICs and for the data loader.

    Fields:
        step: The job and its timeline.
        extrapolation: The short steps that it is extrapolated from, or the step itself.
        nic_wait: Time that messages queue for shared NICs.
        input_wait: Time spent waiting for the data loader.
        classes: The step of each class of unequal replicas, as in `StepExtrapolation`.
    """

    step: JobTimeline
    extrapolation: StepExtrapolation
    nic_wait: Seconds
    input_wait: Seconds
    classes: tuple[tuple[TimedStep, Ratio], ...] = ()

    @property
    def step_time(self) -> Seconds:
        """The step time, including the waits for shared NICs and for the data loader."""
        return self.step[1].step_time + self.nic_wait + self.input_wait


def time_step(
    partitioned: ScheduledPlan,
    run_job: Callable[[Job], SimulatedStep] = run_ops,
    *,
    seed: int = 0,
    is_folded: bool = True,
    may_extrapolate: bool = True,
) -> TimedStep:
    """Simulate a step's time, extrapolating from a few micro-batches in a steady pipeline."""

    def simulate_timeline(job: Job) -> Timeline:
        return build_timeline(job, run_job(job).times)

    plan = partitioned.resolved
    if plan.has_unequal_replicas and is_folded and can_split_by_replicas(plan):
        classes = []
        for replicas, job in split_by_replicas(partitioned):
            step = time_step(job, run_job, seed=seed, may_extrapolate=may_extrapolate)
            classes.append((step, len(replicas.replicas) / plan.parallelism.data))
        return _join_classes(partitioned, classes, simulate_timeline, seed)
    if is_folded and may_extrapolate:
        steady = find_steady_state(partitioned, run_job, seed=seed)
        if steady is not None:
            return _add_stalls(*extrapolate_long_step(partitioned, steady, simulate_timeline, seed))
    job = lower_and_time(
        add_schedule(partitioned), is_folded=is_folded, seed=seed, may_merge=may_extrapolate
    )
    return time_full_step(job, simulate_timeline(job))


@lru_cache(maxsize=4)
def time_balanced_step(plan: ResolvedPlan) -> TimedStep:
    """Return the analytical `time_step` of a plan, once for its balancing and its prediction.

    A large graph of equal nodes is only sampled. Its prediction routes the chosen split alone.
    """
    is_large = plan.world_size > MAX_GPUS_ALWAYS_ROUTED
    if is_large and can_sample_messages(plan) and not plan.cluster.has_unequal_nodes:
        return time_step(partition_with_sampled_messages(plan, seed=0))
    return time_step(partition_plan(plan))


def _join_classes(
    partitioned: ScheduledPlan,
    classes: list[tuple[TimedStep, Ratio]],
    run_job: Callable[[Job], Timeline],
    seed: int,
) -> TimedStep:
    """Return the step of a whole job, which lasts as long as that of its slowest replicas."""
    classes = sorted(classes, key=lambda entry: -entry[0].step_time)
    slowest, _ = classes[0]
    _, timeline = slowest.step
    shares = tuple((step.extrapolation, share) for step, share in classes)
    return slowest._replace(
        step=defer_step(partitioned, run_job, seed, timeline.step_time),
        extrapolation=replace(slowest.extrapolation, classes=shares),
        classes=tuple(classes),
    )


def time_full_step(job: Job, step_timeline: Timeline) -> TimedStep:
    """Add the NIC and data loader waits to a step in which every op was simulated."""
    step = (job, step_timeline)
    return _add_stalls(step, StepExtrapolation(step, step, 0))


def _add_stalls(step: JobTimeline, extrapolation: StepExtrapolation) -> TimedStep:
    job, step_timeline = step
    nic_stall = nic_wait_time(extrapolation.longer[0], step_timeline.step_time)
    # The loader also prefetches during the NIC stall, so that stall comes first.
    input_wait = data_loader_wait(job.resolved, step_timeline.step_time + nic_stall)
    return TimedStep(step, extrapolation, nic_stall, input_wait)
