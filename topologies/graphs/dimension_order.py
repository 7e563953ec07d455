"""Dimension-order routing on tori and meshes: one dimension after the other.

Along a dimension that wraps around, a route takes the shorter direction, and the ascending one on a
tie. Hardware routes this way because it is deadlock-free on meshes.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from rehearsal.topologies.graphs.network import GraphError, Network
from rehearsal.topologies.graphs.ragged_arrays import IntArray


def route_in_dimension_order(network: Network, endpoints: IntArray) -> tuple[IntArray, IntArray]:
    """Return the pair index and the link of every hop of every route.

    Args:
        network: A torus, mesh or hypercube.
        endpoints: Rows of (sender, receiver).

    Raises:
        GraphError: The network is not a grid.
    """
    if not network.shape:
        raise GraphError(f"dimension-order routing requires a torus or mesh, not {network.name}")
    lookup = _get_link_lookup(network)
    pair, node = np.arange(len(endpoints)), endpoints[:, 0].copy()
    pairs: list[IntArray] = [np.zeros(0, np.int64)]
    links: list[IntArray] = [np.zeros(0, np.int64)]
    for axis, size in enumerate(network.shape):
        stride = int(np.prod(network.shape[axis + 1 :]))
        target_coord = endpoints[:, 1] // stride % size
        direction = _direction(node // stride % size, target_coord, size, wraps=network.wraps)
        while True:
            coord = node // stride % size
            is_moving = coord != target_coord
            if not np.any(is_moving):
                break
            next_coord = np.where(is_moving, (coord + direction) % size, coord)
            next_node = node + (next_coord - coord) * stride
            pairs.append(pair[is_moving])
            links.append(lookup.find(node[is_moving], next_node[is_moving]))
            node = next_node
    return np.concatenate(pairs), np.concatenate(links)


def _direction(coord: IntArray, target_coord: IntArray, size: int, *, wraps: bool) -> IntArray:
    """Return the direction to travel along a dimension, +1 or -1."""
    if not wraps:
        return np.where(target_coord > coord, 1, -1)
    return np.where((target_coord - coord) % size * 2 <= size, 1, -1)


class _LinkLookup:
    """An index of links by source and target node."""

    def __init__(self, network: Network) -> None:
        self.num_nodes = network.num_nodes
        key = network.source * self.num_nodes + network.target
        self.order = np.argsort(key, kind="stable")
        self.keys = key[self.order]

    def find(self, source: IntArray, target: IntArray) -> IntArray:
        """Return the link from each source to its target."""
        position = np.searchsorted(self.keys, source * self.num_nodes + target)
        return self.order[position]


_get_link_lookup = lru_cache(maxsize=2)(_LinkLookup)
