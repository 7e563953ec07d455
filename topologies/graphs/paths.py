"""Shortest paths over many destinations at once: hops, latency and number of paths.

`Moves` is a graph of states. For plain shortest paths a state is a node; for up/down
paths it is a node together with whether the path has begun to descend. All searches
run breadth first from the destinations backwards, a whole frontier at a time.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.arrays import Booleans, Floats, Integers, expand, grouped
from rehearsal.topologies.graphs.network import Network

UNREACHED = -1
_BLOCK = 1 << 22  # states or moves × destinations at once, to bound memory


@dataclass(frozen=True, slots=True, eq=False)
class Moves:
    """What a message may do next.

    Fields:
        num_states: states are numbered from 0 [1].
        source, target: states before and after each move.
        link: that the move crosses.
        latency: of that link [s].
        weight: with which the move counts in `Distances.paths`; usually 1 [1].
        is_nic: whether that link leads from a host to a switch.
        after: moves out of each state, state by state.
        after_start: where each state's moves begin in `after`.
        before, before_start: the same for moves into each state.
        node: number of each state in the whole network, which hashes depend on.
    """

    num_states: int
    source: Integers
    target: Integers
    link: Integers
    latency: Floats
    weight: Floats
    is_nic: Booleans
    after: Integers
    after_start: Integers
    before: Integers
    before_start: Integers
    node: Integers


class Core(NamedTuple):
    """A network without the hosts that have one cable, to a switch.

    All paths of such a host begin or end with that cable, so the hosts of a switch
    share one search, on a far smaller graph.

    Fields:
        moves: between the nodes that are left.
        state: of each node, or of its switch if it is left out.
        up, down: link from and to each node that is left out; -1 for the others.
    """

    moves: Moves
    state: Integers
    up: Integers
    down: Integers


@dataclass(frozen=True, slots=True, eq=False)
class Distances:
    """From every state to some destinations; one row for each of those.

    Fields:
        hops: links on a shortest path; `UNREACHED` where there is none [1].
        latency: the least among the paths of fewest hops [s].
        paths: number of paths of fewest hops [1].
    """

    hops: Integers
    latency: Floats
    paths: Floats


@lru_cache(maxsize=4)
def moves(network: Network, *, up_down: bool = False, failed: tuple[int, ...] = ()) -> Moves:
    """Moves over a network's working links.

    Args:
        network: nodes and links.
        up_down: never up again after the first step down; state n is node n while
            climbing, state n + num_nodes the same node while descending.
        failed: links that no path may cross.
    """
    works = np.ones(network.num_links, bool)
    works[list(failed)] = False
    link = np.flatnonzero(works)
    source, target = network.source[link], network.target[link]
    num_states = network.num_nodes
    if up_down:
        levels = np.array(network.levels)
        climbs = levels[target] > levels[source]
        falls = ~climbs
        source = np.concatenate([source[climbs], source[falls], source[falls] + num_states])
        target = np.concatenate(
            [target[climbs], target[falls] + num_states, target[falls] + num_states]
        )
        link = np.concatenate([link[climbs], link[falls], link[falls]])
        num_states *= 2
    return moves_between(network, np.arange(num_states), source, target, link)


@lru_cache(maxsize=4)
def core(network: Network, *, up_down: bool, failed: tuple[int, ...]) -> Core:
    """The core of a network; for the arguments see `moves`.

    Up/down paths keep all hosts, since they reach a switch in either of two states.
    """
    graph = moves(network, up_down=up_down, failed=failed)
    state = np.arange(graph.num_states)
    up, down = np.full((2, graph.num_states), -1)
    if up_down:
        return Core(graph, state, up, down)
    host = np.flatnonzero(_dead_ends(graph) & (np.diff(graph.before_start) == 1))
    out = graph.after[graph.after_start[host]]
    is_left_out = (host < network.num_hosts) & (graph.target[out] >= network.num_hosts)
    host, out = host[is_left_out], out[is_left_out]
    up[host] = graph.link[out]
    down[host] = graph.link[graph.before[graph.before_start[host]]]
    kept = np.flatnonzero(up < 0)
    state[kept] = np.arange(len(kept))
    state[host] = state[graph.target[out]]
    move = (up[graph.source] < 0) & (up[graph.target] < 0)
    source, target = state[graph.source[move]], state[graph.target[move]]
    return Core(moves_between(network, kept, source, target, graph.link[move]), state, up, down)


def host_hops(network: Network, hosts: Integers, failed: tuple[int, ...]) -> Integers:
    """Fewest links from each of some distinct hosts, by row, to each other [1]."""
    graph, state, up, _ = core(network, up_down=False, failed=failed)
    ends, of = np.unique(state[hosts], return_inverse=True)
    block = block_size(graph)
    rows = [
        distances(graph, ends[first : first + block]).hops[:, ends]
        for first in range(0, len(ends), block)
    ]
    hops = np.concatenate(rows).T[np.ix_(of, of)]
    cables = (up[hosts] >= 0).astype(np.int64)
    hops = np.where(hops == UNREACHED, UNREACHED, hops + cables + cables[:, None])
    np.fill_diagonal(hops, 0)
    return hops


def moves_between(
    network: Network, node: Integers, source: Integers, target: Integers, link: Integers
) -> Moves:
    """Moves between states, each of which is some node; see `Moves`."""
    num_states, hosts = len(node), network.num_hosts
    after, after_start = grouped(source, num_states)
    before, before_start = grouped(target, num_states)
    return Moves(
        num_states=num_states,
        source=source,
        target=target,
        link=link,
        latency=network.latency[link],
        weight=np.ones(len(link)),
        is_nic=(network.source[link] < hosts) & (network.target[link] >= hosts),
        after=after,
        after_start=after_start,
        before=before,
        before_start=before_start,
        node=node,
    )


def block_size(graph: Moves) -> int:
    """Number of destinations to search at once [1].

    Each has all states, and a frontier of up to all moves.
    """
    return max(1, _BLOCK // max(graph.num_states, len(graph.source)))


def distances(
    graph: Moves, destinations: Integers, origins: tuple[Integers, Integers] | None = None
) -> Distances:
    """Way from every state to each destination.

    Args:
        graph: the moves.
        destinations: states; one row of the result each.
        origins: rows and states that are asked for, all if left out; what is not on
            the way from any of them may stay unreached.
    """
    shape = (len(destinations), graph.num_states)
    hops = np.full(shape, UNREACHED, np.int64)
    latency, paths = np.full(shape, np.inf), np.zeros(shape)
    row, state = np.arange(len(destinations)), destinations
    hops[row, state], latency[row, state], paths[row, state] = 0, 0.0, 1.0
    is_wanted = np.ones(shape, bool)
    if origins is not None:
        is_wanted[:] = ~_dead_ends(graph)
        is_wanted[origins] = True
    step, left = 0, np.full(len(destinations), graph.num_states - 1)
    while len(row):
        step += 1
        of, place = expand(graph.before_start, state)
        move = graph.before[place]
        origin = graph.source[move]
        is_new = (hops[row[of], origin] == UNREACHED) & is_wanted[row[of], origin]
        of, move, origin = of[is_new], move[is_new], origin[is_new]
        key = row[of] * graph.num_states + origin
        ahead = row[of], state[of]
        delay = graph.latency[move] + latency[ahead]
        np.minimum.at(latency.reshape(-1), key, delay)
        np.add.at(paths.reshape(-1), key, paths[ahead] * graph.weight[move])
        # Each state once, without sorting: the place that was written last.
        place = np.arange(len(key))
        hops.reshape(-1)[key] = place
        reached = key[hops.reshape(-1)[key] == place]
        hops.reshape(-1)[reached] = step
        row, state = np.divmod(reached, graph.num_states)
        if origins is not None:
            goes_on = np.zeros(len(destinations), bool)
            goes_on[origins[0][hops[origins] == UNREACHED]] = True
        else:  # in a dense graph the last frontier is the costliest
            left -= np.bincount(row, minlength=len(left))
            goes_on = left > 0
        row, state = row[goes_on[row]], state[goes_on[row]]
    return Distances(hops, latency, paths)


def _dead_ends(graph: Moves) -> Booleans:
    """States that only lead back to where one came from; most hosts do."""
    before, after = np.diff(graph.before_start), np.diff(graph.after_start)
    is_end: Booleans = before == 0
    single = np.flatnonzero((before == 1) & (after == 1))
    came = graph.source[graph.before[graph.before_start[single]]]
    goes = graph.target[graph.after[graph.after_start[single]]]
    is_end[single] = came == goes
    return is_end
