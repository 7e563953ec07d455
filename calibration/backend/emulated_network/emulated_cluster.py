"""Translate a plan's switch, topology, sites and uplinks into the network that is emulated."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import numpy as np

from rehearsal.calibration.backend.emulated_network.gateways import add_uplinks, connect_gateways
from rehearsal.calibration.backend.emulated_network.namespace_config import MIN_DELAY
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.plan_support.plan_key_support import KeyChange
from rehearsal.simulator.planning.network.link_bandwidths import LinkBandwidths
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.planning.network.sites import list_site_clusters, locate_sites, one_site
from rehearsal.simulator.planning.network.topology_defaults import resolve_topology_parameters
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.placement.node_placement import place_nodes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.site_network import SiteNetwork


def list_network_changes(plan: Plan) -> tuple[KeyChange, ...]:
    """Return the keys that change because the plan runs on an emulated network."""
    return _list_moved_latency(plan) + _list_unemulated_ties(plan) + _list_background(plan)


def _list_background(plan: Plan) -> tuple[KeyChange, ...]:
    if not plan.cluster.background:
        return ()
    planned = plan.cluster.model_dump(by_alias=True, exclude_none=True)["background"]
    return (KeyChange("cluster.background", planned, None, "only the job uses the links"),)


def _list_moved_latency(plan: Plan) -> tuple[KeyChange, ...]:
    """Return the changes that move a stated latency per message to the cables."""
    network = plan.cluster.network
    sync = plan.synchronization
    if network is None or sync.spec.shares_memory:
        return ()
    stated = {"cluster.network.latency": network.latency}
    stated["synchronization.latency"] = None if sync.bandwidth else sync.latency
    latencies = {key: time for key, time in stated.items() if time and time >= MIN_DELAY}
    if not latencies:
        return ()
    reason = "emulated cables delay packets, and not messages"
    changes = [KeyChange(key, f"{time:g} s", None, reason) for key, time in latencies.items()]
    if is_switch := network.topology == "switch":
        changes.append(KeyChange("cluster.network.topology", "switch", "star", ""))
    num_hops = (
        2 if is_switch or build_routed_network(one_site(plan.cluster)).network.num_switches else 1
    )
    hop_latency = network.hop_latency + [*latencies.values()][-1] / num_hops
    planned = f"{network.hop_latency:g} s"
    used = f"{hop_latency:g} s"
    return *changes, KeyChange("cluster.network.hop_latency", planned, used, "")


def _list_unemulated_ties(plan: Plan) -> tuple[KeyChange, ...]:
    """Return the change to one route per pair of hosts, if a torus would split its ties."""
    network = plan.cluster.network
    if network is None or network.topology != "torus" or network.routing == "shortest":
        return ()
    sites = list_site_clusters(plan.cluster)
    sides = (side for site in sites for side in resolve_topology_parameters(site, network)["shape"])
    has_ties = network.multipath != "one" and any(side > 2 and side % 2 == 0 for side in sides)
    if not has_ties:
        return ()
    reason = "emulated hosts have one route to each other host"
    return (KeyChange("cluster.network.multipath", network.multipath, "one", reason),)


def with_switch_as_star(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan with links on which messages can be routed, keeping its resolved keys."""
    if plan.cluster.has_graph or plan.cluster.nodes == 1 or plan.synchronization.dedicated_servers:
        return plan
    star = {"cluster.network.topology": "star", "cluster.network.hop_latency": None}
    cluster = plan.source.replace(star).cluster
    return replace(plan, source=plan.source.model_copy(update={"cluster": cluster}))


def build_emulated_topology(plan: ResolvedPlan) -> RoutedNetwork:
    """Build the network between a plan's nodes, whose hosts the dedicated servers follow.

    Links get the plan's line rate; the profile accounts for protocol overhead.

    Raises:
        UnrunnableError: There is a single node, routing is multipath, or a node has two uplinks.
    """
    cluster = plan.cluster
    sync = plan.synchronization
    if (network_section := cluster.network) is None or cluster.nodes == 1:
        raise UnrunnableError(
            "cluster.nodes: a single node has no network to emulate; use more nodes,"
            " or remove --network emulated"
        )
    placement = place_nodes(plan, plan.profile)._replace(sites=locate_sites(plan))
    line_rate = plan.built_cluster.network.bandwidth
    bandwidths = LinkBandwidths(line_rate, line_rate)
    single_path = {"network": network_section.model_copy(update={"multipath": "one"})}
    planned, network = (
        build_routed_network(section, bandwidths, placement=placement)
        for section in (cluster, cluster.model_copy(update=single_path))
    )
    pairs = list(permutations(range(network.num_endpoints), 2))
    if not np.array_equal(planned.routes(pairs).link, network.routes(pairs).link):
        raise UnrunnableError(
            "cluster.network.multipath: emulation supports one route per pair of"
            ' hosts; set multipath = "one"'
        )
    if isinstance(network, SiteNetwork):
        return connect_gateways(network)
    if sync.bandwidth is None:
        return network
    return add_uplinks(
        network, _list_uplinks(plan, network.num_endpoints), sync.bandwidth, sync.latency or 0.0
    )


def _list_uplinks(plan: ResolvedPlan, num_hosts: int) -> list[int]:
    """Return each host's uplink: that of its worker or group, or its own if it has no worker."""
    sync = plan.synchronization
    num_nodes = plan.cluster.nodes
    num_uplinks = sync.groups or sync.workers or plan.parallelism.data
    if num_nodes % num_uplinks:
        raise UnrunnableError(
            f"synchronization.bandwidth: an emulated node has one uplink, but {num_nodes} nodes"
            f" have {num_uplinks}; give each worker or group whole nodes"
        )
    spare_uplinks = range(num_uplinks, num_uplinks + num_hosts - num_nodes)
    return [*(node * num_uplinks // num_nodes for node in range(num_nodes)), *spare_uplinks]
