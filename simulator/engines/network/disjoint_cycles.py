"""Find Hamiltonian cycles that share no edge, so that each ring has cables of its own.

The problem is NP-hard, so this is a seeded local search with a limit on its work. Each unfinished
cycle is a set of paths. A step adds an unused edge at the end of a path, and frees another edge if
that would form a branch or a short cycle. Now and then it takes an edge from another cycle instead,
which that cycle must then replace.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from random import Random

import numpy as np

from rehearsal.topologies.graphs.routed_network import RoutedNetwork

Edge = tuple[int, int]
Cycle = tuple[int, ...]

MAX_VERTICES = 256  # a step walks along a path, so the work grows with the cube of this
MAX_CYCLES = 8
# With these, the search found all cycles of the tori, hypercubes and regular graphs tried.
_STEPS_PER_VERTEX = 200
_TAKEOVER_PROBABILITY = 0.01


@lru_cache(maxsize=256)
def find_cable_cycles(routed_network: RoutedNetwork, hosts: tuple[int, ...]) -> list[list[Cycle]]:
    """Return sets of cycles through all `hosts`, each hop on a direct cable that no other uses.

    One set uses all working cables. If their rates differ, another avoids the slowest, because
    rings with equal shares of a buffer wait for the slowest cable. Empty sets are left out.
    """
    network = routed_network.network

    # Number the hosts from 0. Any other graph node gets -1, which rules out its cables.
    index_of_node = np.full(network.num_nodes, -1)
    index_of_node[list(hosts)] = range(len(hosts))
    ends = np.sort(index_of_node[np.stack([network.source, network.target], 1)], 1)
    rates = np.where(ends[:, 0] >= 0, network.bandwidth, 0.0)
    rates[list(routed_network.failed)] = 0.0
    cycle_sets = []
    for min_rate in np.unique(rates[rates > 0])[:2]:
        edges = frozenset(map(tuple, ends[rates >= min_rate].tolist()))
        if cycles := find_disjoint_cycles(len(hosts), edges):
            cycle_sets.append([tuple(hosts[index] for index in cycle) for cycle in cycles])
    return cycle_sets


@lru_cache(maxsize=256)
def find_disjoint_cycles(num_vertices: int, edges: frozenset[Edge]) -> tuple[Cycle, ...]:
    """Return as many edge-disjoint Hamiltonian cycles of an undirected graph as the search finds.

    >>> find_disjoint_cycles(4, frozenset({(0, 2), (2, 1), (1, 3), (3, 0), (0, 1)}))
    ((0, 2, 1, 3),)
    """
    if not 3 <= num_vertices <= MAX_VERTICES:
        return ()
    search = _CycleSearch(num_vertices, edges)
    cycles: tuple[Cycle, ...] = ()
    for _ in range(min(min(map(len, search.unused)) // 2, MAX_CYCLES)):
        if not search.add_cycle():
            break
        cycles = tuple(map(_list_cycle, search.cycles))
    return cycles


class _CycleSearch:
    """The neighbours of each vertex in each cycle, and over the edges that no cycle uses."""

    def __init__(self, num_vertices: int, edges: frozenset[Edge]) -> None:
        self.unused: list[list[int]] = [[] for _ in range(num_vertices)]
        for first, second in sorted(edges):
            _connect(self.unused, first, second)
        self.cycles: list[list[list[int]]] = []
        self._path_ends: list[tuple[int, int]] = []  # a cycle and a vertex, per missing neighbour
        self._random = Random(0)  # noqa: S311 - not for secrets

    def add_cycle(self) -> bool:
        """Start another cycle, and return whether all cycles could be completed."""
        num_vertices = len(self.unused)
        self._path_ends = [(len(self.cycles), vertex) for vertex in range(num_vertices)] * 2
        self.cycles.append([[] for _ in range(num_vertices)])
        for _ in range(_STEPS_PER_VERTEX * num_vertices):
            self._extend(*self._random.choice(self._path_ends))
            if not self._path_ends:
                return True
        return False

    def _extend(self, index: int, end: int) -> None:
        """Add a random edge to the end of a path of one cycle."""
        cycle = self.cycles[index]
        random = self._random
        target = random.choice(self.unused[end])
        if random.random() < _TAKEOVER_PROBABILITY:
            other = random.randrange(len(self.cycles))
            if other != index and self.cycles[other][end]:
                target = random.choice(self.cycles[other][end])
                self._free_edge(other, end, target)
        # The new edge must neither give `target` a third neighbour nor close a cycle too early.
        path = _follow_path(cycle, end, target)
        if len(cycle[target]) == 2 or (path[-1] == target and len(path) < len(cycle)):
            freed = path[-2] if path[-1] == target else random.choice(cycle[target])
            self._free_edge(index, target, freed)
        _disconnect(self.unused, end, target)
        _connect(cycle, end, target)
        self._path_ends.remove((index, end))
        self._path_ends.remove((index, target))

    def _free_edge(self, index: int, first: int, second: int) -> None:
        _disconnect(self.cycles[index], first, second)
        _connect(self.unused, first, second)
        self._path_ends += [(index, first), (index, second)]


def _connect(neighbours: list[list[int]], first: int, second: int) -> None:
    neighbours[first].append(second)
    neighbours[second].append(first)


def _disconnect(neighbours: list[list[int]], first: int, second: int) -> None:
    neighbours[first].remove(second)
    neighbours[second].remove(first)


def _follow_path(neighbours: Sequence[Sequence[int]], start: int, stop: int) -> list[int]:
    """Return the vertices of a path from its end `start`, up to `stop` or to its other end."""
    path = [start, *neighbours[start][:1]]
    while path[-1] != stop and len(following := neighbours[path[-1]]) == 2:
        # One of the two neighbours is the vertex that the path came from.
        path.append(following[1] if following[0] == path[-2] else following[0])
    return path


def _list_cycle(neighbours: Sequence[Sequence[int]]) -> Cycle:
    """Return the vertices of a cycle from 0, towards its lower neighbour."""
    cycle = _follow_path(neighbours, 0, neighbours[0][1])
    return tuple(cycle if cycle[1] < cycle[-1] else [0, *cycle[:0:-1]])
