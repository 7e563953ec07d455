"""Batched shortest-path search: hops, latency and path counts to many destinations.

The search runs on a `StateGraph`. For plain shortest paths, a state is a node. For up/down routing,
it is a node plus whether the path has started to descend. The search is breadth-first, backwards
from the destinations, one whole frontier at a time.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.network import Network
from rehearsal.topologies.graphs.ragged_arrays import (
    BoolArray,
    FloatArray,
    IntArray,
    expand_groups,
    group_by_key,
)

UNREACHED = -1
_MAX_BATCH_ELEMENTS = 1 << 22  # (states or edges) × destinations, to bound memory


@dataclass(frozen=True, eq=False)
class StateGraph:
    """The directed graph that routing searches, whose vertices ("states") are network nodes.

    Fields:
        source, target: The end states of each edge.
        link, latency: The link that each edge crosses, and its latency [s].
        weight: Multiplicity of each edge in `PathDistances.num_paths`, usually 1.
        is_nic: Whether the edge leads from a host to a switch.
        out_edges, out_offsets: Outgoing edges of each state, in CSR form.
        in_edges, in_offsets: Incoming edges of each state, in CSR form.
        node: Network node of each state, which is an input of the ECMP hash.
    """

    num_states: int
    source: IntArray
    target: IntArray
    link: IntArray
    latency: FloatArray
    weight: FloatArray
    is_nic: BoolArray
    out_edges: IntArray
    out_offsets: IntArray
    in_edges: IntArray
    in_offsets: IntArray
    node: IntArray

    def edges_between(self, source: IntArray, target: IntArray) -> tuple[IntArray, IntArray]:
        """Return `(query index, edge)` for all edges from each source to its target."""
        order, sorted_keys = self._edge_index
        state_pair_id = source * self.num_states + target
        first_match = np.searchsorted(sorted_keys, state_pair_id)
        num_matches = np.searchsorted(sorted_keys, state_pair_id, side="right") - first_match
        query_index = np.repeat(np.arange(len(state_pair_id)), num_matches)
        offsets = np.cumsum(num_matches) - num_matches
        position = np.arange(len(query_index)) - offsets[query_index] + first_match[query_index]
        return query_index, order[position]

    @cached_property
    def _edge_index(self) -> tuple[IntArray, IntArray]:
        """The edges sorted by source and target state, and their sort keys."""
        state_pair_id = self.source * self.num_states + self.target
        order = np.argsort(state_pair_id, kind="stable")
        return order, state_pair_id[order]


class ReducedGraph(NamedTuple):
    """The routing search graph without the hosts whose only cable leads to a switch.

    Every path of such a host starts or ends with that cable, so all hosts of a switch share one
    search on a much smaller graph.

    Fields:
        state: Vertex in `graph` of each node, or of its switch if the node was removed.
        uplink, downlink: Links from and to each removed node. -1 for other nodes.
    """

    graph: StateGraph
    state: IntArray
    uplink: IntArray
    downlink: IntArray


@dataclass(frozen=True, slots=True, eq=False)
class PathDistances:
    """Shortest-path data, with one row per destination and one column per graph vertex.

    Fields:
        hops: Hop count, or `UNREACHED` if there is no path.
        latency: Minimum latency among the shortest paths [s].
        num_paths: Number of shortest paths.
    """

    hops: IntArray
    latency: FloatArray
    num_paths: FloatArray


def build_state_graph(
    network: Network, *, up_down: bool = False, failed: tuple[int, ...] = ()
) -> StateGraph:
    """Build the graph that routing searches, leaving out the network's `failed` links.

    With `up_down`, a path never climbs to a higher switch tier once it has descended. Node n has
    two vertices for that: n while ascending, and n + num_nodes while descending.
    """
    is_healthy = np.ones(network.num_links, bool)
    is_healthy[list(failed)] = False
    link = np.flatnonzero(is_healthy)
    source, target = network.source[link], network.target[link]
    num_states = network.num_nodes
    if up_down:
        levels = np.array(network.levels)
        is_uplink = levels[target] > levels[source]
        is_downlink = ~is_uplink
        down_source = source[is_downlink]
        down_target = target[is_downlink] + num_states
        source = np.concatenate([source[is_uplink], down_source, down_source + num_states])
        target = np.concatenate([target[is_uplink], down_target, down_target])
        link = np.concatenate([link[is_uplink], link[is_downlink], link[is_downlink]])
        num_states *= 2
    return state_graph_from_edges(network, np.arange(num_states), source, target, link)


@lru_cache(maxsize=4)
def build_reduced_graph(
    network: Network, *, up_down: bool, failed: tuple[int, ...]
) -> ReducedGraph:
    """Build the routing search graph, merging each single-cable host into its switch.

    With `up_down` no host is merged, because a switch has two vertices: ascending and descending.
    """
    graph = build_state_graph(network, up_down=up_down, failed=failed)
    state = np.arange(graph.num_states)
    uplink, downlink = np.full((2, graph.num_states), -1)
    if up_down:
        return ReducedGraph(graph, state, uplink, downlink)

    # Find the hosts whose only cable leads to a switch, and remember its two links.
    host = np.flatnonzero(_find_dead_ends(graph) & (np.diff(graph.in_offsets) == 1))
    out_edge = graph.out_edges[graph.out_offsets[host]]
    is_removed = (host < network.num_hosts) & (graph.target[out_edge] >= network.num_hosts)
    host = host[is_removed]
    out_edge = out_edge[is_removed]
    uplink[host] = graph.link[out_edge]
    downlink[host] = graph.link[graph.in_edges[graph.in_offsets[host]]]

    # Renumber the remaining vertices. A removed host takes the number of its switch.
    remaining = np.flatnonzero(uplink < 0)
    state[remaining] = np.arange(len(remaining))
    state[host] = state[graph.target[out_edge]]
    is_remaining_edge = (uplink[graph.source] < 0) & (uplink[graph.target] < 0)
    source = state[graph.source[is_remaining_edge]]
    target = state[graph.target[is_remaining_edge]]
    link = graph.link[is_remaining_edge]
    reduced_graph = state_graph_from_edges(network, remaining, source, target, link)
    return ReducedGraph(reduced_graph, state, uplink, downlink)


def host_hop_matrix(network: Network, hosts: IntArray, failed: tuple[int, ...]) -> IntArray:
    """Return the hop counts between distinct `hosts`, with one row per sender."""
    graph, state, uplink, _ = build_reduced_graph(network, up_down=False, failed=failed)
    unique_states, state_index = np.unique(state[hosts], return_inverse=True)
    batch_size = search_batch_size(graph)
    batch_hops = [
        compute_distances(graph, unique_states[start : start + batch_size]).hops[:, unique_states]
        for start in range(0, len(unique_states), batch_size)
    ]
    hops = np.concatenate(batch_hops).T[np.ix_(state_index, state_index)]
    access_hops = (uplink[hosts] >= 0).astype(np.int64)
    hops = np.where(hops == UNREACHED, UNREACHED, hops + access_hops + access_hops[:, None])
    np.fill_diagonal(hops, 0)
    return hops


def state_graph_from_edges(
    network: Network, node: IntArray, source: IntArray, target: IntArray, link: IntArray
) -> StateGraph:
    """Build a routing search graph from edge arrays; `node` gives each vertex's network node."""
    num_states = len(node)
    num_hosts = network.num_hosts
    out_edges, out_offsets = group_by_key(source, num_states)
    in_edges, in_offsets = group_by_key(target, num_states)
    return StateGraph(
        num_states=num_states,
        source=source,
        target=target,
        link=link,
        latency=network.latency[link],
        weight=np.ones(len(link)),
        is_nic=(network.source[link] < num_hosts) & (network.target[link] >= num_hosts),
        out_edges=out_edges,
        out_offsets=out_offsets,
        in_edges=in_edges,
        in_offsets=in_offsets,
        node=node,
    )


