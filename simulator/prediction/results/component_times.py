"""The predicted time of each component of a step, as a profiler trace would measure it."""

from __future__ import annotations

from collections import defaultdict

from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation
from rehearsal.simulator.prediction.results.kernel_classes import (
    coarsen_classes,
    kernel_class_times,
)
from rehearsal.simulator.prediction.results.step_breakdown import compute_breakdown
from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.workload import HostTask, Message, OverlappedMessage
from rehearsal.simulator.profiles.step_components import TimedComponent
from rehearsal.simulator.timing.host_rates import estimate_host_rates
from rehearsal.units import Seconds


def predict_component_times(step: StepExtrapolation) -> dict[TimedComponent, Seconds]:
    """Return the time per step of each component that a step has, averaged over GPUs.

    `step` is `Prediction.rounds`. `collectives` and `host_copy` are transfer times, overlapped or
    not. `host` is the time in which a GPU waits for launches.
    """
    return step.extrapolate_totals(_sum_component_times)


def _sum_component_times(job: Job, timeline: Timeline) -> dict[TimedComponent, Seconds]:
    times: dict[TimedComponent, Seconds] = defaultdict(float)
    times.update(coarsen_classes(kernel_class_times(job)).items())
    sim_ranks = job.workload.sim_ranks
    num_gpus = sum(sim_rank.multiplicity for sim_rank in sim_ranks)
    rates = estimate_host_rates(job.cluster, job.profile)
    for sequence, ranks, num_ops in job.workload.iter_calls():
        num_calls = num_ops * sum(sim_ranks[rank].multiplicity for rank in ranks) / num_gpus
        for leaf, _, count, cost_model, _ in job.iter_timed_items(sequence, num_calls):
            item = leaf.message if isinstance(leaf, OverlappedMessage) else leaf
            if isinstance(item, Message):
                times["collectives"] += count * cost_model.message_time(item)
            elif isinstance(item, HostTask) and item.kind in {"update", "copy"}:
                times["host_copy"] += (
                    count * (item.d2h_bytes + item.h2d_bytes) / rates.copy_bandwidth
                )
                times["cpu_optimizer"] += (
                    count * item.host_bytes_accessed / rates.optimizer_bandwidth
                )
    return {**times, "host": max(compute_breakdown(timeline).host_s, 0.0)}
