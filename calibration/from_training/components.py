"""The components of a site that each run can show, with their priors from the table of unknowns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from math import exp, hypot, log
from typing import NamedTuple, get_args

from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.facts import describe_training
from rehearsal.simulator.prediction.intervals.measured_unknowns import narrow_unknown
from rehearsal.simulator.prediction.intervals.sensitivity import get_link_parameter, link_parameters
from rehearsal.simulator.prediction.intervals.table import Unknown, select_unknowns
from rehearsal.simulator.profiles.slowdowns import default_parameter_values, slowdown_parameters
from rehearsal.simulator.profiles.step_components import (
    EAGER_PARAMETERS,
    PHASE_PARAMETERS,
    KernelClass,
    list_scaled_parameters,
)
from rehearsal.simulator.timing.assumed_rates import has_assumed_rate
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.effective_link_rates import weigh_site_losses
from rehearsal.units import Ratio

NETWORKS = ("network", "tcp")
LINKS = (*NETWORKS, "wan", "wan_latency", "nvlink", "fabric")

_ALL_PHASES = "rl"  # a step time cannot tell the phases apart; this is also its row of the table
_END_DEVIATIONS = 1.645  # of a 90 % range
_MIN_DEVIATION = 0.1
_SOFTWARE_DEVIATION = 0.4  # assumed, for the phases of RL and the backend's eager code
_MIN_PARAMETER = 0.5
_MAX_CHANGE = 3.0  # in log time, like the next
_MAX_LINK_CHANGE = 8.0


class Component(NamedTuple):
    """A part of the step whose speed the fit finds.

    Its *change* is the log of a factor on its time, relative to an uncalibrated prediction.

    Fields:
        name: A key of `[cluster.slowdowns]`, or `rl` for all phases.
        runs: The indices of the runs that can show it.
        fast, slow: The standard deviation of a change in each direction, before any run.
        start: The log factor that an uncalibrated prediction has and one with runs lacks.
        share: How much of `site.network` applies to the runs' NICs.
    """

    name: str
    runs: tuple[int, ...]
    fast: float
    slow: float
    start: float = 0.0
    share: Ratio = 1.0

    @property
    def keys(self) -> tuple[str, ...]:
        """Its keys of `[cluster.slowdowns]`."""
        return tuple(PHASE_PARAMETERS) if self.name == _ALL_PHASES else (self.name,)

    @property
    def bounds(self) -> tuple[float, float]:
        """The most that it can change in each direction."""
        if self.name != "network":
            return -_MAX_CHANGE, _MAX_LINK_CHANGE if self.name in LINKS else _MAX_CHANGE
        return log(self._scale(_MIN_PARAMETER)) - self.start, _MAX_LINK_CHANGE

    def to_slowdown(self, change: float) -> Ratio:
        """Return the value of its keys at a change."""
        factor = exp(self.start + change)
        if self.name != "network":
            return factor
        usual = default_parameter_values()["site.network"]
        slowdown = factor * (1 + self.share * (usual - 1))
        return max(1 + (slowdown - 1) / self.share, _MIN_PARAMETER) / usual

    def _scale(self, parameter: float) -> Ratio:
        """Return the factor on a NIC's time per byte at a value of `site.network`."""
        usual = default_parameter_values()["site.network"]
        return (1 + self.share * (parameter - 1)) / (1 + self.share * (usual - 1))


def list_components(
    runs: Sequence[MeasuredTimes], uncalibrated: Sequence[MeasuredTimes]
) -> list[Component]:
    """Return what the runs can show, except for what their profile states.

    Args:
        uncalibrated: The same runs, with a profile that has none.
    """
    indices_by_name: dict[str, list[int]] = {}
    for index, run in enumerate(runs):
        for name in _iter_shown(run):
            indices_by_name.setdefault(name, []).append(index)
    stated = runs[0].plan.profile.stated_parameters
    components = []
    for name, indices in indices_by_name.items():
        largest = max(indices, key=lambda index: runs[index].plan.world_size)
        component = Component(name, tuple(indices), *_find_prior(name, uncalibrated[largest]))
        if not any(stated.keys() & list_scaled_parameters(key) for key in component.keys):
            components.append(_place(component, runs[largest].plan, uncalibrated[largest].plan))
    return components


def _iter_shown(run: MeasuredTimes) -> Iterator[str]:
    plan = run.plan
    record = run.record
    if count_sites(plan.cluster) > 1:
        yield from ("wan", "wan_latency")
    if plan.source.rollout:
        yield from PHASE_PARAMETERS if record.phases_s else [_ALL_PHASES]
        if record.phases_s and record.network:
            yield get_link_parameter(plan.built_cluster.network).removeprefix("site.")
        return
    yield "compute"
    yield from (name for name in get_args(KernelClass) if name in run.names)
    if not record.is_profiled:  # a profiler slows the host
        yield "host"
    if plan.training.offloads:
        yield from ("cpu_optimizer", "host_copy")
    if not record.is_one_rank:
        yield from sorted(
            name.removeprefix("site.") for name in link_parameters(plan.built_cluster)
        )


def _find_prior(name: str, run: MeasuredTimes) -> tuple[float, float]:
    """Add up the rows that vary a component. Without one, take its spread between sites."""
    is_eager_code = run.record.is_backend and f"site.{name}" in EAGER_PARAMETERS
    if name in PHASE_PARAMETERS or is_eager_code:
        return _SOFTWARE_DEVIATION, _SOFTWARE_DEVIATION
    targets = {name, f"site.{name}"}
    rows = [
        narrow_unknown(row, run.plan)
        for row in select_unknowns(describe_training(run.prediction))
        if _varies(row, targets)
    ]
    if not rows:
        between = slowdown_parameters()[f"site.{name}"].between
        return between, between
    fast = hypot(*(log(row.fast) for row in rows)) / _END_DEVIATIONS
    slow = hypot(*(log(row.slow) for row in rows)) / _END_DEVIATIONS
    return max(fast, _MIN_DEVIATION), max(slow, _MIN_DEVIATION)


def _varies(row: Unknown, targets: Collection[str]) -> bool:
    is_all_phases = row.name == _ALL_PHASES and _ALL_PHASES in targets
    return is_all_phases or any(target in targets for target in row.varies)


def _place(component: Component, plan: ResolvedPlan, uncalibrated: ResolvedPlan) -> Component:
    """Start a component where predictions without runs have it.

    Those assume NCCL's known rate on some links, and faster GH200 in a small node.
    """
    cluster = plan.built_cluster
    if component.name == "compute":
        return component._replace(start=log(uncalibrated.profile.in_step / plan.profile.in_step))
    if component.name != "network" or get_link_parameter(cluster.network) != "site.network":
        return component
    component = component._replace(share=weigh_site_losses(cluster.network, plan.profile))
    if not has_assumed_rate(cluster, uncalibrated.profile):
        return component
    ratio = node_bandwidth(cluster, plan.profile) / cluster.network.nccl_rate
    return component._replace(start=log(ratio))
