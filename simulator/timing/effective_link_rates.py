"""Effective latencies and bandwidths of links, from a calibration profile."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from math import inf

from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.simulator.timing.link_latency import resolve_latency
from rehearsal.topologies import catalogue
from rehearsal.topologies.bus_bandwidths import BusBandwidths
from rehearsal.topologies.hardware import RDMA_KINDS, Link
from rehearsal.units import BytesPerSecond, Count, Ratio, Seconds

_NVLINK = "nvlink"
_GPU_LINK_KINDS = frozenset({_NVLINK, "xgmi"})

_GENERIC_RDMA_FIT = "rdma"  # every profile has this entry, for links without their own fit


def get_link_fit(link: Link, profile: Profile) -> LinkFit:
    """Return a link's latencies and efficiency, with the plan's latency and the site's losses."""
    return _adapt_fit(_find_fit(link, profile), link, profile)


def _find_fit(link: Link, profile: Profile) -> LinkFit:
    """Return a link's calibrated latencies and efficiency, or those of its data sheet.

    An uncalibrated NIC borrows the latencies of a calibrated RDMA link, because data sheets omit
    the library's overhead, and has at most the efficiency that collectives reach on all such links.
    """
    fit = profile.links.get(_fit_name(link, profile))
    if fit is None and link.is_nic:
        fit = _borrow_rdma_fit(link, profile)
    if fit is not None:
        return fit
    latency = link.data_sheet_latency
    return LinkFit(efficiency=link.efficiency, start=latency, hop=latency, transfer=latency)


def _adapt_fit(fit: LinkFit, link: Link, profile: Profile) -> LinkFit:
    fit = resolve_latency(link, profile).apply_to(fit)
    return _apply_site_slowdown(fit, link, profile)


def get_ring_step(link: Link, profile: Profile) -> Seconds:
    """Return the ring step that the plan, or else the profile, states; 0 if neither does."""
    fit = profile.links.get(link.name)
    return link.ring_step or (fit.ring_step if fit else 0.0)


def get_flight_time(link: Link, profile: Profile) -> Seconds:
    """Return the part of a send's latency during which the sender can go on."""
    return resolve_latency(link, profile).send_flight_time(_find_fit(link, profile).transfer)


def get_bus_bandwidths(link: Link, profile: Profile) -> BusBandwidths:
    """Return the bus bandwidths that the plan, or else the profile, states or assumes."""
    if not link.bus_bandwidth and link.name in profile.assumed_rates:
        rate = profile.assumed_rates[link.name] / profile.rdma_factor
        return ((inf, rate),)  # on any number of nodes
    fit = profile.links.get(link.name)
    return link.bus_bandwidth or (fit.bus_bandwidth if fit else ())


def _apply_site_slowdown(fit: LinkFit, link: Link, profile: Profile) -> LinkFit:
    """Change a link's benchmarked efficiency to what the cluster achieves in training."""
    if link.min_efficiency:
        return replace(fit, efficiency=maximum(fit.efficiency, link.min_efficiency))
    slowdown = site_slowdown(link, profile)
    if link.bandwidth < profile.measured_line_rate and link.is_nic:
        efficiency = max(fit.efficiency / slowdown, _cap_measured_rate(fit, link, profile))
        return replace(fit, efficiency=efficiency)
    return fit if slowdown == 1 else replace(fit, efficiency=fit.efficiency / slowdown)


def _cap_measured_rate(fit: LinkFit, cable: Link, profile: Profile) -> Ratio:
    """Return the efficiency of a slower cable than the measured NICs', as in a graph or a WAN.

    Its line rate caps the measured rate. It does not get the NICs' share of that line rate.
    """
    nic = replace(cable, bandwidth=profile.measured_line_rate)
    measured_rate = fit.efficiency * nic.bandwidth / site_slowdown(nic, profile)
    usual_slowdown = min(profile.network_slowdown, default_parameter_values()["site.network"])
    usual = replace(profile, network_slowdown=usual_slowdown, tcp_slowdown=1.0)
    efficiency = min(cable.efficiency, profile.links[_GENERIC_RDMA_FIT].efficiency)
    return min(measured_rate / cable.bandwidth, efficiency / site_slowdown(cable, usual))


def site_slowdown(link: Link, profile: Profile) -> Ratio:
    """Return a link's time per byte in training over that in benchmarks."""
    if get_bus_bandwidths(link, profile):  # they replace the assumption about the site
        return 1.0
    network_slowdown = 1 + weigh_site_losses(link, profile) * (profile.network_slowdown - 1)
    if link.kind in RDMA_KINDS:
        return network_slowdown * profile.rdma_factor
    if link.uses_sockets and link.name not in profile.links:  # TCP crosses the same switches
        return network_slowdown * profile.tcp_slowdown
    if link.kind == _NVLINK:
        return profile.nvlink_slowdown
    return profile.tcp_slowdown if link.kind == "tcp" else profile.fabric_slowdown


