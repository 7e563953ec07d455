"""Generators for direct networks, which have no switches: hosts forward traffic.

Every generator takes the bandwidth [B/s] and latency [s] of its links, and records the minimum
bisection if it is known. `tests/topologies/graphs` checks those bisections by enumeration on small
networks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations, pairwise

import numpy as np

from rehearsal.topologies.graphs.closed_form_routing import RingRouting
from rehearsal.topologies.graphs.network import (
    Cable,
    CableArray,
    GraphError,
    Network,
    build_network,
)
from rehearsal.topologies.graphs.ragged_arrays import IntArray
from rehearsal.units import BytesPerSecond, Seconds


def ring(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """Hosts in a ring, each connected to the next.

    Two hosts are connected by a single cable.
    """
    if hosts < 2:
        raise GraphError(f"a ring needs at least 2 hosts, got {hosts}")
    cables = [CableArray(*_grid_edges((hosts,), wraps=True), bandwidth, latency)]
    closed_form_routing = RingRouting(hosts) if hosts > 2 else None
    return build_network(
        f"ring of {hosts}",
        hosts,
        cables,
        bisection_half=range(hosts // 2),
        layout=closed_form_routing,
    )


def wheel(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """A ring of hosts 1 … n - 1, all connected to the hub, host 0.

    The hub is an ordinary host that forwards traffic, as in NetworkX. `hosts` includes it. Fewer
    than four hosts are fully connected.
    """
    if hosts < 2:
        raise GraphError(f"a wheel needs at least 2 hosts, got {hosts}")
    rim = range(1, hosts)
    rim_edges = pairwise([*rim, rim[0]] if len(rim) > 2 else rim)
    edges = [*((0, host) for host in rim), *rim_edges]
    cables = [Cable(a, b, bandwidth, latency) for a, b in edges]
    return build_network(f"wheel of {hosts}", hosts, cables, bisection_half=rim[: hosts // 2])


def fully_connected(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """Every host connected to every other host."""
    if hosts < 2:
        raise GraphError(f"a fully connected network needs at least 2 hosts, got {hosts}")
    cables = [Cable(a, b, bandwidth, latency) for a, b in combinations(range(hosts), 2)]
    return build_network(f"full of {hosts}", hosts, cables, bisection_half=range(hosts // 2))


def torus(*, shape: Sequence[int], bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """A grid of hosts with wraparound links in every dimension.

    `shape` gives the hosts along each dimension. A dimension of size 2 has one cable, not two in
    parallel.
    """
    return _build_grid(shape, bandwidth, latency, wraps=True)


def mesh(*, shape: Sequence[int], bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """A grid of hosts without wraparound links.

    `shape` gives the hosts along each dimension.
    """
    return _build_grid(shape, bandwidth, latency, wraps=False)


def hypercube(
    *, dimension: int, hosts: int | None = None, bandwidth: BytesPerSecond, latency: Seconds
) -> Network:
    """2^dimension hosts, connected where their indices differ in one bit.

    With fewer `hosts`, the hypercube is incomplete: it lacks the highest indices.
    """
    if not 1 <= dimension <= 20:
        raise GraphError(f"the dimension of a hypercube must be from 1 to 20, got {dimension}")
    num_hosts = min(hosts or 2**dimension, 2**dimension)
    cables = [
        Cable(host, host | 1 << bit, bandwidth, latency)
        for host in range(num_hosts)
        for bit in range(dimension)
        if host < host | 1 << bit < num_hosts
    ]
    if num_hosts < 2**dimension:
        return build_network(f"incomplete hypercube of {num_hosts}", num_hosts, cables)
    name = f"hypercube of {dimension} dimensions"
    bisection_half = range(num_hosts // 2)
    return build_network(
        name, num_hosts, cables, shape=(2,) * dimension, wraps=True, bisection_half=bisection_half
    )


def _build_grid(
    shape: Sequence[int], bandwidth: BytesPerSecond, latency: Seconds, *, wraps: bool
) -> Network:
    name = f"{'torus' if wraps else 'mesh'} {'x'.join(map(str, shape))}"
    sizes = tuple(shape)
    if not (len(sizes) > 0 and min(sizes) >= 1 and math.prod(sizes) >= 2):
        raise GraphError(
            f"invalid shape = {list(sizes)}; use a list of positive sizes, such as [4, 4]"
        )
    cables = [CableArray(*_grid_edges(sizes, wraps=wraps), bandwidth, latency)]
    num_hosts = math.prod(sizes)
    longest_axis = max(range(len(sizes)), key=lambda axis: sizes[axis])
    stride = math.prod(sizes[longest_axis + 1 :])
    size = sizes[longest_axis]
    bisection_half = []
    if size % 2 == 0:  # otherwise a straight cut is not balanced
        bisection_half = [host for host in range(num_hosts) if host // stride % size < size // 2]
    return build_network(
        name, num_hosts, cables, shape=sizes, wraps=wraps, bisection_half=bisection_half
    )


def _grid_edges(sizes: tuple[int, ...], *, wraps: bool) -> tuple[IntArray, IntArray]:
    """Return each pair of adjacent hosts once, ordered by host and then by axis."""
    host = np.arange(math.prod(sizes))[:, None]
    size = np.array(sizes)
    stride = len(host) // np.cumprod(size)
    is_last = host // stride % size == size - 1
    neighbor = host + np.where(is_last, 1 - size, 1) * stride
    # In a dimension of size 2, the wraparound cable would duplicate the direct one.
    has_edge = ~is_last | (wraps & (size > 2))
    return np.broadcast_to(host, neighbor.shape)[has_edge], neighbor[has_edge]
