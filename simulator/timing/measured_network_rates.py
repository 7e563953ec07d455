"""Carry a measured rate from the network that it was measured on to that of a plan.

One rule holds for logs, benchmarks and runs. A measurement is an absolute rate:

1. What was only assumed of the measured network gives way to what the plan says, and the measured
   time stays. So stating a true fact after a fit does not count that fact twice.
2. A lower line rate caps the rate.
3. A higher line rate scales it, but only if the user named the line rate of the measurement.
4. RDMA says nothing about TCP, nor TCP about RDMA. Such a fit does not apply.

The result is a profile whose constants give that rate on the plan's network, so the cost model
needs to know none of this. `Profile.followed_rates` tells reports what happened.

If the assumed NICs cannot carry a measurement, the fit takes up to eight. `link_latency.py` has
the rule for latencies.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from math import ceil, inf, log
from typing import NamedTuple

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    count_measured_nics,
    list_benchmarked_networks,
    list_measured_networks,
)
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.measured_networks import (
    MIN_PLAUSIBLE_SHARE,
    FollowedRate,
    MeasuredNetwork,
    RateOutcome,
)
from rehearsal.simulator.profiles.profile import LinkFit, Profile, split_fit_name
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.simulator.timing.algorithm_selection import selected_algorithm_time
from rehearsal.simulator.timing.assumed_rates import (
    get_nccl_rate,
    has_assumed_rate,
    with_assumed_rate,
)
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.simulator.timing.collective_estimates import AllowedAlgorithms, default_algorithm
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.simulator.timing.effective_link_rates import weigh_site_losses
from rehearsal.simulator.timing.group_placement import build_axis_group
from rehearsal.topologies import catalogue
from rehearsal.topologies.bus_bandwidths import TREE_GAIN
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import BytesPerSecond, Ratio, Seconds

_NUM_ITERATIONS = 4
_UNNOTICED_CHANGE: Ratio = 1.03
_UNUSUAL_SHARE: Ratio = 1.5  # in either direction, of the usual rate


class _Nics(NamedTuple):
    """The keys of `[cluster.network]` that decide a node's line rate."""

    link: str
    nics_per_node: int
    bandwidth: BytesPerSecond


class _Source(NamedTuple):
    """One kind of measurement in a profile. Each function returns the profile for some NICs.

    Fields:
        fitted: With the constants as they were fitted.
        usual: Without this measurement.
        at_rate: With constants that give each node a rate.
    """

    fitted: Callable[[_Nics], Profile]
    usual: Callable[[_Nics], Profile]
    at_rate: Callable[[_Nics, BytesPerSecond], Profile]


def load_cluster_profile(cluster: ClusterSection) -> Profile:
    """Return the profile of a cluster that does not train, and so takes nothing from runs."""
    profile = load_profile(cluster.profile or load_device(cluster.device).profile)
    return with_assumed_rate(follow_measurements(profile, cluster, follows_runs=False), cluster)


def crosses_assumed_rate(cluster: ClusterSection) -> bool:
    """Return whether a plan's `[cluster]` has a link at its `nccl_rate`."""
    if get_nccl_rate(cluster) == inf:
        return False
    return has_assumed_rate(build_cluster(cluster), load_cluster_profile(cluster))


def follow_measurements(
    profile: Profile, cluster: ClusterSection, *, follows_runs: bool = True
) -> Profile:
    """Return the profile whose constants give a cluster the rates that were measured.

    Args:
        follows_runs: False if the site's parameters are not applied, as to a collective.
    """
    network = cluster.network
    if network is None or not (profile.networks or profile.calibration):
        return profile
    link = catalogue.get_link(network.link)
    if not link.is_nic:
        return profile
    nics = _Nics(link.name, network.nics_per_node, network.bandwidth or link.bandwidth)
    return _follow(IdentityKey(profile), cluster, nics, follows_runs)


@lru_cache(maxsize=128)  # the cost model's caches are keyed by the identity of the profile
def _follow(key: IdentityKey, cluster: ClusterSection, nics: _Nics, follows_runs: bool) -> Profile:
    if follows_runs and list_measured_networks(key.value):
        return _follow_measurements(key.value, cluster, nics)
    return _follow_benchmarks(key.value, cluster, nics)


