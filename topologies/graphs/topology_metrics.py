"""Metrics of a network topology: diameter, bisection and oversubscription.

The bisection bandwidth is the minimum capacity between two equal halves of the hosts. It is known
for some topologies and is found by enumeration for up to 16 hosts. Otherwise a heuristic gives an
upper bound. For a given split of the hosts, a maximum flow assigns the switches to the sides that
minimize the cut.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.network import Network, PartitionError
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray
from rehearsal.topologies.graphs.shortest_paths import (
    UNREACHED,
    build_state_graph,
    compute_distances,
    search_batch_size,
)
from rehearsal.units import BytesPerSecond, Ratio

MAX_ENUMERATED_HOSTS = 16
_MAX_FLOW = 2**31 - 1  # scipy's maximum flow uses int32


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
    """Compute a network's diameter, bisection and other metrics without its `failed` links.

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

    Each tier counts with its worst switch. Uplinks to a dead end, a switch below the top tier
    without uplinks of its own, are ignored.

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
    oversubscription = 1.0
    is_dead_end = np.zeros(num_nodes, bool)
    for level in reversed(range(1, int(levels.max()))):
        is_useful_uplink = is_uplink & ~is_dead_end[network.target]
        source = network.source[is_useful_uplink]
        bandwidth = network.bandwidth[is_useful_uplink]
        up_bandwidth = np.bincount(source, bandwidth, minlength=num_nodes)
        is_dead_end |= (levels == level) & (up_bandwidth == 0)
        in_tier = (levels == level) & (up_bandwidth > 0)
        if in_tier.any():
            oversubscription *= float((down_bandwidth[in_tier] / up_bandwidth[in_tier]).max())
    return oversubscription


def _remove_links(network: Network, failed: Iterable[int]) -> Network:
    """Return the network without `failed` links, its known bisection or closed-form routing."""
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
    batch_size = search_batch_size(graph)
    diameter = 0
    total_hops = 0
    for start in range(0, len(hosts), batch_size):
        hops = compute_distances(graph, hosts[start : start + batch_size]).hops[:, hosts]
        if np.any(hops == UNREACHED):
            unreachable = np.flatnonzero((hops == UNREACHED).any(0)).tolist()
            raise PartitionError(
                f"{network.name} is partitioned: hosts {unreachable} are unreachable", unreachable
            )
        diameter = max(diameter, int(hops.max()))
        total_hops = total_hops + int(hops.sum())
    num_pairs = len(hosts) * (len(hosts) - 1)
    return diameter, total_hops / num_pairs if num_pairs else 0.0


class Bisection(NamedTuple):
    """The lowest-bandwidth cut found that splits a network's hosts into equal halves.

    Fields:
        bandwidth: Capacity of the cut in one direction.
        half: Hosts on one side.
        is_exact: Whether the cut is known to be minimal.
        method: Description of how the cut was found.
    """

    bandwidth: BytesPerSecond
    half: tuple[int, ...]
    is_exact: bool
    method: str


def find_bisection(network: Network) -> Bisection:
    """Find the minimum balanced cut of a network's hosts.

    If the number of hosts is odd, one side has one more.

    Source: derived above. Tests compare the known bisections with enumeration.
    """
    if network.num_hosts < 2:
        return Bisection(0.0, (), is_exact=True, method="a single host")
    if network.bisection_half:
        bandwidth = cut_bandwidth(network, network.bisection_half)
        method = "minimum cut of the known optimal partition for this topology"
        return Bisection(bandwidth, network.bisection_half, is_exact=True, method=method)
    if network.num_hosts <= MAX_ENUMERATED_HOSTS:
        bandwidth, half = _smallest_cut(network, _iter_all_halves(network.num_hosts))
        method = "minimum over all balanced cuts"
        return Bisection(bandwidth, half, is_exact=True, method=method)
    bandwidth, half = _smallest_cut(network, _iter_heuristic_halves(network))
    method = "upper bound: the best of the rank-order cut and a refined spectral (Fiedler) cut"
    return Bisection(bandwidth, half, is_exact=False, method=method)


def cut_bandwidth(network: Network, half: Sequence[int]) -> BytesPerSecond:
    """Return the minimum one-way capacity between `half` and the other hosts.

    Assumes: switches may be on either side, and the slower direction counts.

    Source: max-flow min-cut theorem. The flow uses integer capacities, but the capacity of the
    resulting cut is summed exactly.
    """
    in_half = np.zeros(network.num_nodes, bool)
    in_half[list(half)] = True
    if network.num_switches == 0:
        return _direct_cut_bandwidth(network, in_half)
    outbound = _min_cut_bandwidth(network, in_half)
    if _is_symmetric(network):
        return outbound
    return min(outbound, _min_cut_bandwidth(network, ~in_half))


def _is_symmetric(network: Network) -> bool:
    """Return whether every link has a reverse link of the same bandwidth."""
    bandwidth = network.bandwidth
    source = network.source
    target = network.target
    is_same_rate = np.array_equal(bandwidth[::2], bandwidth[1::2])
    return is_same_rate and np.array_equal(source[::2], target[1::2])


def _direct_cut_bandwidth(network: Network, in_half: BoolArray) -> BytesPerSecond:
    is_outbound = in_half[network.source] & ~in_half[network.target]
    is_inbound = ~in_half[network.source] & in_half[network.target]
    return float(min(network.bandwidth[is_outbound].sum(), network.bandwidth[is_inbound].sum()))


