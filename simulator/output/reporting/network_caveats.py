"""Say where a prediction does not take a measured or stated rate between nodes as it is."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.sections.network_defaults_from_profile import (
    list_benchmarked_networks,
)
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.prediction.intervals.shared_fabric import may_be_tree_rate
from rehearsal.simulator.profiles.measured_networks import FollowedRate, RateOutcome
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.connection_and_host_limits import crosses_unmeasured_pcie
from rehearsal.topologies.bus_bandwidths import exceeds_line_rate
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Ratio, format_quantity

MIN_TCP_LEAD: Ratio = 1.02
TCP_LEAD = "TCP's lead over RDMA on a long link rests on a model that no run has checked"

# They name nothing of the plan, so that a sweep gives each only once.
_OUTCOMES: dict[RateOutcome, str] = {
    "kept": "the measured {rate} per node is kept on NICs that could carry more; to scale it,"
    " state {keys} when you calibrate",
    "capped": "a lower line rate caps the measured {rate} per node; if this is the measured"
    " network, check link and nics_per_node",
    "scaled": "the measured {rate} per node is scaled up from {nics}, assuming that it grows as a"
    " typical site's does",
    "share": "the fit to {link} is taken as a share of any line rate; to keep the measured rate,"
    " calibrate again",
    "unused": "the fit to {link} does not apply to {other}, where a typical site is assumed",
}


def list_network_caveats(cluster: Cluster, profile: Profile | None) -> list[Finding]:
    """Return a warning for each measured or stated rate that a cluster's links do not keep."""
    caveats: list[tuple[str, str]] = []
    if profile:
        caveats += (("cluster.profile", text) for text in _iter_profile_caveats(cluster, profile))
    caveats += ((BUS_BANDWIDTH_KEY, text) for text in _iter_stated_rate_caveats(cluster, profile))
    return [Finding("warning", text, key=key) for key, text in caveats]


def _iter_profile_caveats(cluster: Cluster, profile: Profile) -> Iterator[str]:
    """Yield what a cluster's links have made of the rates of its profile."""
    fabrics = {network.link for network in profile.networks}
    fabrics -= {network.link for network in list_benchmarked_networks(profile)}
    if fabrics and cluster.gpus_per_node > 1 and cluster.fabric.name not in fabrics:
        yield f"the fit to {', '.join(sorted(fabrics))} is not of this link within a node"
    yield from _iter_rate_caveats(cluster, profile.followed_rates)
    if _may_count_latency_twice(cluster, profile):
        yield "the stated latency is added to the profile's runs; if they had it, state it in them"


def _may_count_latency_twice(cluster: Cluster, profile: Profile) -> bool:
    """Return whether runs may have taken a latency that only the plan states for a lower rate.

    Step times cannot tell. If the rate gave way to the latency, more latency would speed jobs up.
    """
    if cluster.num_nodes == 1 or cluster.network.latency_offset <= 0:
        return False
    if list_benchmarked_networks(profile) or cluster.network.bus_bandwidth:
        return False
    followed = (each.network for each in profile.followed_rates if each.outcome != "unused")
    return any(network.is_absolute and network.latency is None for network in followed)


def _iter_rate_caveats(cluster: Cluster, rates: tuple[FollowedRate, ...]) -> Iterator[str]:
    if cluster.num_nodes == 1:
        return
    if cluster.network.bus_bandwidth:
        if any(followed.network.is_absolute for followed in rates):
            yield f"{BUS_BANDWIDTH_KEY} replaces the profile's measured rate"
        return
    # The rate of a run includes that of a benchmark, and comes after it.
    by_outcome = {followed.outcome: followed for followed in rates}
    for outcome, (network, rate, _) in by_outcome.items():
        if outcome not in _OUTCOMES:
            continue
        nics = network.link
        if network.bandwidth:
            nics = format_quantity(network.bandwidth, "B/s")
        if network.nics_per_node:
            nics = f"{network.nics_per_node} x {nics}"
        keys = "nics_per_node" if network.is_line_rate_stated else "link and nics_per_node"
        rate_text = format_quantity(rate, "B/s")
        other = "other links"
        if network.is_absolute:
            other = "TCP" if cluster.network.uses_sockets else "RDMA"
        yield _OUTCOMES[outcome].format(
            other=other, rate=rate_text, keys=keys, nics=nics, link=network.link
        )


def _iter_stated_rate_caveats(cluster: Cluster, profile: Profile | None) -> Iterator[str]:
    """Yield a warning if a stated bus bandwidth may not be the rate of a cluster's wires."""
    link = cluster.network
    if cluster.num_nodes == 1 or not link.bus_bandwidth:
        return
    if exceeds_line_rate(link.bus_bandwidth, cluster.nics_per_node * link.bandwidth):
        yield (
            f"{BUS_BANDWIDTH_KEY} is more than a node's NICs carry, so their line rate caps it;"
            " check link and nics_per_node"
        )
    elif _exceeds_typical_host(cluster, profile or load_profile(cluster.device.profile)):
        yield (
            f"{BUS_BANDWIDTH_KEY} is more than a typical PCIe host carries, which caps it;"
            " if you measured it with all GPUs of each node, fit the log"
        )
    elif may_be_tree_rate(cluster) and cluster.num_nodes > 2:
        yield (
            f"if {BUS_BANDWIDTH_KEY} is from an all-reduce on two nodes, it may be a tree's, and"
            " twice the rate of the wire; state an all-gather's, or fit the log"
        )


def _exceeds_typical_host(cluster: Cluster, profile: Profile) -> bool:
    if not crosses_unmeasured_pcie(cluster, profile):
        return False
    limit = cluster.fabric.efficiency * cluster.fabric.bandwidth
    if fit := profile.links.get(cluster.network.name):
        limit = max(limit, fit.fabric_rate)
    return any(rate > limit for _, rate in cluster.network.bus_bandwidth)
