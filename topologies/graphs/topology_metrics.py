"""Metrics of a network topology: diameter, bisection and oversubscription."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np

from rehearsal.topologies.graphs.bisection import find_bisection
from rehearsal.topologies.graphs.network import Network, PartitionError
from rehearsal.topologies.graphs.shortest_paths import (
    UNREACHED,
    build_state_graph,
    compute_distances,
    search_batch_size,
)
from rehearsal.topologies.units import BytesPerSecond, Ratio


@dataclass(frozen=True, slots=True, kw_only=True)
class TopologyMetrics:
    """Metrics of a network. Path lengths are hop counts between hosts.

    Fields:
        num_links: Directed links, two per cable.
        mean_path_length: Mean over all ordered pairs of distinct hosts.
        bisection_bandwidth: Capacity of the minimum bisection in one direction.
        bisection_method: How the bisection was found, and whether it is an upper bound.
        oversubscription: Downlink ÷ uplink, multiplied over the tiers. None without tiers.
    """

    num_hosts: int
    num_switches: int
    num_links: int
    diameter: int
    mean_path_length: float
    bisection_bandwidth: BytesPerSecond
    bisection_method: str
    oversubscription: Ratio | None


def compute_metrics(network: Network, failed: Iterable[int] = ()) -> TopologyMetrics:
    """Compute the metrics of a network without its `failed` links.

    Raises:
        PartitionError: Some hosts cannot reach each other.
    """
    network = _remove_links(network, failed)
    diameter, mean_path_length = _path_lengths(network)
    bisection = find_bisection(network)
    return TopologyMetrics(
        num_hosts=network.num_hosts,
        num_switches=network.num_switches,
        num_links=network.num_links,
        diameter=diameter,
        mean_path_length=mean_path_length,
        bisection_bandwidth=bisection.bandwidth,
        bisection_method=bisection.method,
        oversubscription=compute_oversubscription(network),
    )


def compute_oversubscription(network: Network) -> Ratio | None:
    """Return downlink ÷ uplink, multiplied over the tiers, or None without tiers.

    Each tier counts with its worst switch. An uplink to a lower-tier switch that has no uplinks of
    its own is ignored.

    Source: derived above; a pod's hosts share the pod's uplinks in this ratio.
    """
    if not network.levels:
        return None
    levels = np.array(network.levels)
    is_uplink = levels[network.target] > levels[network.source]
    num_nodes = network.num_nodes
    down_bandwidth = np.bincount(
        network.source[~is_uplink], network.bandwidth[~is_uplink], minlength=num_nodes
    )
    ratio, is_dead_end = 1.0, np.zeros(num_nodes, bool)
    for level in reversed(range(1, int(levels.max()))):
        is_useful_uplink = is_uplink & ~is_dead_end[network.target]
        up_bandwidth = np.bincount(
            network.source[is_useful_uplink],
            network.bandwidth[is_useful_uplink],
            minlength=num_nodes,
        )
        is_dead_end |= (levels == level) & (up_bandwidth == 0)
        in_tier = (levels == level) & (up_bandwidth > 0)
        ratio *= (
            float((down_bandwidth[in_tier] / up_bandwidth[in_tier]).max()) if in_tier.any() else 1.0
        )
    return ratio


def _remove_links(network: Network, failed: Iterable[int]) -> Network:
    """Return the network without `failed`, dropping its known bisection and layout."""
    failed_links = np.array(sorted(set(failed)), np.int64)
    if not len(failed_links):
        return network
    return replace(
        network,
        source=np.delete(network.source, failed_links),
        target=np.delete(network.target, failed_links),
        bandwidth=np.delete(network.bandwidth, failed_links),
        latency=np.delete(network.latency, failed_links),
        bisection_half=(),
        layout=None,
    )


def _path_lengths(network: Network) -> tuple[int, float]:
    """Return the longest and the mean shortest-path length between hosts."""
    graph = build_state_graph(network)
    hosts = np.arange(network.num_hosts)
    batch_size, diameter, total_hops = search_batch_size(graph), 0, 0
    for start in range(0, len(hosts), batch_size):
        hops = compute_distances(graph, hosts[start : start + batch_size]).hops[:, hosts]
        if np.any(hops == UNREACHED):
            unreachable = np.flatnonzero((hops == UNREACHED).any(0)).tolist()
            raise PartitionError(
                f"{network.name} is partitioned: hosts {unreachable} are unreachable", unreachable
            )
        diameter, total_hops = max(diameter, int(hops.max())), total_hops + int(hops.sum())
    num_pairs = len(hosts) * (len(hosts) - 1)
    return diameter, total_hops / num_pairs if num_pairs else 0.0