def _min_cut_bandwidth(network: Network, in_half: BoolArray) -> BytesPerSecond:
    """Return the minimum cut from the hosts in `in_half` to the other hosts."""
    from scipy.sparse import csr_array  # noqa: PLC0415 - slow to import
    from scipy.sparse.csgraph import breadth_first_order, maximum_flow  # noqa: PLC0415

    hosts = np.arange(network.num_hosts)
    senders, receivers = hosts[in_half[hosts]], hosts[~in_half[hosts]]
    super_source = network.num_nodes
    super_sink = network.num_nodes + 1
    link_capacity = _integer_capacities(network.bandwidth)
    total_capacity = int(link_capacity.sum())
    source = np.concatenate([network.source, np.full(len(senders), super_source), receivers])
    target = np.concatenate([network.target, senders, np.full(len(receivers), super_sink)])
    unlimited_capacity = np.full(network.num_hosts, total_capacity)
    capacity = np.concatenate([link_capacity, unlimited_capacity])
    # `csr_array` sums the capacities of parallel links.
    shape = (network.num_nodes + 2,) * 2
    ends = source.astype(np.int32), target.astype(np.int32)  # SciPy 1.13 takes no other indices
    capacity_matrix = csr_array((capacity.astype(np.int32), ends), shape=shape)
    residual = capacity_matrix - maximum_flow(capacity_matrix, super_source, super_sink).flow
    # SciPy would treat the stored zeros of saturated links as edges.
    residual.eliminate_zeros()
    on_source_side = np.zeros(network.num_nodes + 2, bool)
    on_source_side[breadth_first_order(residual, super_source, return_predecessors=False)] = True
    crossing = on_source_side[network.source] & ~on_source_side[network.target]
    return float(network.bandwidth[crossing].sum())


def _integer_capacities(bandwidth: FloatArray) -> IntArray:
    """Scale bandwidths to integers that fit the int32 flow, exactly if possible."""
    max_scale = _MAX_FLOW / bandwidth.sum() / 4
    multiples = bandwidth / bandwidth.min()
    for denominator in range(1, 65):
        if multiples.sum() * denominator < _MAX_FLOW / 4:
            rounded = np.round(multiples * denominator)
            if np.allclose(rounded, multiples * denominator, rtol=1e-12, atol=0):
                return np.asarray(rounded, np.int64)
    return np.asarray(np.maximum(bandwidth * max_scale, 1), np.int64)


def _iter_all_halves(num_hosts: int) -> Iterator[tuple[int, ...]]:
    """Yield one side of every balanced cut, skipping mirror images."""
    for half in combinations(range(num_hosts), num_hosts // 2):
        if num_hosts % 2 == 0 and half[0] != 0:
            return
        yield half


def _iter_heuristic_halves(network: Network) -> Iterator[tuple[int, ...]]:
    half_size = network.num_hosts // 2
    yield tuple(range(half_size))
    order = np.argsort(_fiedler_vector(network)[: network.num_hosts], kind="stable")
    spectral_half = order[:half_size]
    yield tuple(spectral_half.tolist())
    if network.num_switches == 0:
        yield _refine_by_swaps(network, spectral_half)


def _fiedler_vector(network: Network) -> FloatArray:
    """Return the eigenvector of the Laplacian's second smallest eigenvalue."""
    weights = np.zeros((network.num_nodes,) * 2)
    np.add.at(weights, (network.source, network.target), network.bandwidth)
    weights = (weights + weights.T) / (2 * network.bandwidth.max())
    laplacian = np.diag(weights.sum(0)) - weights
    eigenvector: FloatArray = np.linalg.eigh(laplacian)[1][:, 1]
    # The sign is arbitrary, so fix it. Rounding lets the host index break ties.
    eigenvector = np.round(eigenvector / np.abs(eigenvector).max(), 9)
    return eigenvector if eigenvector[np.flatnonzero(eigenvector)[0]] > 0 else -eigenvector


def _refine_by_swaps(network: Network, half: IntArray) -> tuple[int, ...]:
    """Swap hosts between two halves greedily until no swap lowers the cut bandwidth."""
    weights = np.zeros((network.num_hosts,) * 2)
    np.add.at(weights, (network.source, network.target), network.bandwidth)
    weights += weights.T
    side = np.full(network.num_hosts, -1.0)
    side[half] = 1.0
    min_gain = weights.max() / 2  # a useful swap gains at least one link
    for _ in range(network.num_hosts):
        move_cost = side * (weights @ side)  # internal minus external bandwidth
        left_hosts, right_hosts = np.flatnonzero(side > 0), np.flatnonzero(side < 0)
        pair_weights = weights[np.ix_(left_hosts, right_hosts)]
        gain = -move_cost[left_hosts][:, None] - move_cost[right_hosts][None, :] - 2 * pair_weights
        best_swap = int(np.argmax(gain))
        if gain.flat[best_swap] < min_gain:
            break
        a = left_hosts[best_swap // len(right_hosts)]
        b = right_hosts[best_swap % len(right_hosts)]
        side[a] = -1.0
        side[b] = 1.0
    return tuple(np.flatnonzero(side > 0).tolist())


def _smallest_cut(
    network: Network, halves: Iterator[tuple[int, ...]]
) -> tuple[BytesPerSecond, tuple[int, ...]]:
    return min((cut_bandwidth(network, half), half) for half in halves)
