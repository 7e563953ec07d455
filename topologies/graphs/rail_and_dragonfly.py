"""Generators for rail-optimized and dragonfly networks."""

from __future__ import annotations

from itertools import combinations, product

import numpy as np

from rehearsal.topologies.graphs.layouts import RailLayout
from rehearsal.topologies.graphs.network import Cable, CableArray, Network, build_network, require
from rehearsal.topologies.units import BytesPerSecond, Ratio, Seconds


def rail_optimized(  # noqa: PLR0913 - a table of parameters, by keyword
    *,
    servers: int,
    rails: int,
    spines: int,
    groups: int = 1,
    oversubscription: Ratio = 1.0,
    fabric_bandwidth: BytesPerSecond,
    fabric_latency: Seconds,
    bandwidth: BytesPerSecond,
    latency: Seconds,
) -> Network:
    """Servers whose `r`-th NICs all connect to the leaf switch of rail `r`.

    A host is one accelerator with its NIC. The hosts of a server are numbered consecutively and
    also share the server's own switch. A route to another rail changes rails inside either server,
    or goes through a spine.

    Args:
        servers: Total number of servers, divided evenly among the groups.
        rails: Accelerators, and NICs, per server.
        spines: Switches that connect all leaves. May be 0 with a single group.
        groups: Server groups, each with one leaf per rail.
        oversubscription: Downlink ÷ uplink bandwidth of a leaf.
        fabric_bandwidth, fabric_latency: An accelerator's link inside its server.
        bandwidth: Bandwidth of a NIC's link.
        latency: Latency of each link outside the servers.
    """
    require(
        condition=min(servers, rails, groups) >= 1 and servers % groups == 0,
        message=(
            f"invalid rail-optimized network with {servers} servers, {rails} rails and"
            f" {groups} groups; each must be at least 1, and the servers must be"
            " divisible into the groups"
        ),
    )
    require(
        condition=spines >= (groups > 1) and oversubscription > 0,
        message=(
            f"invalid spine layer with {spines} spines and oversubscription"
            f" {oversubscription}; multiple groups need at least 1 spine, and"
            " oversubscription must be above 0"
        ),
    )
    num_hosts, servers_per_group = servers * rails, servers // groups
    first_leaf = num_hosts + servers
    first_spine = first_leaf + groups * rails
    uplink_bandwidth = servers_per_group * bandwidth / (max(spines, 1) * oversubscription)
    host = np.arange(num_hosts)
    server, rail = np.divmod(host, rails)
    host_switches = np.stack(
        [num_hosts + server, first_leaf + server // servers_per_group * rails + rail], 1
    )
    leaf = np.arange(first_leaf, first_spine)[:, None]
    bandwidths, latencies = (fabric_bandwidth, bandwidth), (fabric_latency, latency)
    cables = [
        CableArray(host[:, None], host_switches, bandwidths, latencies),
        CableArray(leaf, first_spine + np.arange(spines), uplink_bandwidth, latency),
    ]
    labels = [
        *(
            f"host {server_index}.{rail}"
            for server_index, rail in product(range(servers), range(rails))
        ),
        *(f"server {server}" for server in range(servers)),
        *(f"leaf {group}.{rail}" for group, rail in product(range(groups), range(rails))),
        *(f"spine {spine}" for spine in range(spines)),
    ]
    name = f"rails, {servers} servers of {rails}, {spines} spines"
    num_switches = servers + groups * rails + spines
    layout = RailLayout(
        rails=rails,
        servers_per_group=servers_per_group,
        groups=groups,
        spines=spines,
        is_fabric_faster=fabric_latency <= latency,
    )
    return build_network(
        name, num_hosts, cables, num_switches=num_switches, labels=labels, layout=layout
    )


def dragonfly(  # noqa: PLR0913 - a table of parameters, by keyword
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
    require(
        condition=min(a, h, p, g) >= 1 and g <= a * h + 1,
        message=(
            f"invalid dragonfly with a = {a}, h = {h}, p = {p}, g = {g}; each must be"
            f" at least 1, and g at most a · h + 1 = {a * h + 1}"
        ),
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
            edges.append(
                (
                    num_hosts + low_group * a + low_port // h,
                    num_hosts + high_group * a + high_port // h,
                )
            )
    cables = [Cable(*pair, bandwidth, latency) for pair in edges]
    name = f"dragonfly a={a} h={h} p={p} g={g}"
    return build_network(name, num_hosts, cables, num_switches=a * g)
