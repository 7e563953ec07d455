"""Compute link loads from a traffic matrix without routing every pair.

Evenly split traffic takes the same next hops whatever its source, so all traffic to one host merges
into a single flow. The cost depends on the number of receivers, not of pairs.
"""

from __future__ import annotations

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import (
    FloatArray,
    IntArray,
    expand_groups,
    segment_sum,
)
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.shortest_paths import (
    StateGraph,
    build_state_graph,
    compute_distances,
    search_batch_size,
)

_MAX_PAIRS_PER_BATCH = 1 << 14  # bounds memory


def compute_link_loads(
    routed_network: RoutedNetwork, endpoints: IntArray, amounts: FloatArray
) -> FloatArray:
    """Return the load on every link when pairs of hosts send.

    Args:
        endpoints: Rows of (sender, receiver).
        amounts: Bytes, or a rate, for each pair.

    Raises:
        PartitionError: Failed links separate a pair.
    """
    network = routed_network.network
    has_layout = network.layout is not None and network.num_switches > 0
    is_single_path = routed_network.spread != "split" or routed_network.paths == "dimension-order"
    if has_layout or is_single_path or routed_network.failed:
        loads = np.zeros(network.num_links)
        for start in range(0, len(endpoints), _MAX_PAIRS_PER_BATCH):
            batch = slice(start, start + _MAX_PAIRS_PER_BATCH)
            routes = routed_network.routes(endpoints[batch], bundled=True)
            loads += routes.link_loads(amounts[batch], len(loads))
        # Only representatives were routed. Copy their load to the rest of each bundle.
        return loads[routed_network.representative]
    is_up_down = routed_network.paths == "up-down"
    graph = build_state_graph(network, up_down=is_up_down)
    receivers, receiver_index = np.unique(endpoints[:, 1], return_inverse=True)
    loads, batch_size = np.zeros(network.num_links), search_batch_size(graph)
    for start in range(0, len(receivers), batch_size):
        in_batch = (receiver_index >= start) & (receiver_index < start + batch_size)
        destinations = receivers[start : start + batch_size] + is_up_down * network.num_nodes
        key = (receiver_index[in_batch] - start) * graph.num_states + endpoints[in_batch, 0]
        is_remote = endpoints[in_batch, 0] != endpoints[in_batch, 1]
        loads += _propagate_flows(graph, destinations, key[is_remote], amounts[in_batch][is_remote])
    return loads


def _propagate_flows(
    graph: StateGraph, destinations: IntArray, key: IntArray, amount: FloatArray
) -> FloatArray:
    """Return the link loads of flows that split evenly over their shortest paths.

    Args:
        destinations: States at which flows end.
        key: For each flow, its index into `destinations` times the number of states, plus its
            current state.
    """
    distances = compute_distances(graph, destinations)
    hops, num_paths = distances.hops.ravel(), distances.num_paths.ravel()
    loads = np.zeros(int(graph.link.max(initial=-1)) + 1)
    while len(key):
        key, inverse = np.unique(key, return_inverse=True)
        amount = segment_sum(inverse, amount, len(key))
        row, state = np.divmod(key, graph.num_states)
        flow_index, position = expand_groups(graph.out_offsets, state)
        edge = graph.out_edges[position]
        next_key = row[flow_index] * graph.num_states + graph.target[edge]
        is_nearer = hops[next_key] == hops[key[flow_index]] - 1
        flow_index, edge, next_key = flow_index[is_nearer], edge[is_nearer], next_key[is_nearer]
        forwarded = amount[flow_index] * num_paths[next_key] / num_paths[key[flow_index]]
        loads += segment_sum(graph.link[edge], forwarded, len(loads))
        in_transit = hops[next_key] > 0
        key, amount = next_key[in_transit], forwarded[in_transit]
    return loads
