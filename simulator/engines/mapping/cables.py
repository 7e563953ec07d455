"""What the cables of a node on a graph carry, compared with one port of a switch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import inf

import numpy as np

from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.engines.network.host_limits import NO_LIMITS, HostLimits
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.pricing.link_fits import adapter_rate, host_rate
from rehearsal.simulator.pricing.textbook import Way
from rehearsal.topologies.graphs.wiring import Wiring
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.machine import Machine
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.racks import Racks
from rehearsal.topologies.units import Ratio

_SAME = 1 + 1e-9  # ratio of rates that rounding leaves


def has_switches(router: Router) -> bool:
    """Whether hosts are joined by switches, and none passes on what others send."""
    wiring = _wiring(router)
    return wiring.num_endpoints == 1 or wiring.network.num_switches > 0


def host_limits(router: Router, cluster: Cluster, profile: Profile, per_node: int) -> HostLimits:
    """Limits of a node that are lower than what its cables carry.

    Args:
        router: of the graph.
        cluster: nodes and links.
        profile: fits of the links.
        per_node: endpoints of the graph that are one node [1].
    """
    if _wiring(router).num_endpoints == 1:
        return NO_LIMITS
    port = cluster.adapters_per_node * adapter_rate(cluster.network, profile)
    cables = port * _widths(router, cluster, profile)[1]
    total = host_rate(cluster, profile, is_collective=False)
    collectives = host_rate(cluster, profile, is_collective=True)
    return HostLimits(
        per_node,
        total if total * _SAME < cables else inf,
        collectives if collectives < min(total, cables) else inf,
    )


def ideal_clusters(
    router: Router, section: ClusterSection, cluster: Cluster, profile: Profile
) -> tuple[Cluster, Cluster] | None:
    """Clusters on ideal switches that a graph cannot beat.

    Returns:
        One whose ports are as fast as the fastest cable of a node, and one whose ports
        are as fast as all cables of a node. None if the plan names its own PCIe links
        inside nodes, which may be faster than its fabric.

    Args:
        router: of the graph.
        section: the plan's hardware.
        cluster: built of it.
        profile: fits of the links.
    """
    node = section.node
    if node is not None and node.pcie is not None and cluster.fabric.kind != "nvlink":
        return None
    one, every = _widths(router, cluster, profile)
    return _widened(cluster, one), _widened(cluster, every)


def lower_bound(algorithm: str, price: Callable[[int], Way]) -> Way:
    """Price that a collective cannot beat on a graph.

    A ring takes the protocol that suits one cable. Its messages may still split over
    several, unless the library's own estimate, and not the links, sets its time.

    Args:
        algorithm: of the collective.
        price: on the first or the second of `ideal_clusters`.
    """
    if algorithm != "ring":
        return price(1)
    way = price(0)
    return way if way.is_expected else way._replace(time=price(1).time)


def _widened(cluster: Cluster, factor: Ratio) -> Cluster:
    link = cluster.network
    if factor <= _SAME:
        return cluster
    wider = replace(link, bandwidth=factor * link.bandwidth, rated=factor * link.rated)
    return replace(cluster, network=wider)


def _widths(router: Router, cluster: Cluster, profile: Profile) -> tuple[Ratio, Ratio]:
    """Fastest cable of any node, and most of a node's cables together, in ports [1]."""
    network = _wiring(router).network
    is_own = network.source < network.num_hosts
    is_railed = network.name.startswith("rails,")  # hosts are GPUs, with NVLink
    if is_railed or not is_own.any():
        return 1.0, 1.0
    port = cluster.adapters_per_node * adapter_rate(cluster.network, profile)
    if isinstance(router, Racks):  # `cluster` has the NICs of a whole domain
        port *= router.per_node / router.per_domain
    widths = network.bandwidth[is_own] / port
    return float(widths.max()), float(np.bincount(network.source[is_own], widths).max())


def _wiring(router: Router) -> Wiring:
    router = router.graph if isinstance(router, Racks) else router
    wiring = router.wiring if isinstance(router, Machine) else router
    assert isinstance(wiring, Wiring), "plans have no other networks"
    return wiring
