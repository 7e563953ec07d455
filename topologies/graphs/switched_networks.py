"""Generators for tiered switch networks: star, leaf-spine, Clos and fat-tree.

Hosts are tier 0, leaves 1, spines 2 and cores 3. `bandwidth` is that of a host's link, and
`latency` that of each link. Uplink bandwidths follow from the oversubscription: a switch's total
downlink ÷ total uplink bandwidth.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from rehearsal.topologies.graphs.layouts import ClosLayout
from rehearsal.topologies.graphs.network import CableArray, Network, build_network, require
from rehearsal.topologies.units import BytesPerSecond, Ratio, Seconds


def star(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """Hosts on one non-blocking switch.

    A message crosses two links.
    """
    require(condition=hosts >= 2, message=f"a star needs at least 2 hosts, got {hosts}")
    cables = [CableArray(np.arange(hosts), hosts, bandwidth, latency)]
    levels = [0] * hosts + [1]
    name = f"star of {hosts}"
    half, layout = range(hosts // 2), ClosLayout(hosts_per_leaf=hosts)
    return build_network(name, hosts, cables, levels=levels, bisection_half=half, layout=layout)


def leaf_spine(  # noqa: PLR0913 - a table of parameters, by keyword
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
    host, leaf = np.arange(num_hosts), num_hosts + np.arange(leaves)[:, None]
    cables = [
        CableArray(host, num_hosts + host // hosts_per_leaf, bandwidth, latency),
        CableArray(leaf, num_hosts + leaves + np.arange(spines), uplink_bandwidth, latency),
    ]
    levels = [0] * num_hosts + [1] * leaves + [2] * spines
    half = range(num_hosts // 2) if leaves % 2 == 0 else ()
    name = f"leaf-spine, {leaves} leaves of {hosts_per_leaf}, {spines} spines"
    layout = ClosLayout(hosts_per_leaf=hosts_per_leaf, leaves=leaves, spines=spines)
    return build_network(name, num_hosts, cables, levels=levels, bisection_half=half, layout=layout)


def clos(  # noqa: PLR0913 - a table of parameters, by keyword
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
    num_leaves, num_spines = pods * leaves_per_pod, pods * spines_per_pod
    num_hosts, num_cores = num_leaves * hosts_per_leaf, spines_per_pod * cores_per_spine
    uplink_bandwidth = hosts_per_leaf * bandwidth / (spines_per_pod * oversubscription)
    core_bandwidth = leaves_per_pod * uplink_bandwidth / (cores_per_spine * core_oversubscription)
    first_spine, first_core = num_hosts + num_leaves, num_hosts + num_leaves + num_spines
    host = np.arange(num_hosts)
    cables = [CableArray(host, num_hosts + host // hosts_per_leaf, bandwidth, latency)]
    core = first_core + np.arange(num_cores).reshape(spines_per_pod, cores_per_spine)
    for pod in range(pods):
        leaf = num_hosts + pod * leaves_per_pod + np.arange(leaves_per_pod)
        spine = first_spine + pod * spines_per_pod + np.arange(spines_per_pod)
        cables.append(CableArray(leaf[:, None], spine, uplink_bandwidth, latency))
        cables.append(CableArray(spine[:, None], core, core_bandwidth, latency))
    levels = [0] * num_hosts + [1] * num_leaves + [2] * num_spines + [3] * num_cores
    half = range(num_hosts // 2) if pods % 2 == 0 else ()
    name = f"clos, {pods} pods of {leaves_per_pod} leaves of {hosts_per_leaf}"
    layout = ClosLayout(
        hosts_per_leaf=hosts_per_leaf,
        leaves=leaves_per_pod,
        spines=spines_per_pod,
        cores=cores_per_spine,
        pods=pods,
    )
    return build_network(name, num_hosts, cables, levels=levels, bisection_half=half, layout=layout)


def fat_tree(*, k: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """K-ary fat-tree: k³ / 4 hosts, all switches with k equal ports."""
    require(
        condition=k >= 2 and k % 2 == 0,
        message=f"k, the ports per switch of a fat-tree, must be even, got {k}",
    )
    network = clos(
        pods=k,
        leaves_per_pod=k // 2,
        hosts_per_leaf=k // 2,
        spines_per_pod=k // 2,
        cores_per_spine=k // 2,
        bandwidth=bandwidth,
        latency=latency,
    )
    return replace(network, name=f"fat-tree of {k} ports")


def _check_positive(**values: float) -> None:
    for name, value in values.items():
        require(condition=value > 0, message=f"{name} must be above 0, got {value}")
