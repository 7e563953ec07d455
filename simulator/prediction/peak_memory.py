"""Find the peak memory of a plan that has no schedule yet, and the GPU that is closest to OOM.

In a cluster with several GPU types, each is checked against the pipeline ranks on its nodes, with
its own capacity, kernels and CUDA context size.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from math import inf
from typing import NamedTuple

from rehearsal.simulator.memory.breakdown import PeakMemory
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.planning.hardware.node_devices import (
    has_mixed_devices,
    node_device_names,
    with_uniform_device,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.partitioning import add_schedule, partition_plan
from rehearsal.simulator.prediction.step.steady_state import iter_short_steps
from rehearsal.simulator.pricing.scheduled_plan import ScheduledPlan
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.units import Bytes, Ratio

_MAX_SHORT_STEPS = 2  # a peak that keeps moving is at the end of the step


def find_step_peak(
    partitioned_plan: ScheduledPlan, limit: Bytes = inf, ranks: tuple[int, ...] | None = None
) -> PeakMemory:
    """Return the peak GPU memory of an unscheduled plan, using few micro-batches if possible.

    It first tries shortened steps that still fill the pipeline. Their peak is returned if it
    exceeds `limit`, or if it is the same with fewer micro-batches.
    """
    partitioned_plan = partitioned_plan.with_schedule(())
    for shorter_step, short_step, _ in islice(iter_short_steps(partitioned_plan), _MAX_SHORT_STEPS):
        short_peak = find_peak(short_step, limit, ranks)
        is_over_limit = short_peak.breakdown.total > limit
        if is_over_limit or short_peak == find_peak(shorter_step, limit, (short_peak.rank,)):
            return short_peak
    return find_peak(add_schedule(partitioned_plan), limit, ranks)


class DevicePeak(NamedTuple):
    """The peak memory on one GPU type."""

    peak: PeakMemory
    device: Device

    @property
    def utilization(self) -> Ratio:
        """The peak memory as a fraction of the GPU's capacity; above 1 means out of memory."""
        return self.peak.breakdown.total / self.device.memory


def find_worst_device(plan: ResolvedPlan, *, stops_at_oom: bool = False) -> DevicePeak:
    """Return the GPU type whose peak takes the largest fraction of its memory.

    With `stops_at_oom`, the search ends at the first rank that does not fit.
    """
    peaks = []
    for job, ranks in iter_plans_by_device(plan):
        device = job.cluster.device
        memory_limit = device.memory if stops_at_oom else inf
        peaks.append(DevicePeak(find_step_peak(job, memory_limit, ranks), device))
    return max(peaks, key=lambda device_peak: device_peak.utilization)


def iter_plans_by_device(
    plan: ResolvedPlan,
) -> Iterator[tuple[ScheduledPlan, tuple[int, ...] | None]]:
    """Yield `(partitioned plan, pipeline ranks)` per GPU type; None means all ranks."""
    cluster = plan.cluster
    if not has_mixed_devices(cluster):
        yield partition_plan(plan), None
        return
    device_names = node_device_names(cluster)
    dims = plan.parallelism.parallel_dims
    ranks_by_device: dict[str, set[int]] = {}
    for rank in range(plan.parallelism.pipeline):
        for local_rank in range(int(dims.ranks_per_stage)):
            node = dims.device_index(rank, local_rank) // cluster.devices_per_node
            ranks_by_device.setdefault(device_names[node], set()).add(rank)
    for name, pipeline_ranks in ranks_by_device.items():
        # All nodes run one job, so the defaults must not be chosen again for each GPU type.
        device_plan = freeze_plan(with_uniform_device(plan.source, name), plan.explicit_profile)
        yield partition_plan(device_plan), tuple(sorted(pipeline_ranks))
