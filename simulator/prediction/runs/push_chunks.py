"""The gradient buckets that a worker pushes during its backward pass, in a few chunks.

One event per bucket would make a run of many workers too slow, so consecutive buckets form a chunk.
A chunk's push starts when its first bucket is ready. Its buckets would be pulled while the rest of
it is still being pushed, so all but the last of them join the pull of the chunk before. Pulls thus
lag pushes by one bucket, however large the chunks are.

Limits: a slow node's buckets are ready as long before the end of its step as any other node's.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from rehearsal.simulator.lowering.data_parallel.gradient_buckets import assign_buckets
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.topologies.units import Bytes, Ratio, Seconds

_MAX_CHUNK_FRACTION = 1 / 3


class PushChunk(NamedTuple):
    """Consecutive gradient buckets, and the parameters that are pulled once they are applied.

    Fields:
        position: Its place among the chunks of one push.
        lead_time: How long before the end of the worker's step it is ready.
        push_fraction, pull_fraction: Its share of all gradients and of all parameters.
    """

    position: int = 0
    lead_time: Seconds = 0.0
    num_buckets: int = 1
    push_fraction: Ratio = 1.0
    pull_fraction: Ratio = 1.0


class _Bucket(NamedTuple):
    lead_time: Seconds
    size: Bytes


def list_push_chunks(job: Job) -> tuple[PushChunk, ...]:
    """Return the chunks in which a worker with the local step `job` pushes its gradients."""
    # The servers run the optimizer, so no push waits for the worker's own update.
    updates = (timing for sequence, timing in job.timings.items() if sequence.phase == "optimizer")
    update_time = float(max((timing.device_time for timing in updates), default=0.0))
    if not job.resolved.synchronization.overlap:
        return (PushChunk(lead_time=update_time),)
    buckets = sorted(_iter_buckets(job), key=attrgetter("lead_time"), reverse=True)
    total_size = sum(bucket.size for bucket in buckets)
    groups = _group_buckets(buckets, _MAX_CHUNK_FRACTION * total_size)
    return tuple(
        PushChunk(
            position,
            update_time + group[0].lead_time,
            len(group),
            sum(bucket.size for bucket in group) / total_size,
            sum(bucket.size for bucket in (group[-1], *next_group[:-1])) / total_size,
        )
        for position, (group, next_group) in enumerate(zip(groups, [*groups[1:], []], strict=True))
    )


def _iter_buckets(job: Job) -> Iterator[_Bucket]:
    """Yield every stage's buckets, each with the rest of its stage's last backward pass."""
    for lowered in job.stages:
        passes = lowered.passes_per_layer()
        buckets_by_layer = assign_buckets(job.resolved, lowered.stage.layers[::-1])
        timings = {
            id(layer): job.cost_model.items_timing(layer.backward, "backward")
            for layer, _ in lowered.layer_passes
        }
        remaining_time = 0.0
        stage_buckets: list[_Bucket] = []
        for layer, buckets in zip(passes, reversed(buckets_by_layer), strict=True):
            stage_buckets += (_Bucket(remaining_time, bucket.size) for bucket in reversed(buckets))
            remaining_time += float(
                max(timings[id(layer)].device_time, timings[id(layer)].host_time)
            )
        yield from reversed(stage_buckets)


def _group_buckets(buckets: list[_Bucket], max_size: Bytes) -> list[list[_Bucket]]:
    """Group consecutive buckets. The first and last stay alone, as they are the most exposed."""
    groups: list[list[_Bucket]] = []
    group_size = 0.0
    for index, bucket in enumerate(buckets):
        if index in {0, 1, len(buckets) - 1} or group_size + bucket.size > max_size:
            groups.append([])
            group_size = 0.0
        groups[-1].append(bucket)
        group_size += bucket.size
    return groups
