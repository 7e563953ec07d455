"""The graphs in which workers exchange parameters with their neighbours."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from rehearsal.simulator.planning.tables.value_types import NeighborGraph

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


def build_ring(order: Sequence[int]) -> NeighborLists:
    """Link each worker to the next and the previous one in `order`.

    >>> build_ring([0, 2, 1, 3])
    [[2, 3], [3, 2], [1, 0], [0, 1]]
    """
    graph: list[list[int]] = [[] for _ in order]
    for index, worker in enumerate(order):
        peers = _deduplicate(order[(index + 1) % len(order)], order[index - 1])
        graph[worker] = [peer for peer in peers if peer != worker]
    return graph


_WHEEL_THRESHOLD = 3
_RANDOM_GRAPH_THRESHOLD = 4


def _deduplicate(*workers: int) -> list[int]:
    return list(dict.fromkeys(workers))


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
