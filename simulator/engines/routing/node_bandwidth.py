"""A node's link bandwidth in a network topology, relative to a non-blocking network."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from math import inf

import numpy as np

from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.engines.network.host_limit_links import (
    NO_LIMITS,
    HostLimits,
    find_limited_hosts,
)
from rehearsal.simulator.planning.hardware.pcie_hosts import get_transport
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.collective_estimates import CollectiveEstimate
from rehearsal.simulator.timing.connection_and_host_limits import (
    cable_limit,
    forwarding_limit,
    host_limit,
)
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.topologies.catalogue import get_link
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.closed_form_routing import MultipathPolicy
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.site_network import SiteNetwork
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.nvlink_domains import NvlinkDomainGraph
from rehearsal.units import BytesPerSecond, Ratio

_RATE_TOLERANCE = 1 + 1e-9


def has_switches(router: Router) -> bool:
    """Return whether hosts are connected by switches, so that none forwards traffic."""
    routed_network = _inter_node_network(router)
    return routed_network.num_endpoints == 1 or routed_network.network.num_switches > 0


def compute_host_limits(
    router: Router, cluster: Cluster, profile: Profile, endpoints_per_node: int
) -> HostLimits:
    """Return the host's bandwidth limits that are tighter than those of a node's links."""
    if _inter_node_network(router).num_endpoints == 1:
        return NO_LIMITS
    port_bandwidth = cluster.nics_per_node * nic_bandwidth(cluster.network, profile)
    fastest_ratio, total_ratio = _relative_link_bandwidths(router, cluster, profile)
    num_cables = count_host_cables(router)
    node_limit = partial(host_limit, cluster, profile, num_cables=num_cables)
    limits = HostLimits(
        endpoints_per_node, *_keep_tighter(node_limit, total_ratio * port_bandwidth)
    )
    if num_cables == 1:
        return limits
    share = 1.0
    if isinstance(router, NvlinkDomainGraph):  # `cluster` has the hosts of a whole domain
        share = router.gpus_per_node / router.gpus_per_domain
    rate = share * forwarding_limit(cluster, profile)
    network = get_whole_network(router).network
    each_cable, each_shared_cable = _keep_tighter(
        partial(cable_limit, cluster, profile), fastest_ratio * port_bandwidth
    )
    return limits._replace(
        all_cables=rate if len(find_limited_hosts(network, rate)) else inf,
        each_cable=share * each_cable,
        each_shared_cable=share * each_shared_cable,
        network=network,
    )


def _keep_tighter(
    get_limit: Callable[..., BytesPerSecond], link_rate: BytesPerSecond
) -> tuple[BytesPerSecond, BytesPerSecond]:
    """Return a limit for one process and that for several, each infinite if it never binds."""
    single = get_limit(one_process=True)
    shared = get_limit(one_process=False)
    return (
        single if single * _RATE_TOLERANCE < link_rate else inf,
        shared if shared < min(single, link_rate) else inf,
    )


def count_host_cables(router: Router) -> int:
    """Return the most cables of any host. On rails, the second cable of a GPU is its NVLink."""
    network = _inter_node_network(router).network
    return (
        1
        if has_rails(router)
        else int(np.bincount(network.source, minlength=1)[: network.num_hosts].max(initial=1))
    )


def host_bandwidth(router: Router) -> BytesPerSecond:
    """Return the highest total bandwidth of a host's cables."""
    network = _inter_node_network(router).network
    return float(np.bincount(network.source, network.bandwidth)[: network.num_hosts].max())


def has_own_pcie(cluster_config: ClusterSection, cluster: Cluster) -> bool:
    """Return whether the plan's PCIe links alone set the rates within a node.

    They do not with NVLink, or where a typical host limits the GPUs more than their slots do.
    """
    node_config = cluster_config.node
    fabric = cluster.fabric
    if node_config is None or node_config.pcie is None or fabric.kind == "nvlink":
        return False
    is_faster = fabric.kind == "pcie" and get_link(node_config.pcie).bandwidth > fabric.bandwidth
    return is_faster or not get_transport(cluster.device, fabric)