def _follow_benchmarks(profile: Profile, cluster: ClusterSection, nics: _Nics) -> Profile:
    """Carry over the fits of `[links]`."""
    networks = list_benchmarked_networks(profile)
    if not networks:
        return profile
    measurement = _select_measurement(networks, cluster, nics)
    # The site's losses in training come on top of a benchmark's rate.
    fitted = measurement.adapt_to_fabric(measurement.adapt_to_slots(profile))
    fitted = replace(fitted, network_slowdown=1.0, tcp_slowdown=1.0)
    usual = load_profile("generic")
    source = _Source(lambda _: fitted, lambda _: usual, partial(measurement.move_fits, fitted))
    moved, followed = measurement.carry(source, nics)
    profile = replace(profile, followed_rates=(followed,))
    if followed.outcome == "unused" or not measurement.network.is_absolute:
        return profile
    link = measurement.build(nics).network
    return replace(
        profile,
        links=moved.links,
        link_benchmarks={link.name: measurement.network},
        stated=profile.stated | {f"links.{link.name}"},
        measured_line_rate=link.bandwidth,
    )


def _follow_measurements(profile: Profile, cluster: ClusterSection, nics: _Nics) -> Profile:
    """Carry over the site's factors on the network, which apply on top of any fit of `[links]`."""
    measurement = _select_measurement(list_measured_networks(profile), cluster, nics)
    usual = partial(_follow_benchmarks, _without_fitted_slowdowns(profile), cluster)

    def at_rate(nics: _Nics, rate: BytesPerSecond) -> Profile:
        return _solve_slowdown(usual(nics), measurement.build(nics), rate)

    source = _Source(partial(_follow_benchmarks, profile, cluster), usual, at_rate)
    moved, followed = measurement.carry(source, nics)
    if followed.outcome != "unused" and measurement.network.is_absolute:
        moved = replace(moved, measured_line_rate=build_cluster(cluster).network.bandwidth)
    return replace(moved, followed_rates=(*moved.followed_rates, followed))


