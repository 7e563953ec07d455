"""A fast path that routes pairs one or two hops apart by listing their paths.

Most pairs in a collective are neighbours or share a switch, and a search from thousands of
destinations would dominate its cost. The results equal those of `walk_routes` for every multipath
policy.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray, expand_groups
from rehearsal.topologies.graphs.route_walk import (
    PathSelection,
    RouteStep,
    choose_by_hash,
    choose_lowest_latency,
)
from rehearsal.topologies.graphs.shortest_paths import StateGraph

_MAX_PATHS = 1 << 22  # per batch, to bound memory


class _TwoHopPaths(NamedTuple):
    """All two-hop paths of some pairs, sorted by pair and first edge."""

    pair: IntArray
    first_edge: IntArray
    second_edge: IntArray


class _NextHopCandidates(NamedTuple):
    """The edges that each pair can take next, grouped by pair.

    Fields:
        state: Source state of each edge.
        remaining_latency: Minimum latency of the path after each edge [s].
        num_paths: Number of paths that continue from each edge.
    """

    pair: IntArray
    edge: IntArray
    state: IntArray
    remaining_latency: FloatArray
    num_paths: FloatArray


def route_short_pairs(
    graph: StateGraph, start: IntArray, end: IntArray, selection: PathSelection
) -> tuple[BoolArray, list[RouteStep]]:
    """Return which pairs are one or two hops apart, and the steps of their routes.

    `start` and `end` are the first and last state of each pair, and must differ.
    """
    index = _get_edge_index(graph)
    is_short = np.zeros(len(start), bool)
    pair, edge = index.edges_between(start, end)
    is_short[pair] = True
    steps = _last_hop_steps(graph, pair, edge, selection)
    remaining = np.flatnonzero(~is_short)
    out_degrees = np.diff(graph.out_offsets)[start[remaining]]
    for batch in np.split(remaining, _batch_boundaries(out_degrees)):
        paths = _list_two_hop_paths(graph, index, start, end, batch)
        is_short[paths.pair] = True
        steps += _two_hop_steps(graph, paths, selection)
    return is_short, steps


class _EdgeIndex:
    """An index of edges by source and target state."""

    def __init__(self, graph: StateGraph) -> None:
        self.num_states = graph.num_states
        key = graph.source * graph.num_states + graph.target
        self.order = np.argsort(key, kind="stable")
        self.key = key[self.order]

    def edges_between(self, source: IntArray, target: IntArray) -> tuple[IntArray, IntArray]:
        """Return `(query index, edge)` for all edges from each source to its target."""
        key = source * self.num_states + target
        first_match = np.searchsorted(self.key, key)
        counts = np.searchsorted(self.key, key, side="right") - first_match
        query_index = np.repeat(np.arange(len(key)), counts)
        offsets = np.cumsum(counts) - counts
        position = np.arange(len(query_index)) - offsets[query_index] + first_match[query_index]
        return query_index, self.order[position]


_get_edge_index = lru_cache(maxsize=4)(_EdgeIndex)


def _batch_boundaries(counts: IntArray) -> IntArray:
    """Return split points that bound the number of first edges per batch."""
    batch_index = np.cumsum(counts) // _MAX_PATHS
    return np.flatnonzero(np.diff(batch_index)) + 1


def _list_two_hop_paths(
    graph: StateGraph, index: _EdgeIndex, start: IntArray, end: IntArray, pairs: IntArray
) -> _TwoHopPaths:
    group_index, position = expand_groups(graph.out_offsets, start[pairs])
    first_edge = graph.out_edges[position]
    path_index, second_edge = index.edges_between(graph.target[first_edge], end[pairs][group_index])
    return _TwoHopPaths(pairs[group_index[path_index]], first_edge[path_index], second_edge)


def _two_hop_steps(
    graph: StateGraph, paths: _TwoHopPaths, selection: PathSelection
) -> list[RouteStep]:
    """Return the steps of pairs that are two hops apart."""
    if not len(paths.pair):
        return []
    # Paths with the same first edge are adjacent, and form one candidate.
    is_new = np.diff(paths.pair, prepend=-1) != 0
    is_new |= np.diff(paths.first_edge, prepend=-1) != 0
    candidate_index = np.cumsum(is_new) - 1
    pair, first_edge = paths.pair[is_new], paths.first_edge[is_new]
    if selection.spread == "split":
        paths_per_pair = np.bincount(paths.pair)
        fraction = np.bincount(candidate_index) / paths_per_pair[pair]
        path_fraction = 1.0 / paths_per_pair[paths.pair]
        return [
            (pair, graph.link[first_edge], fraction),
            (paths.pair, graph.link[paths.second_edge], path_fraction),
        ]
    min_latency = np.minimum.reduceat(graph.latency[paths.second_edge], np.flatnonzero(is_new))
    counts = np.bincount(candidate_index).astype(np.float64)
    candidates = _NextHopCandidates(pair, first_edge, graph.source[first_edge], min_latency, counts)
    chosen = _choose_candidates(graph, candidates, selection)
    is_chosen = np.zeros(len(pair), bool)
    is_chosen[chosen] = True
    on_chosen_edge = is_chosen[candidate_index]
    return [
        (pair[chosen], graph.link[first_edge[chosen]], np.ones(len(chosen))),
        *_last_hop_steps(
            graph, paths.pair[on_chosen_edge], paths.second_edge[on_chosen_edge], selection
        ),
    ]


def _last_hop_steps(
    graph: StateGraph, pair: IntArray, edge: IntArray, selection: PathSelection
) -> list[RouteStep]:
    """Return the steps over final edges, which must be grouped by pair.

    No path follows these edges, so only their own latency counts.
    """
    if not len(pair):
        return []
    if selection.spread == "split":
        return [(pair, graph.link[edge], 1.0 / np.bincount(pair)[pair])]
    zeros = np.zeros(len(pair))
    candidates = _NextHopCandidates(pair, edge, graph.source[edge], zeros, zeros + 1)
    chosen = _choose_candidates(graph, candidates, selection)
    return [(pair[chosen], graph.link[edge[chosen]], np.ones(len(chosen)))]


def _choose_candidates(
    graph: StateGraph, candidates: _NextHopCandidates, selection: PathSelection
) -> IntArray:
    """Return the index of the candidate that each pair takes."""
    is_group_start = np.diff(candidates.pair, prepend=-1) != 0
    group_index = np.cumsum(is_group_start) - 1
    if selection.spread == "one":
        latency = graph.latency[candidates.edge] + candidates.remaining_latency
        link = graph.link[candidates.edge]
        # Round exactly as `walk_routes` does, so that both break ties alike.
        return choose_lowest_latency(group_index, np.round(latency, 15), link)
    pair = candidates.pair[is_group_start]
    endpoints = selection.sender[pair], selection.receiver[pair]
    node = graph.node[candidates.state[is_group_start]]
    hash_inputs = (selection.seed, *endpoints, node)
    is_nic = graph.is_nic[candidates.edge]
    return choose_by_hash(group_index, is_nic, candidates.num_paths, hash_inputs)
