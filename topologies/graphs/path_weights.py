"""Adaptive routing: divide a pair's bytes among its paths in proportion to their rates.

A link's *health* is its rate ÷ that of the fastest link at the same hop of the pair's paths, or the
health of the way onward if that is lower. Each switch scales the even shares of its next hops by
their health. With one of eight uplinks at a quarter of its rate, that uplink gets 0.25 / 7.25 of
the bytes, so all eight are equally busy. As its rate falls, the route becomes that without it.

Limits: the weights ignore the load, and no traffic takes a longer path to avoid a slow cable.
"""

from __future__ import annotations

import numpy as np

from rehearsal.topologies.graphs.network import Network
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, segment_sum
from rehearsal.topologies.graphs.route_table import Routes

_TOLERANCE = 1 - 1e-9


def weigh_paths(network: Network, routes: Routes, bundle_size: IntArray) -> Routes:
    """Return evenly split routes with less traffic on their slow paths.

    Args:
        bundle_size: The number of links that each listed link stands for.
    """
    num_pairs = len(routes.latency)
    pair = np.repeat(np.arange(num_pairs), np.diff(routes.offsets))
    rate = network.bandwidth[routes.link]

    # Only pairs that split over links of different rates can change.
    is_split = routes.fraction < _TOLERANCE
    is_slower = _compare_with_fastest(pair[is_split], rate[is_split]) < _TOLERANCE
    hops = np.flatnonzero(np.isin(pair, pair[is_split][is_slower]))
    if not len(hops):
        return routes

    link = routes.link[hops]
    even_shares = routes.fraction[hops] * bundle_size[link]
    shares = _divide_by_health(network, pair[hops], link, even_shares)
    fraction = routes.fraction.copy()
    fraction[hops] = shares / bundle_size[link]
    latency_changes = (shares - even_shares) * network.latency[link]
    latency = routes.latency + segment_sum(pair[hops], latency_changes, num_pairs)
    return Routes(routes.offsets, routes.link, fraction, latency)


def _divide_by_health(
    network: Network, pair: IntArray, link: IntArray, even_shares: FloatArray
) -> FloatArray:
    """Return the share of its pair's bytes that each hop carries."""
    # Each pair gets its own copy of the vertices on its paths.
    ends = pair * network.num_nodes + np.stack([network.source[link], network.target[link]])
    vertices, index = np.unique(ends.ravel(), return_inverse=True)
    source, target = index.reshape(2, -1)
    num_vertices = len(vertices)
    levels = _list_hops_by_depth(source, target, num_vertices)

    # The health spreads from the receivers back to the senders.
    weight = even_shares / segment_sum(source, even_shares, num_vertices)[source]
    health = np.ones(num_vertices)
    for hops in reversed(levels):
        relative_rate = _compare_with_fastest(pair[hops], network.bandwidth[link[hops]])
        weight[hops] *= np.minimum(relative_rate, health[target[hops]])
        health[source[hops]] = segment_sum(source[hops], weight[hops], num_vertices)[source[hops]]

    # The bytes then flow forward, and each vertex divides them by the weights.
    shares = np.zeros(len(link))
    arrived = np.ones(num_vertices)
    for hops in levels:
        shares[hops] = arrived[source[hops]] * weight[hops] / health[source[hops]]
        arrived = segment_sum(target[hops], shares[hops], num_vertices)
    return shares


def _list_hops_by_depth(source: IntArray, target: IntArray, num_vertices: int) -> list[IntArray]:
    """Return the first hops of all paths, then the second hops, and so on."""
    levels = []
    is_reached = np.bincount(target, minlength=num_vertices) == 0
    while len(hops := np.flatnonzero(is_reached[source])):
        levels.append(hops)
        is_reached = np.bincount(target[hops], minlength=num_vertices) > 0
    return levels


def _compare_with_fastest(pair: IntArray, rate: FloatArray) -> FloatArray:
    """Return each rate ÷ the highest rate of its pair."""
    fastest = np.zeros(pair.max(initial=0) + 1)
    np.maximum.at(fastest, pair, rate)
    return rate / fastest[pair]
