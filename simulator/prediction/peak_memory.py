"""Find the peak memory of a plan that has no schedule yet, and the GPU that is closest to OOM.

In a cluster with several GPU types, each is checked against the pipeline ranks on its nodes, with
its own capacity, kernels and CUDA context size.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import lru_cache
from itertools import islice
from math import inf
from operator import attrgetter
from typing import NamedTuple

from rehearsal.simulator.memory.breakdown import PeakMemory
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.planning.hardware.replica_classes import find_replica_classes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.partitioning import (
    add_schedule,
    balance_stages_by_time,
    partition_plan,
)
from rehearsal.simulator.prediction.step.steady_state import iter_short_steps
from rehearsal.simulator.prediction.step.unequal_nodes import build_device_plan
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes, Ratio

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
    return select_worst_device(find_device_peaks(plan, stops_at_oom=stops_at_oom).values())


def select_worst_device(peaks: Iterable[DevicePeak]) -> DevicePeak:
    """Return the peak that takes the largest fraction of its GPU's memory."""
    first, *others = peaks
    return max(first, *others, key=attrgetter("utilization")) if others else first


def find_device_peaks(plan: ResolvedPlan, *, stops_at_oom: bool = False) -> dict[str, DevicePeak]:
    """Return the highest peak on each GPU type, by its name. See `find_worst_device`."""
    if plan.has_unequal_replicas and not stops_at_oom:
        return _recall_device_peaks(plan)
    return _find_device_peaks(plan, stops_at_oom=stops_at_oom)


def _find_device_peaks(plan: ResolvedPlan, *, stops_at_oom: bool = False) -> dict[str, DevicePeak]:
    peaks: dict[str, DevicePeak] = {}
    for job, ranks in iter_plans_by_device(plan):
        device = job.cluster.device
        memory_limit = device.memory if stops_at_oom else inf
        peak = DevicePeak(find_step_peak(job, memory_limit, ranks), device)
        name = catalogue.resolve_device_name(job.resolved.cluster.device)
        peaks[name] = select_worst_device([peaks[name], peak]) if name in peaks else peak
    return peaks


# The balancing of a plan and its prediction need the same peaks.
_recall_device_peaks = lru_cache(maxsize=4)(_find_device_peaks)


def iter_plans_by_device(
    plan: ResolvedPlan,
) -> Iterator[tuple[ScheduledPlan, tuple[int, ...] | None]]:
    """Yield `(partitioned plan, pipeline ranks)` for each GPU type; None means all ranks.

    The plan has the most micro-batches that such a GPU runs at these ranks.
    """
    if not plan.has_unequal_replicas:
        yield partition_plan(plan), None
        return
    if plan.work_split is None:  # all GPU types must have the same stages
        blocks = balance_stages_by_time(plan, build_cost_model(plan))
        plan = replace(plan, work_split=WorkSplit(blocks))
    counts: dict[tuple[str, int], int] = defaultdict(int)
    for replicas in find_replica_classes(plan):
        for rank, shares in enumerate(replicas.kinds):
            for kind, _ in shares:
                key = (kind.device, rank)
                counts[key] = max(counts[key], replicas.num_microbatches)
    ranks_by_job: dict[tuple[str, int], list[int]] = defaultdict(list)
    for (name, rank), count in sorted(counts.items()):
        ranks_by_job[name, count].append(rank)
    for (name, count), ranks in ranks_by_job.items():
        device_plan = build_device_plan(plan, name).with_microbatch_count(count)
        yield partition_plan(device_plan), tuple(ranks)
