"""The gradient buckets that a worker pushes during its backward pass, in a few chunks.

One event per bucket would make a simulation of many workers too slow, so consecutive buckets form a
chunk. A chunk's push starts when its first bucket is ready. Its buckets would be pulled while the
rest of it is still being pushed, so all but the last of them join the pull of the chunk before.
Pulls thus lag pushes by one bucket, however large the chunks are.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from rehearsal.simulator.lowering.data_parallel.gradient_buckets import assign_buckets
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.units import Count, Ratio, Seconds

_MAX_CHUNK_FRACTION = 1 / 3


class PushChunk(NamedTuple):
    """Consecutive gradient buckets, and the parameters that are pulled once they are applied.

    Fields:
        position: Its place among the chunks of one push.
        lead_time: How long before the end of the median worker's step it is ready. For other
            workers, it is in proportion to their compute time.
        push_fraction, pull_fraction: Its share of all gradients and of all parameters.
    """

    position: int = 0
    lead_time: Seconds = 0.0
    num_buckets: int = 1
    push_fraction: Ratio = 1.0
    pull_fraction: Ratio = 1.0
    is_last: bool = True


class PushBucket(NamedTuple):
    """A gradient bucket, and how long before the end of the worker's step it is ready."""

    lead_time: Seconds
    size: Count  # in parameters


def list_push_buckets(job: Job) -> list[PushBucket]:
    """Return the buckets of a worker with the local step `job`, in the order of their pushes."""
    # The servers run the optimizer, so no push waits for the worker's own update.
    updates = (timing for sequence, timing in job.timings.items() if sequence.phase == "step")
    update_time = float(max((timing.device_time for timing in updates), default=0.0))
    if not job.resolved.synchronization.overlap:
        return [PushBucket(update_time, job.model.parameters)]
    return sorted(_iter_buckets(job, update_time), key=attrgetter("lead_time"), reverse=True)


def list_push_chunks(job: Job) -> tuple[PushChunk, ...]:
    """Return the chunks in which a worker with the local step `job` pushes its gradients."""
    buckets = list_push_buckets(job)
    total_size = sum(bucket.size for bucket in buckets)
    groups = _group_buckets(buckets, _MAX_CHUNK_FRACTION * total_size)
    return tuple(
        PushChunk(
            position,
            group[0].lead_time,
            len(group),
            sum(bucket.size for bucket in group) / total_size,
            sum(bucket.size for bucket in (group[-1], *next_group[:-1])) / total_size,
            not next_group,
        )
        for position, (group, next_group) in enumerate(zip(groups, [*groups[1:], []], strict=True))
    )


def _iter_buckets(job: Job, update_time: Seconds) -> Iterator[PushBucket]:
    """Yield every stage's buckets. The rest of the stage's last backward pass follows each."""
    dtype_bytes = job.resolved.grad_dtype_bytes
    for lowered in job.stages:
        cost_model = _select_cost_model(job, lowered)
        layer_times: list[Seconds] = []
        for passes, count in lowered.layer_passes:
            timing = cost_model.items_timing(passes.backward, "backward")
            layer_times += [float(max(timing.device_time, timing.host_time))] * count
        lead_times = list(accumulate(layer_times[:-1], initial=update_time))
        buckets_by_layer = assign_buckets(job.resolved, lowered.stage.layers[::-1])
        for lead_time, buckets in zip(reversed(lead_times), buckets_by_layer, strict=True):
            yield from (PushBucket(lead_time, bucket.size / dtype_bytes) for bucket in buckets)


def _select_cost_model(job: Job, lowered: LoweredStage) -> CostModel:
    """Return the cost model of the slowest GPU that runs a stage."""
    if job.node_costs is None:
        return job.cost_model
    ranks = job.resolved.parallelism.placement[lowered.stage.index]
    sim_ranks = (rank for rank in job.workload.sim_ranks if rank.pipeline in ranks)
    models = (model for rank in sim_ranks for _, model, _ in job.list_gpus(rank))
    return max(models, key=lambda model: model.sequence_timing(lowered.sequences["B"]).device_time)


def _group_buckets(buckets: list[PushBucket], max_size: Count) -> list[list[PushBucket]]:
    """Group consecutive buckets. The first and last stay alone, as they are the most exposed."""
    groups: list[list[PushBucket]] = []
    group_size = 0.0
    for index, bucket in enumerate(buckets):
        if index in {0, 1, len(buckets) - 1} or group_size + bucket.size > max_size:
            groups.append([])
            group_size = 0.0
        groups[-1].append(bucket)
        group_size += bucket.size
    return groups
