"""Gossip graphs between workers, and how fast they mix parameters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from math import lcm

from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.planning.sections.value_types import GossipAlgorithm
from rehearsal.units import Ratio

_MAX_ROUNDS = 840  # a multiple of all degrees up to 8; longer cycles restart here


def reverse_graph(receivers: NeighborLists) -> NeighborLists:
    """Return each worker's senders, given each worker's receivers."""
    senders: list[list[int]] = [[] for _ in receivers]
    for worker, peers in enumerate(receivers):
        for peer in peers:
            senders[peer].append(worker)
    return senders


def gossip_rounds(exchange: GossipAlgorithm, graph: NeighborLists) -> Sequence[NeighborLists]:
    """Return each worker's senders in each of the repeating gossip rounds.

    Args:
        exchange: D-PSGD sends to all neighbours at once, the others to one in turn.
        graph: The receivers of each worker.

    >>> from rehearsal.simulator.planning.network.neighbor_graphs import build_neighbor_graph
    >>> gossip_rounds("sgp", build_neighbor_graph("exponential", 4))
    [[[3], [0], [1], [2]], [[2], [3], [0], [1]]]
    """
    if exchange == "d-psgd":
        return [reverse_graph(graph)]
    degrees = {len(receivers) or 1 for receivers in graph}  # a single worker has one empty round
    num_rounds = min(lcm(*degrees), max(_MAX_ROUNDS, *degrees))
    return [
        reverse_graph(
            [[receivers[round_index % len(receivers)]] if receivers else [] for receivers in graph]
        )
        for round_index in range(num_rounds)
    ]


def iter_depth_first(graph: NeighborLists) -> Iterator[tuple[int, int, int]]:
    """Yield each worker with the root of its tree and its depth, in a depth-first search."""
    visited = set()
    for root in range(len(graph)):
        path = [iter([root])]
        while path:
            worker = next((peer for peer in path[-1] if peer not in visited), None)
            if worker is None:
                path.pop()
                continue
            visited.add(worker)
            yield worker, root, len(path) - 1
            path.append(iter(graph[worker]))


def list_swap_partners(graph: NeighborLists) -> NeighborLists:
    """Return the neighbours with which each AD-PSGD worker initiates exchanges.

    Workers either initiate or respond, which prevents deadlock. The roles alternate along a
    spanning tree, so that the exchanges connect all workers.

    >>> from rehearsal.simulator.planning.network.neighbor_graphs import build_ring
    >>> list_swap_partners(build_ring([0, 2, 1, 3]))
    [[], [], [1, 0], [0, 1]]
    """
    graph = to_undirected(graph)  # a swap goes both ways
    initiators = {worker for worker, _, depth in iter_depth_first(graph) if depth % 2}
    return [
        [peer for peer in peers if peer not in initiators] if worker in initiators else []
        for worker, peers in enumerate(graph)
    ]


def metropolis_weight(graph: NeighborLists, worker: int, peer: int) -> Ratio:
    """Return the weight of `peer` in a worker's average: 1 / (1 + the larger degree).

    These weights preserve the global mean if the graph is undirected or regular.

    Source: Xiao and Boyd, Fast linear iterations for distributed averaging, 2004.
    """
    return 1 / (1 + max(len(graph[worker]), len(graph[peer])))


def to_undirected(graph: NeighborLists) -> NeighborLists:
    """Return each worker's neighbours in either direction.

    >>> to_undirected([[1], [2], [0]])
    [[1, 2], [2, 0], [0, 1]]
    """
    receivers_and_senders = zip(graph, reverse_graph(graph), strict=True)
    return [
        [*dict.fromkeys([*receivers, *senders])] for receivers, senders in receivers_and_senders
    ]


def spectral_gap(graph: NeighborLists) -> Ratio:
    """Return 1 - |second eigenvalue| of the graph's Metropolis mixing matrix.

    Source: Lian et al., arXiv:1705.09056.

    >>> from rehearsal.simulator.planning.network.neighbor_graphs import build_neighbor_graph
    >>> round(spectral_gap(build_neighbor_graph("complete", 8)), 9)
    1.0
    """
    from rehearsal.simulator.prediction.workers.mixing_matrix import second_eigenvalue  # noqa: PLC0415 - NumPy

    if len(graph) == 1:
        return 1.0
    if len(graph[0]) == 2:  # renumbering makes a reordered ring circulant, which is solved exactly
        position = {worker: index for index, (worker, _, _) in enumerate(iter_depth_first(graph))}
        graph = [[position[peer] for peer in graph[worker]] for worker in position]
    return 1 - second_eigenvalue(graph, partial(metropolis_weight, graph))
