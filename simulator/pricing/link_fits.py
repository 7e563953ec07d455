"""What is a link worth under a profile: its protocols, latencies and long messages?"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from math import inf

from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.units import BytesPerSecond, Count, Ratio, parse_quantity

REMOTE = frozenset({"infiniband", "rdma"})
"""Kinds of links over which adapters read and write the memory of other nodes."""

_LANES = "nvlink"  # kind of links that devices have more or fewer of

_SEND_BUFFER = parse_quantity("4 MiB", "B")  # of TCP; Linux's net.ipv4.tcp_wmem
_GENERAL = "rdma"  # entry of every profile for those that were not fitted


def link_fit(link: Link, profile: Profile) -> LinkFit:
    """The profile's fit of a link, or its data sheet where there is none.

    A sheet's latency is that of the wire. What a library adds to it between nodes is as
    on a link of the same kind that was fitted, or else what NCCL reckons with. A plan's
    own latency replaces the sheet's: a fit's times move by the difference.
    """
    fitted = profile.links.get(_fitted_name(link, profile))
    if fitted is None and link.kind in REMOTE and (likely := _likely(profile)):
        added = maximum(2 * link.plugin_latency, link.long_latency)
        fitted = replace(
            likely,
            efficiency=link.efficiency,
            nics=inf,
            algorithms=(),
            hop=likely.hop + added,
            transfer=likely.transfer + added,
        )
    if fitted is None:
        latency = link.latency
        fit = LinkFit(efficiency=link.efficiency, start=latency, hop=latency, transfer=latency)
        return _in_training(fit, link, profile)
    return _in_training(_moved(fitted, link), link, profile)


def _in_training(fit: LinkFit, link: Link, profile: Profile) -> LinkFit:
    """A benchmark's fit with the bandwidth that the site achieves in training."""
    slowdown = profile.fabric_slowdown
    if link.kind in REMOTE:
        # A site's losses were fitted on fast networks; a slow one nears its line rate.
        speed = min(link.bandwidth / profile.fast_network, 1.0)
        slowdown = 1 + speed * (profile.network_slowdown - 1)
    elif link.kind == _LANES:
        slowdown = profile.nvlink_slowdown
    elif link.kind == "tcp":
        slowdown = profile.tcp_slowdown
    return fit if slowdown == 1 else replace(fit, efficiency=fit.efficiency / slowdown)


def _fitted_name(link: Link, profile: Profile) -> str:
    """Name of the link whose fit holds for `link`: itself, or NVLink of other width.

    An A800 has eight of an A100's twelve NVLinks, and the same protocols on each.
    """
    if link.name in profile.links or link.kind != _LANES:
        return link.name
    return _fitted_of({_LANES}, profile) or link.name


def _likely(profile: Profile) -> LinkFit | None:
    """Times of a library's messages over some network of direct memory access."""
    return profile.links.get(_fitted_of(REMOTE, profile) or _GENERAL)


def _fitted_of(kinds: Collection[str], profile: Profile) -> str:
    """Name of the first link of these kinds that has a fit; empty where none has."""
    known = catalogue.link_names()  # a host's memory may have a fit, and is not there
    fitted = (name for name in profile.links if name in known)
    return next((name for name in fitted if catalogue.link(name).kind in kinds), "")


def link_fits(link: Link, profile: Profile) -> list[LinkFit]:
    """Result of `link_fit`, and the fits of the link's further protocols."""
    fitted = _fitted_name(link, profile)
    further = (
        _in_training(_moved(fit, link), link, profile)
        for name, fit in profile.links.items()
        if name.startswith(f"{fitted}.")
    )
    return [link_fit(link, profile), *further]


def adapter_rate(link: Link, profile: Profile) -> BytesPerSecond:
    """Bandwidth of one adapter for a long message, its host's copying included."""
    return minimum(long_rate(link_fit(link, profile), link), link.copy_rate)


def as_measured(cluster: Cluster, profile: Profile) -> Cluster:
    """A cluster with only the NICs that carried traffic in a fitted benchmark.

    Such a fit also replaces the catalogue's limit for NCCL over TCP.
    """
    fit = profile.links.get(cluster.network.name)
    if fit is None or fit.nics == inf:
        return cluster
    return replace(
        cluster,
        adapters_per_node=min(cluster.adapters_per_node, fit.nics),
        network=replace(cluster.network, collective_rate=inf),
    )


def host_rate(cluster: Cluster, profile: Profile, *, is_collective: bool) -> BytesPerSecond:
    """Most that a node sends, or receives, however fast its cables are [B/s].

    Over TCP, collectives of several GPUs per node get less than a link carries, and
    those of one GPU per node do not (NVIDIA/nccl#209). NCCL has threads for each NIC,
    so each is taken to get as much as the single NIC of published nodes.

    Args:
        cluster: nodes and links.
        profile: fits of the links.
        is_collective: false for point-to-point messages and parameter servers.
    """
    measured = as_measured(cluster, profile)
    network, nics = measured.network, measured.adapters_per_node
    rate = minimum(network.copy_rate, network.slot_rate)
    if nics < cluster.adapters_per_node:
        rate = minimum(rate, nics * adapter_rate(network, profile))
    if not is_collective or cluster.devices_per_node == 1:
        return rate
    return minimum(rate, nics * network.collective_rate / profile.tcp_slowdown)


def node_rate(cluster: Cluster, profile: Profile, *, is_collective: bool) -> BytesPerSecond:
    """Bandwidth of all NICs of a node in one direction, within `host_rate` [B/s]."""
    nics = cluster.adapters_per_node * adapter_rate(cluster.network, profile)
    return minimum(nics, host_rate(cluster, profile, is_collective=is_collective))


def connection_rate(link: Link, profile: Profile) -> BytesPerSecond:
    """Bandwidth of one connection: send buffer / (2 · latency) over TCP.

    What was sent stays in the buffer until the other side's reply is back. A fitted
    link has shown what its connections reach.
    """
    if link.kind != "tcp" or link.name in profile.links or not link.latency:
        return float("inf")
    return _SEND_BUFFER / (2 * link.latency)


def long_rate(fit: LinkFit, link: Link) -> BytesPerSecond:
    """Bandwidth of one adapter for a long message.

    min(efficiency · bandwidth, window / latency): no more than a window of bytes may
    be under way.
    """
    rate = fit.efficiency * link.bandwidth
    if fit.window == float("inf"):
        return rate
    return minimum(rate, fit.window / link.latency) if link.latency else rate


def cable_share(link: Link, num_ranks: Count) -> Ratio:
    """Share of cables to neighbours that a group uses: those to its own ranks."""
    return minimum(maximum(num_ranks - 1, 1), link.cables) / link.cables


def _moved(fitted: LinkFit, link: Link) -> LinkFit:
    """A fit whose times have moved with the plan's own latency.

    In a stream the messages of a collective follow each other without waiting to
    arrive, so that the latency is waited for at its start, and not in its steps.
    """
    if not link.moved and not fitted.waits:
        return fitted
    transfer = maximum(fitted.transfer + link.moved, 0.0)
    if fitted.waits:
        start = fitted.start + fitted.waits * link.latency
        return replace(fitted, start=start, transfer=transfer)
    return replace(
        fitted,
        start=maximum(fitted.start + link.moved, 0.0),
        hop=maximum(fitted.hop + link.moved, 0.0),
        transfer=transfer,
    )
