"""Generators for switched networks: star, leaf-spine, Clos, fat-tree, rail-optimized, dragonfly.

`bandwidth` is that of a host's link, and `latency` that of each link. Uplink bandwidths follow from
the oversubscription: a switch's total downlink ÷ total uplink bandwidth. In the Clos networks,
hosts are tier 0, leaves 1, spines 2 and cores 3.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations, product
from math import ceil

import numpy as np

from rehearsal.topologies.graphs.closed_form_routing import ClosRouting, RailRouting
from rehearsal.topologies.graphs.network import (
    Cable,
    CableArray,
    GraphError,
    Network,
    build_network,
)
from rehearsal.units import BytesPerSecond, Ratio, Seconds


def star(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """Hosts on one non-blocking switch.

    A message crosses two links.
    """
    if hosts < 2:
        raise GraphError(f"a star needs at least 2 hosts, got {hosts}")
    cables = [CableArray(np.arange(hosts), hosts, bandwidth, latency)]
    levels = [0] * hosts + [1]
    name = f"star of {hosts}"
    bisection_half = range(hosts // 2)
    closed_form_routing = ClosRouting(hosts_per_leaf=hosts)
    return build_network(
        name,
        hosts,
        cables,
        levels=levels,
        bisection_half=bisection_half,
        layout=closed_form_routing,
    )


def leaf_spine(  # noqa: PLR0913 - the arguments are plan keys
    *,
    leaves: int,
    hosts_per_leaf: int,
    spines: int,
    oversubscription: Ratio = 1.0,
    bandwidth: BytesPerSecond,
    latency: Seconds,
) -> Network:
    """A two-level Clos network in which every leaf connects to every spine."""
    _check_positive(leaves=leaves, hosts_per_leaf=hosts_per_leaf, spines=spines)
    _check_positive(oversubscription=oversubscription)
    num_hosts = leaves * hosts_per_leaf
    uplink_bandwidth = hosts_per_leaf * bandwidth / (spines * oversubscription)
    host = np.arange(num_hosts)
    leaf = num_hosts + np.arange(leaves)[:, None]
    cables = [
        CableArray(host, num_hosts + host // hosts_per_leaf, bandwidth, latency),
        CableArray(leaf, num_hosts + leaves + np.arange(spines), uplink_bandwidth, latency),
    ]
    levels = [0] * num_hosts + [1] * leaves + [2] * spines
    bisection_half = range(num_hosts // 2) if leaves % 2 == 0 else ()
    name = f"leaf-spine, {leaves} leaves of {hosts_per_leaf}, {spines} spines"
    closed_form_routing = ClosRouting(hosts_per_leaf=hosts_per_leaf, leaves=leaves, spines=spines)
    return build_network(
        name,
        num_hosts,
        cables,
        levels=levels,
        bisection_half=bisection_half,
        layout=closed_form_routing,
    )


def clos(  # noqa: PLR0913 - the arguments are plan keys
    *,
    pods: int,
    leaves_per_pod: int,
    hosts_per_leaf: int,
    spines_per_pod: int,
    cores_per_spine: int,
    oversubscription: Ratio = 1.0,
    core_oversubscription: Ratio = 1.0,
    bandwidth: BytesPerSecond,
    latency: Seconds,
) -> Network:
    """A three-level Clos network; spine `j` of every pod shares the same cores.

    Within a pod, every leaf connects to every spine. `oversubscription` applies to the leaves and
    `core_oversubscription` to the spines.
    """
    _check_positive(pods=pods, leaves_per_pod=leaves_per_pod, hosts_per_leaf=hosts_per_leaf)
    _check_positive(spines_per_pod=spines_per_pod, cores_per_spine=cores_per_spine)
    _check_positive(oversubscription=oversubscription)
    _check_positive(core_oversubscription=core_oversubscription)
    num_leaves = pods * leaves_per_pod
    num_spines = pods * spines_per_pod
    num_hosts = num_leaves * hosts_per_leaf
    num_cores = spines_per_pod * cores_per_spine
    uplink_bandwidth = hosts_per_leaf * bandwidth / (spines_per_pod * oversubscription)
    core_bandwidth = leaves_per_pod * uplink_bandwidth / (cores_per_spine * core_oversubscription)
    first_spine = num_hosts + num_leaves
    first_core = num_hosts + num_leaves + num_spines
    host = np.arange(num_hosts)
    cables = [CableArray(host, num_hosts + host // hosts_per_leaf, bandwidth, latency)]
    core = first_core + np.arange(num_cores).reshape(spines_per_pod, cores_per_spine)
    # `ClosRouting` computes link indices from this order of cables.
    for pod in range(pods):
        leaf = num_hosts + pod * leaves_per_pod + np.arange(leaves_per_pod)
        spine = first_spine + pod * spines_per_pod + np.arange(spines_per_pod)
        cables.append(CableArray(leaf[:, None], spine, uplink_bandwidth, latency))
        cables.append(CableArray(spine[:, None], core, core_bandwidth, latency))
    levels = [0] * num_hosts + [1] * num_leaves + [2] * num_spines + [3] * num_cores
    bisection_half = range(num_hosts // 2) if pods % 2 == 0 else ()
    name = f"clos, {pods} pods of {leaves_per_pod} leaves of {hosts_per_leaf}"
    closed_form_routing = ClosRouting(
        hosts_per_leaf=hosts_per_leaf,
        leaves=leaves_per_pod,
        spines=spines_per_pod,
        cores=cores_per_spine,
        pods=pods,
    )
    return build_network(
        name,
        num_hosts,
        cables,
        levels=levels,
        bisection_half=bisection_half,
        layout=closed_form_routing,
    )


def fat_tree(*, k: int, planes: int = 1, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """K-ary fat-tree: k³ / 4 hosts, all switches with k equal ports.

    Args:
        planes: Copies of the tiers above the leaves, which share the bandwidth of the uplinks.
    """
    if not (k >= 2 and k % 2 == 0):
        raise GraphError(f"k, the ports per switch of a fat-tree, must be even, got {k}")
    network = clos(
        pods=k,
        leaves_per_pod=k // 2,
        hosts_per_leaf=k // 2,
        spines_per_pod=planes * k // 2,
        cores_per_spine=k // 2,
        bandwidth=bandwidth,
        latency=latency,
    )
    return replace(network, name=f"fat-tree of {k} ports")


def _check_positive(**values: float) -> None:
    for name, value in values.items():
        if not value > 0:
            raise GraphError(f"{name} must be above 0, got {value}")


def rail_optimized(  # noqa: PLR0913 - the arguments are plan keys
    *,
    servers: int,
    rails: int,
    spines: int,
    groups: int = 1,
    hosts_per_leaf: int | None = None,
    oversubscription: Ratio = 1.0,
    fabric_bandwidth: BytesPerSecond,
    fabric_latency: Seconds,
    bandwidth: BytesPerSecond,
    latency: Seconds,
) -> Network:
    """Servers whose `r`-th NICs all connect to the leaf switch of rail `r`.

    A host is one accelerator with its NIC. The hosts of a server are numbered consecutively and
    also share the server's own switch.

    Args:
        servers: Servers in use. Idle ones fill up the groups, so that all leaves are alike.
        rails: Accelerators, and NICs, per server.
        spines: Switches that connect all leaves. May be 0 with a single group.
        groups: Server groups, each with one leaf per rail.
        hosts_per_leaf: Servers per group. Default: as few as possible.
        oversubscription: Downlink ÷ uplink bandwidth of a leaf.
        fabric_bandwidth, fabric_latency: An accelerator's link inside its server.
        bandwidth: Bandwidth of a NIC's link.
        latency: Latency of each link outside the servers.
    """
    _check_positive(servers=servers, rails=rails, groups=groups)
    servers_per_group = hosts_per_leaf or ceil(servers / groups)
    if groups * servers_per_group < servers:
        raise GraphError(
            f"{groups} groups of {servers_per_group} cannot hold {servers} servers;"
            f" try hosts_per_leaf = {ceil(servers / groups)}"
        )
    if not (spines >= (groups > 1) and oversubscription > 0):
        raise GraphError(
            f"invalid spine layer with {spines} spines and oversubscription"
            f" {oversubscription}; multiple groups need at least 1 spine, and"
            " oversubscription must be above 0"
        )
    servers = groups * servers_per_group
    num_hosts = servers * rails
    first_leaf = num_hosts + servers
    first_spine = first_leaf + groups * rails
    uplink_bandwidth = servers_per_group * bandwidth / (max(spines, 1) * oversubscription)
    host = np.arange(num_hosts)
    server, rail = np.divmod(host, rails)
    host_switches = np.stack(
        [num_hosts + server, first_leaf + server // servers_per_group * rails + rail], 1
    )
    leaf = np.arange(first_leaf, first_spine)[:, None]
    bandwidths = (fabric_bandwidth, bandwidth)
    latencies = (fabric_latency, latency)
    # `RailRouting` and `NvlinkDomainGraph` compute link indices from this order of cables.
    cables = [
        CableArray(host[:, None], host_switches, bandwidths, latencies),
        CableArray(leaf, first_spine + np.arange(spines), uplink_bandwidth, latency),
    ]
    labels = [
        *(f"host {server}.{rail}" for server, rail in product(range(servers), range(rails))),
        *(f"server {server}" for server in range(servers)),
        *(f"leaf {group}.{rail}" for group, rail in product(range(groups), range(rails))),
        *(f"spine {spine}" for spine in range(spines)),
    ]
    name = f"rails, {servers} servers of {rails}, {spines} spines"
    num_switches = servers + groups * rails + spines
    closed_form_routing = RailRouting(
        rails=rails,
        servers_per_group=servers_per_group,
        groups=groups,
        spines=spines,
    )
    return build_network(
        name,
        num_hosts,
        cables,
        num_switches=num_switches,
        labels=labels,
        layout=closed_form_routing,
    )


def dragonfly(  # noqa: PLR0913 - the arguments are plan keys
    *, a: int, h: int, p: int, g: int, bandwidth: BytesPerSecond, latency: Seconds
) -> Network:
    """Fully connected groups of routers, with links between all groups.

    The a · h global ports of a group are assigned to the other groups round-robin. Each pair of
    groups gets ⌊a h / (g - 1)⌋ cables, and leftover ports stay unused.

    Args:
        a: Routers per group.
        h: Global ports per router.
        p: Hosts per router.
        g: Number of groups, at most a · h + 1.
    """
    if not (min(a, h, p, g) >= 1 and g <= a * h + 1):
        raise GraphError(
            f"invalid dragonfly with a = {a}, h = {h}, p = {p}, g = {g}; each must be"
            f" at least 1, and g at most a · h + 1 = {a * h + 1}"
        )
    num_hosts = a * p * g
    edges = [(host, num_hosts + host // p) for host in range(num_hosts)]
    for group in range(g):
        routers = range(num_hosts + group * a, num_hosts + (group + 1) * a)
        edges += combinations(routers, 2)
    for low_group, high_group in combinations(range(g), 2):
        for cable_index in range(a * h // (g - 1)):
            low_port = cable_index * (g - 1) + high_group - low_group - 1
            high_port = cable_index * (g - 1) + g - (high_group - low_group) - 1
            low_router = num_hosts + low_group * a + low_port // h
            edges.append((low_router, num_hosts + high_group * a + high_port // h))
    cables = [Cable(*pair, bandwidth, latency) for pair in edges]
    name = f"dragonfly a={a} h={h} p={p} g={g}"
    return build_network(name, num_hosts, cables, num_switches=a * g)
