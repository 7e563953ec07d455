"""Derive the start and the duration of a training step from its ops' start and end times."""

from __future__ import annotations

from rehearsal.simulator.engines.op_graph import OpTimes
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.units import Seconds


def step_time(job: Job, times: OpTimes) -> Seconds:
    """Return the time from the start of a step to the start of the next [s].

    That is the end of the last op. With `training.post_validation`, ranks do not synchronize before
    the optimizer, so steps overlap and the rank that takes longest sets the time.
    """
    if not job.resolved.training.post_validation:
        return max(times.end)
    starts = step_start_times(job, times)
    ends = [0.0] * len(starts)
    for ranks, end in zip(job.workload.op_table.ranks, times.end, strict=True):
        for rank in ranks:
            ends[rank] = max(ends[rank], end)
    return max(end - start for start, end in zip(starts, ends, strict=True))


def step_start_times(job: Job, times: OpTimes) -> tuple[Seconds, ...]:
    """Return the start time of the step on each rank [s]."""
    num_ranks = len(job.workload.sim_ranks)
    if not job.resolved.training.post_validation:
        return (0.0,) * num_ranks
    starts = [float("inf")] * num_ranks
    for op_ranks, ready in zip(job.workload.op_table.ranks, times.ready, strict=True):
        for rank in op_ranks:
            starts[rank] = min(starts[rank], ready)
    return tuple(starts)
