"""Trace shortest paths for many pairs at once, advancing all of them hop by hop."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.ecmp import ecmp_index
from rehearsal.topologies.graphs.layouts import MultipathPolicy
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


class PathSelection(NamedTuple):
    """How pairs choose among their shortest paths.

    `seed`, `sender` and `receiver` are the inputs of the ECMP hash.
    """

    spread: MultipathPolicy
    seed: int
    sender: IntArray
    receiver: IntArray

    def for_pairs(self, pairs: IntArray) -> PathSelection:
        """Return the selection for a subset of the pairs."""
        return self._replace(sender=self.sender[pairs], receiver=self.receiver[pairs])


def walk_routes(
    graph: StateGraph,
    distances: PathDistances,
    row: IntArray,
    state: IntArray,
    selection: PathSelection,
) -> list[RouteStep]:
    """Return a `(pair, link, fraction)` step for each hop of all pairs.

    Args:
        row: Row of each pair's destination in `distances`.
        state: Start state of each pair.
    """
    steps: list[RouteStep] = []
    pair, fraction = np.arange(len(row)), np.ones(len(row))
    spread, seed, sender, receiver = selection
    while True:
        in_transit = distances.hops[row[pair], state] > 0
        pair, state, fraction = pair[in_transit], state[in_transit], fraction[in_transit]
        if not len(pair):
            return steps
        group_index, edge = _shortest_path_edges(graph, distances, row[pair], state)
        successor = row[pair[group_index]], graph.target[edge]
        if spread == "split":
            fraction = fraction[group_index] * distances.num_paths[successor] * graph.weight[edge]
            fraction /= distances.num_paths[row[pair[group_index]], state[group_index]]
            pair = pair[group_index]
        else:
            if spread == "one":
                latency = graph.latency[edge] + distances.latency[successor]
                # Rounding makes sums of the same latencies in a different order tie.
                chosen = choose_lowest_latency(group_index, np.round(latency, 15), graph.link[edge])
            else:
                hash_inputs = (seed, sender[pair], receiver[pair], graph.node[state])
                chosen = choose_by_hash(
                    group_index, graph.is_nic[edge], distances.num_paths[successor], hash_inputs
                )
            edge = edge[chosen]
        steps.append((pair, graph.link[edge], fraction))
        # Merge the paths of a pair that meet again, or their number grows exponentially.
        key = pair * graph.num_states + graph.target[edge]
        unique_keys, inverse = np.unique(key, return_inverse=True)
        fraction = segment_sum(inverse, fraction, len(unique_keys))
        pair, state = np.divmod(unique_keys, graph.num_states)


def _shortest_path_edges(
    graph: StateGraph, distances: PathDistances, row: IntArray, state: IntArray
) -> tuple[IntArray, IntArray]:
    """Return `(state index, edge)` for the edges that approach each destination.

    Only a few of a spine's many links lead to a given leaf, so edges are filtered in batches.
    """
    degree = graph.out_offsets[state + 1] - graph.out_offsets[state]
    batch_index = np.cumsum(degree) // MAX_EDGES_PER_BATCH
    batch_results = []
    for batch in np.split(np.arange(len(state)), np.flatnonzero(np.diff(batch_index)) + 1):
        group_index, position = expand_groups(graph.out_offsets, state[batch])
        group_index, edge = batch[group_index], graph.out_edges[position]
        remaining_hops = distances.hops[row[group_index], graph.target[edge]]
        is_closer = remaining_hops == distances.hops[row[group_index], state[group_index]] - 1
        batch_results.append((group_index[is_closer], edge[is_closer]))
    group_index, edge = (np.concatenate(column) for column in zip(*batch_results, strict=True))
    return group_index, edge


def choose_lowest_latency(group_index: IntArray, latency: FloatArray, link: IntArray) -> IntArray:
    """Pick each group's member with the lowest latency, breaking ties by link."""
    order = np.lexsort((link, latency, group_index))
    is_first = np.diff(group_index[order], prepend=-1) != 0
    chosen: IntArray = order[is_first]
    return chosen


def choose_by_hash(
    group_index: IntArray,
    is_nic: BoolArray,
    num_paths: FloatArray,
    hash_inputs: tuple[int | IntArray, ...],
) -> IntArray:
    """Pick one edge of each group by an ECMP hash.

    A switch picks each next hop equally often. A host weights each NIC by its number of paths, so
    on average it uses them as split routing does.

    Args:
        group_index: Group of each edge, ascending from 0.
        is_nic: Whether the edge leads from a host to a switch.
        num_paths: Paths that continue from each edge.
    """
    weight = np.where(is_nic, np.minimum(num_paths, MAX_PATHS_PER_NIC), 1).astype(np.int64)
    totals = np.bincount(group_index, weight).astype(np.int64)
    ticket = np.cumsum(totals) - totals + ecmp_index(totals, hash_inputs)
    return np.searchsorted(np.cumsum(weight), ticket, side="right")