def non_blocking_clusters(
    router: Router, cluster_config: ClusterSection, cluster: Cluster, profile: Profile
) -> tuple[Cluster, Cluster] | None:
    """Return two clusters with non-blocking networks that bound the topology's times.

    In the first, a node's network bandwidth is that of its fastest link in the topology. In the
    second, it is the sum over its links. Returns None if the plan defines its own intra-node PCIe
    links.
    """
    if has_own_pcie(cluster_config, cluster):
        return None
    fastest_link_ratio, all_links_ratio = _relative_link_bandwidths(router, cluster, profile)
    all_links = _scale_network(cluster, all_links_ratio, count_host_cables(router))
    return _scale_network(cluster, fastest_link_ratio), all_links


def lower_bound_estimate(
    algorithm: str, estimate_on_cluster: Callable[[int], CollectiveEstimate]
) -> CollectiveEstimate:
    """Return a lower bound on a collective's time on the network topology.

    The time is that with all of a node's links. A ring selects its protocol for a single link, and
    keeps the single-link time if that comes from NCCL's tuner.

    Args:
        estimate_on_cluster: Estimates the collective on cluster 0 or 1 of `non_blocking_clusters`.
    """
    if algorithm != "ring":
        return estimate_on_cluster(1)
    estimate = estimate_on_cluster(0)
    return (
        estimate
        if estimate.is_tuner_estimate
        else estimate._replace(time=estimate_on_cluster(1).time)
    )


def _scale_network(cluster: Cluster, bandwidth_factor: Ratio, num_cables: int = 1) -> Cluster:
    link = cluster.network
    if bandwidth_factor <= _RATE_TOLERANCE:
        return cluster
    scaled_link = replace(
        link,
        bandwidth=bandwidth_factor * link.bandwidth,
        rated_bandwidth=bandwidth_factor * link.rated_bandwidth,
        socket_rate=num_cables * link.socket_rate,
    )
    return replace(cluster, network=scaled_link)


def _relative_link_bandwidths(
    router: Router, cluster: Cluster, profile: Profile
) -> tuple[Ratio, Ratio]:
    """Return a node's fastest link and total bandwidth, relative to that of its NICs."""
    network = _inter_node_network(router).network
    is_host_link = network.source < network.num_hosts
    if has_rails(router) or not is_host_link.any():
        return 1.0, 1.0
    port_bandwidth = cluster.nics_per_node * nic_bandwidth(cluster.network, profile)
    if isinstance(router, NvlinkDomainGraph):  # `cluster` has the NICs of a whole domain
        port_bandwidth *= router.gpus_per_node / router.gpus_per_domain
    fastest_link = float(network.bandwidth[is_host_link].max())
    return fastest_link / port_bandwidth, host_bandwidth(router) / port_bandwidth


def has_rails(router: Router) -> bool:
    """Return whether the network's hosts are GPUs, each with an equal share of its node's NICs."""
    return _inter_node_network(router).network.name.startswith("rails,")


def find_site_network(router: Router) -> SiteNetwork | None:
    """Return the inter-node network of a topology with several sites, or else None."""
    network = get_whole_network(router)
    return network if isinstance(network, SiteNetwork) else None


def _inter_node_network(router: Router) -> RoutedNetwork:
    """Return the network between the nodes of one site."""
    network = get_whole_network(router)
    return network.site if isinstance(network, SiteNetwork) else network


def get_whole_network(router: Router) -> RoutedNetwork:
    """Return the network between the nodes of all sites, whose links are numbered first."""
    router = router.graph if isinstance(router, NvlinkDomainGraph) else router
    routed_network = router.inter_node if isinstance(router, ClusterGraph) else router
    assert isinstance(routed_network, RoutedNetwork), "plans have no other networks"
    return routed_network


def count_node_gpus(router: Router, gpus_per_domain: int) -> int:
    """Return the GPUs of a physical node, given those of a node or NVLink domain."""
    return router.gpus_per_node if isinstance(router, NvlinkDomainGraph) else gpus_per_domain


@lru_cache(maxsize=8)  # ring orders are cached by the identity of the router
def with_spread(router: Router, spread: MultipathPolicy) -> Router:
    """Return the same links with another use of their equal-cost paths."""
    if isinstance(router, NvlinkDomainGraph):
        return replace(router, graph=with_spread(router.graph, spread))  # type: ignore[arg-type]  # it keeps its type
    network = get_whole_network(router).with_routing(spread=spread)
    return replace(router, inter_node=network) if isinstance(router, ClusterGraph) else network