class _Measurement:
    """A measured network, as nodes of a plan's cluster would have it."""

    def __init__(self, network: MeasuredNetwork, cluster: ClusterSection) -> None:
        self.network = network
        self._cluster = cluster
        device = load_device(cluster.device)
        num_nics = count_measured_nics(network, device, cluster.gpus_per_node)
        line_rate = network.bandwidth or catalogue.get_link(network.link).bandwidth
        self.nics = _Nics(network.link, num_nics, line_rate)

    def build(self, nics: _Nics) -> Cluster:
        """Return the measured nodes with some NICs."""
        network = NetworkSection().with_derived(**nics._asdict())
        return build_cluster(self._cluster.with_derived(nodes=self.network.nodes, network=network))

    def carry(self, source: _Source, planned: _Nics) -> tuple[Profile, FollowedRate]:
        """Apply the module's rule, and return the profile for the planned NICs."""
        rate = self._get_rate(source.fitted, self.nics)
        followed = partial(FollowedRate, self.network, rate)
        if planned == self.nics:
            return source.fitted(planned), followed("measured")
        if not self.network.is_absolute:
            return source.fitted(planned), followed(self._judge_share(source, planned))
        # An assumed link may have been of the other kind, unless that is far too slow.
        is_ruled_out = self.network.is_link_stated or rate > TREE_GAIN * _line_rate(planned)
        if is_ruled_out and not _is_same_transport(self.nics, planned):
            return source.usual(planned), followed("unused")
        known = self._correct_assumptions(planned)
        wire_rate = self._infer_wire_rate(source, known)
        known_rate = min(wire_rate, _line_rate(known))
        new_rate = self._change_line_rate(source, known_rate, known, planned)
        is_named = self.network.is_line_rate_stated
        is_all_stated = is_named and self.network.is_nic_count_stated
        has_headroom = _line_rate(planned) > min(_line_rate(self.nics), TREE_GAIN * wire_rate)
        outcome: RateOutcome = "measured"
        if new_rate < wire_rate / _UNNOTICED_CHANGE:
            outcome = "capped"
        elif is_named and _line_rate(planned) > _line_rate(known):
            outcome = "scaled"
        elif has_headroom and not is_all_stated:
            outcome = "kept"
        return source.at_rate(planned, new_rate), followed(outcome)

    def _get_rate(self, get_profile: Callable[[_Nics], Profile], nics: _Nics) -> BytesPerSecond:
        return node_bandwidth(self.build(nics), get_profile(nics), num_nodes=2)

    def _judge_share(self, source: _Source, planned: _Nics) -> RateOutcome:
        """Return whether a fit that is a share of the line rate matters for other NICs."""
        is_benchmark = self.network in source.fitted(planned).networks
        if is_benchmark and planned.link != self.nics.link:
            return "unused"
        rate = self._get_rate(source.fitted, planned)
        is_moved = rate != self._get_rate(source.fitted, self.nics)
        is_unusual = abs(log(rate / self._get_rate(source.usual, planned))) > log(_UNUSUAL_SHARE)
        return "share" if is_moved and is_unusual else "measured"

    def _correct_assumptions(self, planned: _Nics) -> _Nics:
        """Return the measured NICs, with the plan's values in place of those that were assumed."""
        link, num_nics, bandwidth = self.nics
        if not self.network.is_link_stated:
            link = planned.link
        if not self.network.is_line_rate_stated:
            bandwidth = planned.bandwidth
        elif self.network.bandwidth is None and link == planned.link:
            bandwidth = min(bandwidth, planned.bandwidth)  # the link may have been throttled
        if self.network.is_nic_count_stated:
            return _Nics(link, num_nics, bandwidth)
        if link == planned.link:
            return _Nics(link, planned.nics_per_node, bandwidth)
        # Another link may bring more NICs with it.
        return _Nics(link, min(num_nics, planned.nics_per_node), bandwidth)

    def _infer_wire_rate(self, source: _Source, known: _Nics) -> BytesPerSecond:
        """Return the rate at which the known NICs reproduce the measurement.

        It differs from the fitted rate if NCCL runs a tree on only one, or if latencies differ.
        """
        rate = fitted_rate = self._get_rate(source.fitted, self.nics)
        if self.network.size is None or known == self.nics:
            return rate
        is_far_below = rate < MIN_PLAUSIBLE_SHARE * _line_rate(self.nics)
        is_faster = known.link != self.nics.link and _line_rate(known) > _line_rate(self.nics)
        if is_far_below and is_faster:
            return rate  # a still faster link is a what-if
        measured_time = _time_collective(
            self.network, self.build(self.nics), source.fitted(self.nics)
        )
        cluster = self.build(known)
        for _ in range(_NUM_ITERATIONS):
            profile = source.at_rate(known, rate)
            excess = _time_collective(self.network, cluster, profile) / measured_time
            rate = excess * node_bandwidth(cluster, profile, num_nodes=2)
            rate = min(max(rate, fitted_rate / TREE_GAIN), fitted_rate * TREE_GAIN)
        return rate

    def _change_line_rate(
        self, source: _Source, rate: BytesPerSecond, known: _Nics, planned: _Nics
    ) -> BytesPerSecond:
        """Return what becomes of a rate if the NICs that reached it are replaced."""
        ratio = _line_rate(planned) / _line_rate(known)
        usual_rate = self._get_rate(source.usual, planned)
        if ratio < 1:
            return min(rate, max(ratio * rate, usual_rate))
        if not self.network.is_line_rate_stated:
            return rate
        # The hosts' TCP stack and PCIe slots do not grow with the link.
        usual_gain = usual_rate / self._get_rate(source.usual, known)
        return rate * max(usual_gain, 1.0)

    def adapt_to_slots(self, profile: Profile) -> Profile:
        """Return the profile with the same rates on a device whose slots cap a NIC differently."""
        link = self.build(self.nics).network
        factor = (self.network.nic_rate or link.bandwidth) / link.bandwidth
        if factor == 1:
            return profile
        fits = {
            link.name + suffix: replace(fit, efficiency=min(factor * fit.efficiency, 1.0))
            for suffix, fit in _get_fits(profile, link).items()
        }
        return replace(profile, links={**profile.links, **fits})

    def adapt_to_fabric(self, profile: Profile) -> Profile:
        """Return the profile without the limit within nodes, if those had another device."""
        fit = profile.links.get(self.network.link)
        is_same_device = self.network.device == load_device(self._cluster.device).name
        if fit is None or fit.fabric_limit == inf or is_same_device:
            return profile
        links = {**profile.links, self.network.link: replace(fit, fabric_limit=inf)}
        return replace(profile, links=links)

    def move_fits(self, profile: Profile, nics: _Nics, rate: BytesPerSecond) -> Profile:
        """Return the profile with the measured link's protocols on other NICs, at a node's rate."""
        measured = self.build(self.nics)
        cluster = self.build(nics)
        link = cluster.network
        gain = rate / node_bandwidth(measured, profile, num_nodes=2)
        fits = _get_fits(profile, measured.network)
        was_used = min(fits[""].nics, measured.nics_per_node)
        num_used = cluster.nics_per_node
        if fits[""].nics < inf:  # further NICs stay idle, unless the rate needs them
            num_used = min(num_used, max(was_used, ceil(rate / link.bandwidth)))
        factor = gain * was_used * measured.network.bandwidth / (num_used * link.bandwidth)
        links = {
            name: fit for name, fit in profile.links.items() if split_fit_name(name)[0] != link.name
        }
        for suffix, fit in fits.items():
            links[link.name + suffix] = replace(
                fit,
                efficiency=min(factor * fit.efficiency, 1.0),
                nics=num_used if fit.nics < inf else inf,
                bus_bandwidth=tuple((n, max(gain, 1.0) * each) for n, each in fit.bus_bandwidth),
            )
        return replace(profile, links=links)


