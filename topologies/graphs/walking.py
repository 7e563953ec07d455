"""Walks of many pairs towards their destinations, one hop of all pairs at a time."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.arrays import Booleans, Floats, Integers, expand, sums
from rehearsal.topologies.graphs.ecmp import hashed_index
from rehearsal.topologies.graphs.layouts import Spread
from rehearsal.topologies.graphs.paths import Distances, Moves

Step = tuple[Integers, Integers, Floats]
MAX_MOVES = 1_048_576  # that are looked at together, to bound memory
MAX_PATHS = 1_048_576  # behind a NIC that count, so that their sums cannot overflow


class Choice(NamedTuple):
    """How pairs choose among their paths of fewest hops.

    Fields:
        spread: over these paths.
        seed: of the hash.
        sender, receiver: hosts of each pair, for the hash.
    """

    spread: Spread
    seed: int
    sender: Integers
    receiver: Integers

    def of(self, pairs: Integers) -> Choice:
        """The same for some of the pairs."""
        return self._replace(sender=self.sender[pairs], receiver=self.receiver[pairs])


def walk(
    graph: Moves, distances: Distances, row: Integers, state: Integers, choice: Choice
) -> list[Step]:
    """Steps of all pairs: pair, link and fraction, hop after hop.

    Args:
        graph: the moves.
        distances: to some destinations.
        row: of each pair's destination in `distances`.
        state: where each pair begins.
        choice: among the paths.
    """
    steps: list[Step] = []
    pair, share = np.arange(len(row)), np.ones(len(row))
    spread, seed, sender, receiver = choice
    while True:
        left = distances.hops[row[pair], state] > 0
        pair, state, share = pair[left], state[left], share[left]
        if not len(pair):
            return steps
        of, move = _nearer(graph, distances, row[pair], state)
        ahead = row[pair[of]], graph.target[move]
        if spread == "split":
            share = share[of] * distances.paths[ahead] * graph.weight[move]
            share /= distances.paths[row[pair[of]], state[of]]
            pair = pair[of]
        else:
            if spread == "one":
                delay = graph.latency[move] + distances.latency[ahead]
                chosen = first_of_each(of, np.round(delay, 15), graph.link[move])
            else:
                salt = (seed, sender[pair], receiver[pair], graph.node[state])
                chosen = hashed(of, graph.is_nic[move], distances.paths[ahead], salt)
            move = move[chosen]
        steps.append((pair, graph.link[move], share))
        key = pair * graph.num_states + graph.target[move]
        merged, inverse = np.unique(key, return_inverse=True)
        share = sums(inverse, share, len(merged))
        pair, state = np.divmod(merged, graph.num_states)


def _nearer(
    graph: Moves, distances: Distances, row: Integers, state: Integers
) -> tuple[Integers, Integers]:
    """Moves from some states towards their destinations: which state, and the move.

    Few of a spine's many links lead to one leaf, so that all are never held at once.
    """
    degree = graph.after_start[state + 1] - graph.after_start[state]
    block = np.cumsum(degree) // MAX_MOVES
    parts = []
    for some in np.split(np.arange(len(state)), np.flatnonzero(np.diff(block)) + 1):
        of, place = expand(graph.after_start, state[some])
        of, move = some[of], graph.after[place]
        left = distances.hops[row[of], graph.target[move]]
        nearer = left == distances.hops[row[of], state[of]] - 1
        parts.append((of[nearer], move[nearer]))
    of, move = (np.concatenate(column) for column in zip(*parts, strict=True))
    return of, move


def first_of_each(of: Integers, delay: Floats, link: Integers) -> Integers:
    """Of each group the member of least latency, and among equals of least link."""
    order = np.lexsort((link, delay, of))
    is_first = np.diff(of[order], prepend=-1) != 0
    first: Integers = order[is_first]
    return first


def hashed(
    of: Integers, is_nic: Booleans, paths: Floats, salt: tuple[int | Integers, ...]
) -> Integers:
    """One move of each group, by a hash of what the group is about.

    A switch takes each next hop equally often. A host takes each of its NICs as often
    as it leads to paths, so that it uses them as split routing does on average.

    Args:
        of: group of each move, ascending from 0.
        is_nic: whether it leads from a host to a switch.
        paths: behind it [1].
        salt: see `hashed_index`.
    """
    weight = np.where(is_nic, np.minimum(paths, MAX_PATHS), 1).astype(np.int64)
    totals = np.bincount(of, weight).astype(np.int64)
    drawn = np.cumsum(totals) - totals + hashed_index(totals, salt)
    return np.searchsorted(np.cumsum(weight), drawn, side="right")
