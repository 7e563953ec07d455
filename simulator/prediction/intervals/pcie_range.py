"""How much a prediction depends on a PCIe host that nobody has measured.

Hosts with the same GPUs differ more than sixfold in nccl-tests. A job's interval is therefore
widened to include its predicted times on a fast and on a slow host.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.pcie_hosts import host_bandwidth_range
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_runs
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.pricing.scheduled_plan import ScheduledPlan
from rehearsal.simulator.pricing.transport import crosses_unmeasured_pcie
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

NO_RANGE: tuple[Ratio, Ratio] = (1.0, 1.0)
"""The range of a prediction that does not depend on the host."""


def transfer_time_range(cluster: Cluster, profile: Profile) -> tuple[Ratio, Ratio]:
    """Return the intra-node transfer time on a fast and a slow host, relative to a typical one."""
    runs = get_calibration_runs(profile, cluster.device)
    if not crosses_unmeasured_pcie(cluster, profile) or (runs and "site.fabric" in runs.names):
        return NO_RANGE
    slow, fast = host_bandwidth_range()
    return max(1 / fast, cluster.fabric.efficiency), 1 / slow  # no host exceeds the line rate


def step_time_range(job: ScheduledPlan) -> tuple[Ratio, Ratio]:
    """Return the step time on a fast and on a slow host, relative to a typical one."""
    profile = job.profile
    factors = transfer_time_range(job.cluster, profile)
    if factors == NO_RANGE:
        return NO_RANGE
    typical, fast, slow = (
        step_time_with_profile(
            job.resolved, replace(profile, fabric_slowdown=factor * profile.fabric_slowdown)
        )
        for factor in (1.0, *factors)
    )
    return fast / typical, slow / typical