def _select_measurement(
    networks: Sequence[MeasuredNetwork], cluster: ClusterSection, planned: _Nics
) -> _Measurement:
    """Return the measurement whose NICs are most like the plan's, on the most nodes."""

    def distance(measurement: _Measurement) -> tuple[float, ...]:
        nics = measurement.nics
        return (
            nics != planned,
            nics.link != planned.link,
            not _is_same_transport(nics, planned),
            not measurement.network.is_absolute,
            abs(log(_line_rate(nics) / _line_rate(planned))),
            -measurement.network.nodes,
        )

    return min((_Measurement(network, cluster) for network in networks), key=distance)


def _line_rate(nics: _Nics) -> BytesPerSecond:
    return nics.nics_per_node * nics.bandwidth


def _is_same_transport(first: _Nics, second: _Nics) -> bool:
    return (
        catalogue.get_link(first.link).uses_sockets == catalogue.get_link(second.link).uses_sockets
    )


def _time_collective(network: MeasuredNetwork, cluster: Cluster, profile: Profile) -> Seconds:
    assert network.size is not None
    dims = ParallelDims(tensor=1, data=cluster.num_devices, pipeline=1)
    group = build_axis_group("data", dims, cluster, profile)
    algorithm = default_algorithm(network.pattern, cluster, profile)
    allowed = AllowedAlgorithms(algorithm, offered=profile.algorithms)
    return selected_algorithm_time(network.pattern, network.size, group, allowed)


def _get_fits(profile: Profile, link: Link) -> dict[str, LinkFit]:
    """Return a link's protocols by the suffix of their names, which is empty for the first."""
    return {
        name.removeprefix(link.name): fit
        for name, fit in profile.links.items()
        if split_fit_name(name)[0] == link.name
    }


def _without_fitted_slowdowns(profile: Profile) -> Profile:
    """Return the profile with the factors on the network that it had before its runs."""
    usual = {**default_parameter_values(), **profile.stated_parameters}
    fitted = {**usual, **profile.parameters}
    return replace(
        profile,
        network_slowdown=profile.network_slowdown * usual["site.network"] / fitted["site.network"],
        tcp_slowdown=profile.tcp_slowdown * usual["site.tcp"] / fitted["site.tcp"],
    )


def _solve_slowdown(profile: Profile, cluster: Cluster, rate: BytesPerSecond) -> Profile:
    """Return the profile with the site's factor at which a cluster's nodes send at a rate."""
    weight = weigh_site_losses(cluster.network, profile)
    usual_rate = node_bandwidth(cluster, profile, num_nodes=2)
    profile = replace(profile, is_throttled=_UNNOTICED_CHANGE * rate < usual_rate)
    for _ in range(_NUM_ITERATIONS):
        excess = node_bandwidth(cluster, profile, num_nodes=2) / rate
        if cluster.network.uses_sockets:
            profile = replace(profile, tcp_slowdown=excess * profile.tcp_slowdown)
        else:
            slowdown = excess * (1 + weight * (profile.network_slowdown - 1))
            profile = replace(profile, network_slowdown=max(1 + (slowdown - 1) / weight, 1.0))
    return profile
