"""Trace shortest paths for many pairs at once, advancing all of them hop by hop.

Pairs that are one or two hops apart take a fast path that lists their paths. Most pairs in a
collective are neighbours or share a switch, and a search from thousands of destinations would
dominate its cost. The results equal those of `walk_routes` for every multipath policy.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.closed_form_routing import MultipathPolicy, ecmp_index
from rehearsal.topologies.graphs.ragged_arrays import (
    BoolArray,
    FloatArray,
    IntArray,
    expand_groups,
    segment_sum,
)
from rehearsal.topologies.graphs.shortest_paths import PathDistances, StateGraph

RouteStep = tuple[IntArray, IntArray, FloatArray]
MAX_EDGES_PER_BATCH = 1_048_576  # bounds memory
MAX_PATHS_PER_NIC = 1_048_576  # caps the hash weights, so that sums cannot overflow

_MAX_PATHS = 1 << 22  # per batch, to bound memory


class PathSelection(NamedTuple):
    """The multipath policy by which host pairs choose among their shortest paths.

    `seed`, `sender` and `receiver` are each pair's inputs of the ECMP hash.
    """

    spread: MultipathPolicy
    seed: IntArray
    sender: IntArray
    receiver: IntArray

    def for_pairs(self, pairs: IntArray) -> PathSelection:
        """Return the same multipath policy for a subset of the host pairs."""
        return self._replace(
            sender=self.sender[pairs], receiver=self.receiver[pairs], seed=self.seed[pairs]
        )


def walk_routes(
    graph: StateGraph,
    distances: PathDistances,
    row: IntArray,
    state: IntArray,
    selection: PathSelection,
) -> list[RouteStep]:
    """Follow all pairs' shortest paths and return `(pair, link, traffic fraction)` per hop.

    Args:
        row: Row of each host pair's destination in `distances`.
        state: Vertex of `graph` at which each pair starts.
    """
    steps: list[RouteStep] = []
    pair = np.arange(len(row))
    traffic_fraction = np.ones(len(row))
    spread, seed, sender, receiver = selection
    while True:
        in_transit = distances.hops[row[pair], state] > 0
        pair = pair[in_transit]
        state = state[in_transit]
        traffic_fraction = traffic_fraction[in_transit]
        if not len(pair):
            return steps
        group_index, edge = _shortest_path_edges(graph, distances, row[pair], state)
        successor = row[pair[group_index]], graph.target[edge]
        if spread == "split":
            traffic_fraction = (
                traffic_fraction[group_index] * distances.num_paths[successor] * graph.weight[edge]
            )
            traffic_fraction /= distances.num_paths[row[pair[group_index]], state[group_index]]
            pair = pair[group_index]
        else:
            if spread == "one":
                latency = graph.latency[edge] + distances.latency[successor]
                chosen = choose_lowest_latency(group_index, latency, graph.link[edge])
            else:
                hash_inputs = (seed[pair], sender[pair], receiver[pair], graph.node[state])
                chosen = choose_by_hash(
                    group_index, graph.is_nic[edge], distances.num_paths[successor], hash_inputs
                )
            edge = edge[chosen]
        steps.append((pair, graph.link[edge], traffic_fraction))
        # Merge the paths of a pair that meet again, or their number grows exponentially.
        pair_state_id = pair * graph.num_states + graph.target[edge]
        unique_ids, inverse = np.unique(pair_state_id, return_inverse=True)
        traffic_fraction = segment_sum(inverse, traffic_fraction, len(unique_ids))
        pair, state = np.divmod(unique_ids, graph.num_states)


def _shortest_path_edges(
    graph: StateGraph, distances: PathDistances, destination_index: IntArray, state: IntArray
) -> tuple[IntArray, IntArray]:
    """Return `(index into state, edge)` for each edge that leads one hop nearer its target.

    Only a few of a spine's many links lead to a given leaf, so edges are filtered in batches.
    """
    degree = graph.out_offsets[state + 1] - graph.out_offsets[state]
    batch_results = []
    for batch in np.split(np.arange(len(state)), _batch_boundaries(degree, MAX_EDGES_PER_BATCH)):
        group_index, position = expand_groups(graph.out_offsets, state[batch])
        group_index = batch[group_index]
        edge = graph.out_edges[position]
        remaining_hops = distances.hops[destination_index[group_index], graph.target[edge]]
        is_closer = (
            remaining_hops == distances.hops[destination_index[group_index], state[group_index]] - 1
        )
        batch_results.append((group_index[is_closer], edge[is_closer]))
    group_index, edge = (np.concatenate(column) for column in zip(*batch_results, strict=True))
    return group_index, edge


def choose_lowest_latency(group_index: IntArray, latency: FloatArray, link: IntArray) -> IntArray:
    """Return the index of each group's lowest-latency edge, breaking ties by link index."""
    # Rounding makes sums of the same latencies in a different order tie.
    order = np.lexsort((link, np.round(latency, 15), group_index))
    is_first = np.diff(group_index[order], prepend=-1) != 0
    chosen: IntArray = order[is_first]
    return chosen