def weigh_site_losses(link: Link, profile: Profile) -> Ratio:
    """Return the share of a site's losses that a NIC has.

    They were fitted on fast networks; a slow one nears its line rate. A benchmark may show that a
    link is slower than its name.
    """
    line_rate = link.bandwidth
    is_fitted = profile.measured_line_rate and f"links.{link.name}" in profile.stated
    if is_fitted and any(network.is_absolute for network in profile.networks):
        share = profile.links[link.name].efficiency / profile.links[_GENERIC_RDMA_FIT].efficiency
        line_rate = min(line_rate, share * profile.measured_line_rate)
    return min(line_rate / profile.fast_network, 1.0)


def _fit_name(link: Link, profile: Profile) -> str:
    """Return the link name under which the calibration profile holds this link's fit.

    An NVLink may use the fit of another width: an A800 has eight of an A100's twelve NVLinks, with
    the same protocols on each. xGMI links of different rates share a fit too.
    """
    if link.name in profile.links or link.kind not in _GPU_LINK_KINDS:
        return link.name
    return _find_first_link({link.kind}, profile.links) or link.name


def _borrow_rdma_fit(link: Link, profile: Profile) -> LinkFit | None:
    """Adapt the fit of an RDMA link to an uncalibrated NIC; TCP adds the kernel's latency."""
    names = list(profile.links)
    if link.uses_sockets:  # the user's benchmark of RDMA says nothing about TCP
        benchmarked = {network.link for network in profile.networks}
        names = [name for name in names if name not in benchmarked]
    fit = profile.links.get(_find_first_link(RDMA_KINDS, names) or _GENERIC_RDMA_FIT)
    if fit is None:
        return None
    efficiency = link.efficiency
    generic_fit = profile.links.get(_GENERIC_RDMA_FIT)
    if generic_fit and link.num_cables == 1:  # a NIC; Gaudi's intra-node ports keep their own
        efficiency = minimum(efficiency, generic_fit.efficiency)
    kernel_latency = link.data_sheet_latency if link.uses_sockets else 0.0
    extra_latency = kernel_latency + maximum(2 * link.plugin_latency, link.long_latency)
    return replace(
        fit,
        efficiency=efficiency,
        nics=inf,
        algorithms=(),
        start=fit.start + kernel_latency,
        hop=fit.hop + extra_latency,
        transfer=fit.transfer + extra_latency,
    )


def _find_first_link(kinds: Collection[str], fit_names: Iterable[str]) -> str:
    """Return the first of `fit_names` that is a link of one of `kinds`; empty if none."""
    catalogue_links = catalogue.link_names()  # host memory may be fitted but is not among them
    calibrated_names = (name for name in fit_names if name in catalogue_links)
    return next((name for name in calibrated_names if catalogue.get_link(name).kind in kinds), "")


def get_protocol_fits(link: Link, profile: Profile) -> list[LinkFit]:
    """Return a link's calibrated constants for each protocol, the default one first."""
    fit_name = _fit_name(link, profile)
    extra_fits = (
        _adapt_fit(fit, link, profile)
        for name, fit in profile.links.items()
        if name.startswith(f"{fit_name}.")
    )
    return [get_link_fit(link, profile), *extra_fits]


def nic_bandwidth(link: Link, profile: Profile, line_rate: BytesPerSecond = 0.0) -> BytesPerSecond:
    """Return one link's bandwidth for large messages, before the limits of connections and hosts.

    Args:
        line_rate: Replaces the link's own, as for an edge of a graph file.
    """
    link = replace(link, bandwidth=line_rate) if line_rate else link
    return large_message_bandwidth(get_link_fit(link, profile), link)


def large_message_bandwidth(fit: LinkFit, link: Link) -> BytesPerSecond:
    """Return min(efficiency · bandwidth, window / latency) for one link.

    At most one window of bytes can be in flight.
    """
    rate = fit.efficiency * link.bandwidth
    if fit.window == float("inf"):
        return rate
    return minimum(rate, fit.window / link.latency) if link.latency else rate


def usable_link_fraction(link: Link, num_ranks: Count) -> Ratio:
    """Return the fraction of a device's direct links that stay in its group."""
    return minimum(maximum(num_ranks - 1, 1), link.num_cables) / link.num_cables


def intra_node_link_fraction(link: Link, num_ranks: Count, num_nodes: Count) -> Ratio:
    """Return that fraction for a group's ranks on one node. A lone rank sends only to its NICs."""
    is_alone = num_nodes > 1 and num_ranks < 2 * num_nodes
    return 1.0 if is_alone else usable_link_fraction(link, num_ranks / num_nodes)
