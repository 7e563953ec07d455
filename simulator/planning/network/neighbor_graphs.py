"""The graphs in which workers exchange parameters with their neighbours."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from random import Random

from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.own_graphs import OwnGraph, with_size
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.value_types import NeighborGraph

NeighborLists = Sequence[Sequence[int]]
"""Each worker's neighbours, in the order in which it contacts them."""


def build_neighbor_graph(kind: NeighborGraph, num_workers: int, seed: int = 0) -> NeighborLists:
    """Build the neighbour lists of `num_workers` workers, regardless of cables.

    Args:
        kind: `ring` links the next and previous worker, and `wheel` adds worker 0 as a hub.
            `exponential` sends one way to the workers 1, 2, 4, … ahead. `random` is a shuffled ring
            plus a random matching. Without cables to follow, `topology` is a ring.

    >>> build_neighbor_graph("exponential", 5)
    [[1, 2, 4], [2, 3, 0], [3, 4, 1], [4, 0, 2], [0, 1, 3]]
    """
    if isinstance(kind, OwnGraph):
        return _list_own_neighbors(kind)
    if num_workers == 1:
        return [[]]
    if kind == "complete":
        return [[(i + k) % num_workers for k in range(1, num_workers)] for i in range(num_workers)]
    if kind == "exponential":
        hops = [1 << k for k in range((num_workers - 1).bit_length())]
        return [[(i + hop) % num_workers for hop in hops] for i in range(num_workers)]
    if kind == "wheel" and num_workers > _WHEEL_THRESHOLD:
        rim_size = num_workers - 1
        rim_neighbors = [
            [1 + i % rim_size, 1 + (i - 2) % rim_size, 0] for i in range(1, num_workers)
        ]
        return [list(range(1, num_workers)), *rim_neighbors]
    if kind == "random" and num_workers > _RANDOM_GRAPH_THRESHOLD:
        return _random_graph(num_workers, Random(seed))  # noqa: S311 - not cryptographic
    # A ring, which also replaces wheels and random graphs of too few workers.
    return build_ring(range(num_workers))


def follows_cables(sync: SynchronizationSection, cluster: ClusterSection, num_workers: int) -> bool:
    """Return whether the workers' neighbours depend on where their nodes are placed."""
    # Workers with their own uplinks do not use the cluster's cables.
    has_cables = cluster.has_graph and cluster.nodes > 1 and sync.bandwidth is None
    return has_cables and num_workers > 1 and sync.neighbors in {"ring", "topology"}


def _list_own_neighbors(own: OwnGraph) -> NeighborLists:
    from rehearsal.topologies.graphs.network_file_loader import read_edge_table  # noqa: PLC0415 - NumPy

    graph = read_edge_table(own.table)
    workers = {node: index for index, (node, _) in enumerate(graph.nodes)}
    receivers: list[set[int]] = [set() for _ in graph.nodes]
    for a, b, _ in graph.edges:
        receivers[workers[a]].add(workers[b])
        if not graph.is_directed:
            receivers[workers[b]].add(workers[a])
    return start_at_next_worker(receivers)


def check_own_neighbors(sync: SynchronizationSection, num_workers: int) -> None:
    """Raise `ValueError` unless a user's graph can average the parameters of all workers."""
    if not isinstance(sync.neighbors, OwnGraph):
        return
    import networkx as nx  # noqa: PLC0415 - slow to import

    receivers = _list_own_neighbors(with_size(sync.neighbors, num_workers))
    graph = nx.DiGraph(dict(enumerate(receivers)))
    if len(graph) != num_workers:
        hint = "in Python, a function such as nx.cycle_graph fits any number"
        raise ValueError(f"has {len(graph)} nodes, but the plan has {num_workers} workers; {hint}")
    for worker in nx.nodes_with_selfloops(graph):
        raise ValueError(f"worker {worker} is its own neighbor; remove the self-loops")
    if not nx.is_strongly_connected(graph):
        raise ValueError("not every worker can reach every other; connect the graph")
    is_balanced = nx.is_regular(graph) or nx.overall_reciprocity(graph) == 1
    if sync.scheme == "gossip" and sync.exchange == "d-psgd" and not is_balanced:
        problem = "d-psgd does not preserve the mean on a directed graph with unequal degrees"
        raise ValueError(f'{problem}; use an undirected graph, or exchange = "sgp"')


def start_at_next_worker(graph: Sequence[Iterable[int]]) -> NeighborLists:
    """Order each worker's neighbours from the next worker on, as the named graphs do."""
    return [sorted(peers, key=lambda peer: (peer < i, peer)) for i, peers in enumerate(graph)]


def build_ring(order: Sequence[int]) -> NeighborLists:
    """Link each worker to the next and the previous one in `order`.

    >>> build_ring([0, 2, 1, 3])
    [[2, 3], [3, 2], [1, 0], [0, 1]]
    """
    graph: list[list[int]] = [[] for _ in order]
    for index, worker in enumerate(order):
        peers = dict.fromkeys([order[(index + 1) % len(order)], order[index - 1]])
        graph[worker] = [peer for peer in peers if peer != worker]
    return graph


_WHEEL_THRESHOLD = 3
_RANDOM_GRAPH_THRESHOLD = 4


def _random_graph(num_workers: int, rng: Random) -> NeighborLists:
    """Build a ring in random order, plus a random matching."""
    order = rng.sample(range(num_workers), num_workers)
    graph: list[list[int]] = [[] for _ in range(num_workers)]
    for worker, peer in zip(order, [*order[1:], order[0]], strict=True):
        graph[worker].append(peer)
        graph[peer].append(worker)
    unmatched = rng.sample(range(num_workers), num_workers)
    while len(unmatched) > 1:
        worker = unmatched.pop()
        for peer in unmatched:
            if peer not in graph[worker]:
                unmatched.remove(peer)
                graph[worker].append(peer)
                graph[peer].append(worker)
                break
    return graph
