"""Put a cluster and its profile at one end of an unknown, without changing any op."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.planning.hardware.cluster_builder import with_bus_bandwidth
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.expert_shard import estimate_router_imbalance
from rehearsal.simulator.prediction.intervals.sensitivity import LINK_PARAMETERS
from rehearsal.simulator.prediction.intervals.shared_fabric import build_shared_link
from rehearsal.simulator.prediction.intervals.table import Unknown
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.step_components import COMPONENT_PARAMETERS
from rehearsal.simulator.timing.cache import override_profile
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.simulator.timing.plan_profile import PROFILE_FIELDS_BY_PARAMETER
from rehearsal.topologies.bus_bandwidths import BusBandwidths
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Ratio

_LINK_TARGETS = frozenset({*LINK_PARAMETERS, "shared fabric"})


class Hardware(NamedTuple):
    """What the times of ops depend on."""

    cluster: Cluster
    profile: Profile


class Variation(NamedTuple):
    """A change of some `targets`, as the table names them, by a factor or a share."""

    targets: tuple[str, ...]
    value: float

    @property
    def changes_links(self) -> bool:
        """Whether it changes the times of messages on their links."""
        return not _LINK_TARGETS.isdisjoint(self.targets)

    @property
    def changes_kernels(self) -> bool:
        """Whether it changes anything else."""
        return not _LINK_TARGETS.issuperset(self.targets)

    def apply(self, hardware: Hardware) -> Hardware:
        """Return the changed hardware."""
        for target in self.targets:
            hardware = _vary(target, self.value, hardware)
        return hardware


class Slowdowns(NamedTuple):
    """A factor on the time of each of some parameters, such as `site.compute`, and a new rate."""

    factors: tuple[tuple[str, Ratio], ...]
    bus_bandwidth: BusBandwidths = ()

    @property
    def changes_links(self) -> bool:
        """Whether it changes the times of messages on their links."""
        return bool(self.bus_bandwidth) or any(name in _LINK_TARGETS for name, _ in self.factors)

    @property
    def changes_kernels(self) -> bool:
        """Whether it changes anything else."""
        return any(name not in _LINK_TARGETS for name, _ in self.factors)

    def apply(self, hardware: Hardware) -> Hardware:
        """Return the changed hardware."""
        cluster, profile = hardware
        for name, factor in self.factors:
            profile = _scale_parameter(name, factor, profile)
        if self.bus_bandwidth and not cluster.network.bus_bandwidth:
            network = with_bus_bandwidth(cluster.network, self.bus_bandwidth, cluster.nics_per_node)
            cluster = replace(cluster, network=network)
        return Hardware(cluster, profile)


HardwareChange = Variation | Slowdowns


def build_variation(unknown: Unknown, end: float, plan: ResolvedPlan | None = None) -> Variation:
    """Return the change that an unknown makes at one end; a collective has no `plan`."""
    if plan is not None and "router" in unknown.varies:
        end = _compare_loads(plan, end)
    return Variation(tuple(unknown.varies), end)


def _vary(target: str, value: float, hardware: Hardware) -> Hardware:
    cluster, profile = hardware
    if target == "shared fabric":
        network = build_shared_link(cluster, profile, share=value)
        return Hardware(replace(cluster, network=network), profile)
    if target == "router":
        return Hardware(cluster, override_profile(profile, expert_load=value))
    factor = _to_factor(target, value, hardware)
    if target == "site.network":  # the parameter itself spares slow links
        return Hardware(
            cluster, override_profile(profile, rdma_factor=factor * profile.rdma_factor)
        )
    return Hardware(cluster, _scale_parameter(target, factor, profile))


def _to_factor(parameter: str, end: Ratio, hardware: Hardware) -> Ratio:
    """Return the factor on a parameter at an end, within the line rate of its link."""
    cluster, profile = hardware
    if parameter == "site.fabric":
        return max(end, cluster.fabric.efficiency)
    if parameter == "site.host_copy":  # copies already have the rate of their link
        return max(end, 1.0)
    if parameter != "site.tcp" or not cluster.network.uses_sockets:
        return end
    # The end is a factor on the host's time per byte, which matters little on a slow link.
    host_rate = cluster.network.socket_rate
    link_rate = nic_bandwidth(cluster.network, profile)
    rate = min(link_rate, host_rate)
    if end < 1:
        return rate / min(link_rate, host_rate / end)
    return 1 + (end - 1) * rate / host_rate


def _scale_parameter(parameter: str, factor: Ratio, profile: Profile) -> Profile:
    if parameter in COMPONENT_PARAMETERS:
        name = parameter.removeprefix("site.")
        value = factor * getattr(profile.components, name)
        return override_profile(profile, components=profile.components._replace(**{name: value}))
    names = PROFILE_FIELDS_BY_PARAMETER[parameter]
    return override_profile(profile, **{name: factor * getattr(profile, name) for name in names})


def _compare_loads(plan: ResolvedPlan, spread_factor: Ratio) -> Ratio:
    """Return the busiest rank's load with another spread of the experts' loads ÷ the usual one."""
    model = plan.built_model
    ep_size = plan.shard_spec.experts.ep_size
    varied = estimate_router_imbalance(model, ep_size, spread_factor)
    return varied / estimate_router_imbalance(model, ep_size)
