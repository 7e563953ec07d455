"""Peak memory of the device that is closest to running out, on heterogeneous nodes.

Each device type is checked against the pipeline ranks that its nodes hold, with its own
capacity, kernels and context size.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from rehearsal.simulator.planning.node_devices import has_other_devices, node_devices, on_device
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.parts import Peak
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.step.job import ScheduledPlan, staged
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio


class DevicePeak(NamedTuple):
    """Peak memory on one device type."""

    peak: Peak
    device: Device

    @property
    def share(self) -> Ratio:
        """Peak over capacity; above 1 the device is out of memory [1]."""
        return self.peak.parts.total / self.device.memory


def fullest_device(
    plan: Plan, profile: Profile | None = None, *, stops_at_oom: bool = False
) -> DevicePeak:
    """The device whose peak takes the largest share of its memory.

    Args:
        plan: with its micro-batch size set.
        profile: constants to use instead of each device's own.
        stops_at_oom: whether any rank that does not fit is answer enough.
    """
    peaks = []
    for job, ranks in jobs_by_device(plan, profile):
        device = job.cluster.device
        limit = device.memory if stops_at_oom else inf
        peaks.append(DevicePeak(step_peak(job, limit, ranks), device))
    return max(peaks, key=lambda each: each.share)


def jobs_by_device(
    plan: Plan, profile: Profile | None = None
) -> Iterator[tuple[ScheduledPlan, tuple[int, ...] | None]]:
    """The job on each device type, and the pipeline ranks there (None for all)."""
    cluster = plan.cluster
    if not has_other_devices(cluster):
        yield staged(plan, profile), None
        return
    names, degrees = node_devices(cluster), plan.parallelism.degrees
    ranks: dict[str, set[int]] = {}
    for rank in range(plan.parallelism.pipeline):
        for place in range(int(degrees.plane)):
            node = degrees.device(rank, place) // cluster.devices_per_node
            ranks.setdefault(names[node], set()).add(rank)
    for name, held in ranks.items():
        yield staged(on_device(plan, name), profile), tuple(sorted(held))
