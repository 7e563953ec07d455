"""Generators for seeded, connected random networks of hosts.

A disconnected sample is rejected and redrawn from the next child seed, so the result is uniform
over the connected graphs. A seed gives the same graph within one version of NumPy and NetworkX.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np

from rehearsal.topologies.graphs.network import Cable, GraphError, Network, build_network
from rehearsal.units import BytesPerSecond, Ratio, Seconds

_MAX_ATTEMPTS = 100

EdgeList = list[tuple[int, int]]


def erdos_renyi(
    *, hosts: int, probability: Ratio, seed: int = 0, bandwidth: BytesPerSecond, latency: Seconds
) -> Network:
    """Hosts in which each pair is connected with a given probability.

    Raises:
        GraphError: No sample was connected. The connectivity threshold is (ln n) / n.
    """
    if hosts < 2:
        raise GraphError(f"a random graph needs at least 2 hosts, got {hosts}")
    if not 0 < probability <= 1:
        raise GraphError(f"probability must be above 0 and at most 1, got {probability}")
    a, b = np.triu_indices(hosts, 1)

    def sample_edges(rng: np.random.Generator) -> EdgeList:
        chosen = rng.random(len(a)) < probability
        return list(zip(a[chosen].tolist(), b[chosen].tolist(), strict=True))

    name = f"random of {hosts}, probability {probability:g}, seed {seed}"
    threshold = np.log(hosts) / hosts
    hint = f"use a probability above (ln n) / n = {threshold:.3g}"
    edges = _sample_connected(sample_edges, hosts, seed, name, hint)
    cables = [Cable(*pair, bandwidth, latency) for pair in edges]
    return build_network(name, hosts, cables)


def random_regular(
    *, hosts: int, degree: int, seed: int = 0, bandwidth: BytesPerSecond, latency: Seconds
) -> Network:
    """Hosts that each have `degree` random neighbours.

    Raises:
        GraphError: No such graph exists, or no sample was connected.
    """
    min_degree = 1 if hosts == 2 else 2  # or the graph is not connected
    if not (min_degree <= degree < hosts and hosts * degree % 2 == 0):
        raise GraphError(
            f"no regular graph has {hosts} hosts of degree {degree}; degree must be"
            " from 2 to hosts - 1, and hosts · degree must be even"
        )

    def sample_edges(rng: np.random.Generator) -> EdgeList:
        import networkx as nx  # noqa: PLC0415 - slow to import

        graph = nx.random_regular_graph(degree, hosts, seed=rng)
        return sorted((min(pair), max(pair)) for pair in graph.edges)

    name = f"random of {hosts}, degree {degree}, seed {seed}"
    edges = _sample_connected(sample_edges, hosts, seed, name, "use a larger degree")
    cables = [Cable(*pair, bandwidth, latency) for pair in edges]
    return build_network(name, hosts, cables)


def _sample_connected(
    sample_edges: Callable[[np.random.Generator], EdgeList],
    num_hosts: int,
    seed: int,
    name: str,
    hint: str,
) -> EdgeList:
    """Return the edges of the first connected graph drawn from successive child seeds."""
    for attempt in range(_MAX_ATTEMPTS):
        edges = sample_edges(np.random.default_rng([seed, attempt]))
        if is_connected(num_hosts, edges):
            return edges
    raise GraphError(f"{name}: none of {_MAX_ATTEMPTS} random graphs was connected; {hint}")


def is_connected(num_nodes: int, edges: Iterable[tuple[int, int]]) -> bool:
    """Return whether the graph is connected, using union-find."""
    parent = list(range(num_nodes))

    def find_root(node: int) -> int:
        while parent[node] != node:
            parent[node] = parent[parent[node]]
            node = parent[node]
        return node

    num_components = num_nodes
    for a, b in edges:
        root_a = find_root(a)
        root_b = find_root(b)
        if root_a != root_b:
            parent[root_a] = root_b
            num_components -= 1
    return num_components == 1