def search_batch_size(graph: StateGraph) -> int:
    """Return how many destinations to search at once.

    Each destination needs memory for all states, and for a frontier of up to all edges.
    """
    return max(1, _MAX_BATCH_ELEMENTS // max(graph.num_states, len(graph.source)))


def compute_distances(
    graph: StateGraph, destinations: IntArray, origins: tuple[IntArray, IntArray] | None = None
) -> PathDistances:
    """Compute the hops, latency and number of shortest paths to each destination.

    Args:
        destinations: Target vertices of `graph`, one per row of the result.
        origins: The (rows, start vertices) whose distances are needed. Defaults to all. Vertices on
            no path from them may stay `UNREACHED`.
    """
    shape = (len(destinations), graph.num_states)
    hops = np.full(shape, UNREACHED, np.int64)
    latency = np.full(shape, np.inf)
    num_paths = np.zeros(shape)
    destination_index = np.arange(len(destinations))
    state = destinations
    hops[destination_index, state] = 0
    latency[destination_index, state] = 0.0
    num_paths[destination_index, state] = 1.0
    is_needed = np.ones(shape, bool)
    if origins is not None:
        is_needed[:] = ~_find_dead_ends(graph)
        is_needed[origins] = True
    depth = 0
    num_unreached = np.full(len(destinations), graph.num_states - 1)
    while len(destination_index):
        depth += 1
        frontier_index, position = expand_groups(graph.in_offsets, state)
        edge = graph.in_edges[position]
        origin = graph.source[edge]
        matrix_index = destination_index[frontier_index], origin
        is_new = (hops[matrix_index] == UNREACHED) & is_needed[matrix_index]
        frontier_index = frontier_index[is_new]
        edge = edge[is_new]
        origin = origin[is_new]
        flat_index = destination_index[frontier_index] * graph.num_states + origin
        successor = destination_index[frontier_index], state[frontier_index]
        path_latency = graph.latency[edge] + latency[successor]
        np.minimum.at(latency.reshape(-1), flat_index, path_latency)
        np.add.at(num_paths.reshape(-1), flat_index, num_paths[successor] * graph.weight[edge])
        # Deduplicate without sorting: write positions and keep the one that survives.
        position = np.arange(len(flat_index))
        hops.reshape(-1)[flat_index] = position
        reached = flat_index[hops.reshape(-1)[flat_index] == position]
        hops.reshape(-1)[reached] = depth
        destination_index, state = np.divmod(reached, graph.num_states)
        if origins is not None:
            is_active = np.zeros(len(destinations), bool)
            is_active[origins[0][hops[origins] == UNREACHED]] = True
        else:  # in a dense graph the last frontier is the costliest
            num_unreached -= np.bincount(destination_index, minlength=len(num_unreached))
            is_active = num_unreached > 0
        stays_in_frontier = is_active[destination_index]
        destination_index = destination_index[stays_in_frontier]
        state = state[stays_in_frontier]
    return PathDistances(hops, latency, num_paths)


def _find_dead_ends(graph: StateGraph) -> BoolArray:
    """Return a mask of the vertices that no path passes through, such as most hosts."""
    in_degree = np.diff(graph.in_offsets)
    out_degree = np.diff(graph.out_offsets)
    is_dead_end: BoolArray = in_degree == 0
    single_link_states = np.flatnonzero((in_degree == 1) & (out_degree == 1))
    predecessor = graph.source[graph.in_edges[graph.in_offsets[single_link_states]]]
    successor = graph.target[graph.out_edges[graph.out_offsets[single_link_states]]]
    is_dead_end[single_link_states] = predecessor == successor
    return is_dead_end
