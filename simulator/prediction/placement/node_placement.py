"""Assign a job's nodes and dedicated servers to the hosts of its topology graph.

Under `auto`, node k stays on host k unless another placement is better, and no node leaves its
site. Rails, NVLink domains across nodes and graphs of over 256 hosts are not searched.

Limits: the automatic placement is a local search on rough message sizes, so a stated one can beat
it, most likely with a named tree algorithm.
"""

from __future__ import annotations

import numpy as np

from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.network.flows_and_pxn import (
    count_widest_group_gpus,
    without_hashing,
)
from rehearsal.simulator.planning.network.inter_node_graph import RAIL_OPTIMIZED
from rehearsal.simulator.planning.network.routed_graph import NodePlacement, build_routed_network
from rehearsal.simulator.planning.network.sites import count_dedicated_servers, locate_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.placement.node_traffic import estimate_node_traffic
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.graphs.host_placement import MAX_PLACED_HOSTS, find_best_hosts
from rehearsal.topologies.graphs.site_network import SiteNetwork


def place_nodes(plan: ResolvedPlan, profile: Profile) -> NodePlacement:
    """Return the placement of a training plan's nodes and servers."""
    num_servers = count_dedicated_servers(plan.synchronization, plan.cluster)
    group_gpus = count_widest_group_gpus(plan.cluster, plan.parallelism.parallel_dims)
    in_rank_order = NodePlacement(locate_sites(plan, profile), num_servers, group_gpus=group_gpus)
    hosts = _choose_hosts(plan, in_rank_order)
    if hosts == tuple(range(len(hosts))):
        return in_rank_order
    return in_rank_order._replace(hosts=hosts)


def _choose_hosts(plan: ResolvedPlan, given: NodePlacement) -> tuple[int, ...]:
    """Return the hosts that `cluster.network.placement` asks for; none if no node may move.

    Links have their data sheet rates, so that calibration does not move any node.
    """
    cluster = plan.cluster
    section = plan.cluster.network
    if section is None or section.topology == "switch" or cluster.nodes == 1:
        return ()
    if section.placement != "auto":
        return () if section.placement == "rank" else section.placement

    num_used = cluster.nodes + given.num_servers
    # Rails and NVLink domains connect particular nodes, and a listed ring order is meant for them.
    is_fixed = section.topology == RAIL_OPTIMIZED or nodes_per_domain(cluster) > 1
    if (
        is_fixed
        or isinstance(plan.synchronization.ring_order, tuple)
        or num_used > MAX_PLACED_HOSTS
    ):
        return ()

    routed = build_routed_network(without_hashing(cluster), placement=given)
    # A job does not evade the slow cables and the traffic that its plan puts on its hosts.
    is_confined = section.degraded or cluster.background
    may_spread = not is_confined and routed.num_endpoints <= MAX_PLACED_HOSTS
    hosts = np.arange(routed.num_endpoints if may_spread else num_used)
    if isinstance(routed, SiteNetwork):
        sites = routed.sites
        site_of_host = routed.site_of_host[hosts]
    else:
        sites = (routed,)
        site_of_host = np.zeros_like(hosts)

    # If hosts are cabled to each other and each has two cables, collectives run around cycles.
    network = sites[0].network
    num_cables = np.bincount(np.delete(network.source, sites[0].failed), minlength=1)
    has_cycles = not network.num_switches and bool(num_cables.min() > 1)
    traffic = estimate_node_traffic(plan, max(len(hosts), num_used), has_cycles=has_cycles)

    # Nodes move only within their site. Spare hosts take part as nodes without traffic.
    for index, site in enumerate(sites):
        nodes = np.flatnonzero(site_of_host == index)
        site_traffic = traffic
        if len(nodes) < traffic.shape[1]:
            site_traffic = traffic.take(nodes, 1).take(nodes, 2)
        hosts[nodes] = nodes[find_best_hosts(site, site_traffic)]
    return tuple(hosts[:num_used].tolist())