def choose_by_hash(
    group_index: IntArray,
    is_nic: BoolArray,
    num_paths: FloatArray,
    hash_inputs: tuple[int | IntArray, ...],
) -> IntArray:
    """Pick each flow's next edge among its candidates by an ECMP hash.

    A switch picks each next hop equally often. A host weights each NIC by its number of paths, so
    on average all paths are used evenly.

    Args:
        group_index: The flow that each candidate edge belongs to, ascending from 0.
        is_nic: Whether the edge leads from a host to a switch.
        num_paths: Paths that continue from each edge.
    """
    weight = np.where(is_nic, np.minimum(num_paths, MAX_PATHS_PER_NIC), 1).astype(np.int64)
    totals = np.bincount(group_index, weight).astype(np.int64)
    ticket = np.cumsum(totals) - totals + ecmp_index(totals, hash_inputs)
    return np.searchsorted(np.cumsum(weight), ticket, side="right")


class _TwoHopPaths(NamedTuple):
    """All two-hop paths of some pairs, sorted by pair and first edge."""

    pair: IntArray
    first_edge: IntArray
    second_edge: IntArray


class _NextHopCandidates(NamedTuple):
    """The edges that each host pair can take next, grouped by pair.

    Fields:
        state: Vertex of the `StateGraph` that each edge leaves.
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
    """Return a mask of the host pairs at most two hops apart, and the hops of their routes.

    `start` and `end` are each pair's first and last vertex in `graph`, and must differ.
    """
    is_short = np.zeros(len(start), bool)
    pair, edge = graph.edges_between(start, end)
    is_short[pair] = True
    steps = _last_hop_steps(graph, pair, edge, selection)
    remaining = np.flatnonzero(~is_short)
    out_degrees = np.diff(graph.out_offsets)[start[remaining]]
    for batch in np.split(remaining, _batch_boundaries(out_degrees, _MAX_PATHS)):
        paths = _list_two_hop_paths(graph, start, end, batch)
        is_short[paths.pair] = True
        steps += _two_hop_steps(graph, paths, selection)
    return is_short, steps


def _batch_boundaries(out_degrees: IntArray, max_edges: int) -> IntArray:
    """Return where to split host pairs so that a batch has about `max_edges` next hops."""
    batch_index = np.cumsum(out_degrees) // max_edges
    return np.flatnonzero(np.diff(batch_index)) + 1


def _list_two_hop_paths(
    graph: StateGraph, start: IntArray, end: IntArray, pairs: IntArray
) -> _TwoHopPaths:
    group_index, position = expand_groups(graph.out_offsets, start[pairs])
    first_edge = graph.out_edges[position]
    path_index, second_edge = graph.edges_between(graph.target[first_edge], end[pairs][group_index])
    return _TwoHopPaths(pairs[group_index[path_index]], first_edge[path_index], second_edge)


def _two_hop_steps(
    graph: StateGraph, paths: _TwoHopPaths, selection: PathSelection
) -> list[RouteStep]:
    """Return `(pair, link, traffic fraction)` for both hops of two-hop routes."""
    if not len(paths.pair):
        return []
    # Paths with the same first edge are adjacent, and form one candidate.
    is_new = np.diff(paths.pair, prepend=-1) != 0
    is_new |= np.diff(paths.first_edge, prepend=-1) != 0
    candidate_index = np.cumsum(is_new) - 1
    pair = paths.pair[is_new]
    first_edge = paths.first_edge[is_new]
    if selection.spread == "split":
        paths_per_pair = np.bincount(paths.pair)
        first_hop_fraction = np.bincount(candidate_index) / paths_per_pair[pair]
        path_fraction = 1.0 / paths_per_pair[paths.pair]
        return [
            (pair, graph.link[first_edge], first_hop_fraction),
            (paths.pair, graph.link[paths.second_edge], path_fraction),
        ]
    min_latency = np.minimum.reduceat(graph.latency[paths.second_edge], np.flatnonzero(is_new))
    num_paths = np.bincount(candidate_index).astype(np.float64)
    candidates = _NextHopCandidates(
        pair, first_edge, graph.source[first_edge], min_latency, num_paths
    )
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
    """Return `(pair, link, traffic fraction)` for routes' last edges, given grouped by pair."""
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
    """Return the index of the next hop that each pair takes under single-path routing."""
    is_group_start = np.diff(candidates.pair, prepend=-1) != 0
    group_index = np.cumsum(is_group_start) - 1
    if selection.spread == "one":
        latency = graph.latency[candidates.edge] + candidates.remaining_latency
        link = graph.link[candidates.edge]
        return choose_lowest_latency(group_index, latency, link)
    pair = candidates.pair[is_group_start]
    endpoints = selection.sender[pair], selection.receiver[pair]
    node = graph.node[candidates.state[is_group_start]]
    hash_inputs = (selection.seed[pair], *endpoints, node)
    is_nic = graph.is_nic[candidates.edge]
    return choose_by_hash(group_index, is_nic, candidates.num_paths, hash_inputs)
