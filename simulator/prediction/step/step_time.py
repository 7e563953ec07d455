"""When a step begins and ends, from when its ops did."""

from __future__ import annotations

from rehearsal.simulator.engines.graph import Times
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.topologies.units import Seconds


def step_time(job: Job, times: Times) -> Seconds:
    """Time from the start of a step to that of the next [s].

    With all ranks meeting at its end, that is the end of its last op. If they never
    meet (post-validation), the next step begins on a rank while others are still at
    this one, and the rank that is busy longest sets the pace.
    """
    if not job.plan.training.post_validation:
        return max(times.end)
    begins = step_begins(job, times)
    ends = [0.0] * len(begins)
    for ranks, end in zip(job.workload.outline.ranks, times.end, strict=True):
        for rank in ranks:
            ends[rank] = max(ends[rank], end)
    return max(end - begin for begin, end in zip(begins, ends, strict=True))


def step_begins(job: Job, times: Times) -> tuple[Seconds, ...]:
    """Start of the step on each rank [s]."""
    ranks = len(job.workload.roles)
    if not job.plan.training.post_validation:
        return (0.0,) * ranks
    begins = [float("inf")] * ranks
    for of_op, ready in zip(job.workload.outline.ranks, times.ready, strict=True):
        for rank in of_op:
            begins[rank] = min(begins[rank], ready)
    return tuple(begins)
