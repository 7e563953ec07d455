"""Graphs of workers that exchange parameters, and how fast they agree on them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from random import Random

from rehearsal.simulator.planning.tables.value_types import Exchange, Neighbors
from rehearsal.topologies.units import Ratio

Graph = Sequence[Sequence[int]]
"""Neighbours of each worker, in the order in which it turns to them."""


def neighbors_of(kind: Neighbors, count: int, seed: int = 0) -> Graph:
    """Neighbours of some workers.

    `ring`: the next and the last. `wheel`: a ring whose first worker is the hub of all.
    `exponential`: 1, 2, 4, … places on, one way. `random`: a ring in random order
    and one more neighbour for most.

    Args:
        kind: of the graph.
        count: workers [1].
        seed: of a random one.

    >>> neighbors_of("exponential", 5)
    [[1, 2, 4], [2, 3, 0], [3, 4, 1], [4, 0, 2], [0, 1, 3]]
    """
    if count == 1:
        return [[]]
    if kind == "complete":
        return [[(i + k) % count for k in range(1, count)] for i in range(count)]
    if kind == "exponential":
        hops = [1 << k for k in range((count - 1).bit_length())]
        return [[(i + hop) % count for hop in hops] for i in range(count)]
    if kind == "wheel" and count > _LEAST_WHEEL:
        rim = count - 1
        around = [[1 + i % rim, 1 + (i - 2) % rim, 0] for i in range(1, count)]
        return [list(range(1, count)), *around]
    if kind == "random" and count > _LEAST_RANDOM:
        return _random_graph(count, Random(seed))  # noqa: S311 - a sample, no secret
    return [_distinct((i + 1) % count, (i - 1) % count) for i in range(count)]


_LEAST_WHEEL = 3
_LEAST_RANDOM = 4


def _distinct(*workers: int) -> list[int]:
    return list(dict.fromkeys(workers))


def _random_graph(count: int, rng: Random) -> Graph:
    """A ring through all in random order, and one more neighbour for most."""
    order = rng.sample(range(count), count)
    graph: list[list[int]] = [[] for _ in range(count)]
    for one, other in zip(order, [*order[1:], order[0]], strict=True):
        graph[one].append(other)
        graph[other].append(one)
    free = rng.sample(range(count), count)
    while len(free) > 1:
        one = free.pop()
        for other in free:
            if other not in graph[one]:
                free.remove(other)
                graph[one].append(other)
                graph[other].append(one)
                break
    return graph


def senders_of(receivers: Graph) -> Graph:
    """From whom each worker receives, given to whom each sends."""
    senders: list[list[int]] = [[] for _ in receivers]
    for worker, others in enumerate(receivers):
        for other in others:
            senders[other].append(worker)
    return senders


def gossip_rounds(exchange: Exchange, graph: Graph) -> Sequence[Graph]:
    """From whom each worker receives after a step, in rounds that repeat.

    Args:
        exchange: with all neighbours at once, or with one in turn.
        graph: to whom each worker may send.

    >>> gossip_rounds("sgp", neighbors_of("exponential", 4))
    [[[3], [0], [1], [2]], [[2], [3], [0], [1]]]
    """
    if exchange == "d-psgd":
        return [senders_of(graph)]
    longest = max(*map(len, graph), 1)  # a single worker has one empty round
    return [
        senders_of([[to[turn % len(to)]] if to else [] for to in graph]) for turn in range(longest)
    ]


def mean_weight(graph: Graph, worker: int, other: int) -> Ratio:
    """Weight of a neighbour in a worker's mean, by which that of all stays what it is.

    1 / (1 + the higher degree of the two) [1]

    Source: Xiao and Boyd, Fast linear iterations for distributed averaging, 2004
        (Metropolis).
    """
    return 1 / (1 + max(len(graph[worker]), len(graph[other])))


def linked(graph: Graph) -> Graph:
    """With whom each worker has a link, whoever of the two sends.

    >>> linked([[1], [2], [0]])
    [[1, 2], [2, 0], [0, 1]]
    """
    both = zip(graph, senders_of(graph), strict=True)
    return [_distinct(*to, *others) for to, others in both]


def spectral_gap(graph: Graph) -> Ratio:
    """One less the factor by which an exchange with all neighbours brings all together.

    1 - |second eigenvalue of W|, with W the mean of oneself and one's neighbours by
    `mean_weight` [1]

    Source: Lian et al., arXiv:1705.09056.

    >>> round(spectral_gap(neighbors_of("complete", 8)), 9)
    1.0
    """
    from rehearsal.simulator.prediction.runs.mixing import second_eigenvalue  # noqa: PLC0415 - NumPy

    if len(graph) == 1:
        return 1.0
    return 1 - second_eigenvalue(graph, partial(mean_weight, graph))
