"""Networks without switches: hosts joined to hosts, which pass traffic on.

Every generator takes the bandwidth [B/s] and latency [s] of its links, and names a
worst even cut where one is known; `tests/topologies/graphs` compares those with an
enumeration of all even cuts on small networks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations

import numpy as np

from rehearsal.topologies.graphs.arrays import Integers
from rehearsal.topologies.graphs.layouts import Circle
from rehearsal.topologies.graphs.network import Cable, Cables, Network, require, wired
from rehearsal.topologies.units import BytesPerSecond, Seconds


def ring(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """Hosts in a circle, each joined to the next.

    Args:
        hosts: at least 3, or it is no ring; 2 give one cable [1].
        bandwidth: of each link [B/s].
        latency: of each link [s].
    """
    require(holds=hosts >= 2, otherwise=f"a ring needs at least 2 hosts, got {hosts}")
    cables = [Cables(*_neighbours((hosts,), wraps=True), bandwidth, latency)]
    layout = Circle(hosts) if hosts > 2 else None
    return wired(f"ring of {hosts}", hosts, cables, half=range(hosts // 2), layout=layout)


def wheel(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """A ring of hosts 1 … n - 1, all joined to the hub, host 0.

    The hub is a host like the others and passes traffic on, as in NetworkX.

    Args:
        hosts: hub included, at least 4 [1].
        bandwidth: of each link [B/s].
        latency: of each link [s].
    """
    require(holds=hosts >= 4, otherwise=f"a wheel needs at least 4 hosts, got {hosts}")
    rim = range(1, hosts)
    ends = [*((0, host) for host in rim), *_circle(rim)]
    cables = [Cable(a, b, bandwidth, latency) for a, b in ends]
    return wired(f"wheel of {hosts}", hosts, cables, half=rim[: hosts // 2])


def full(*, hosts: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """Every host joined to every other.

    Args:
        hosts: at least 2 [1].
        bandwidth: of each link [B/s].
        latency: of each link [s].
    """
    require(
        holds=hosts >= 2, otherwise=f"a fully connected network needs at least 2 hosts, got {hosts}"
    )
    cables = [Cable(a, b, bandwidth, latency) for a, b in combinations(range(hosts), 2)]
    return wired(f"full of {hosts}", hosts, cables, half=range(hosts // 2))


def torus(*, shape: Sequence[int], bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """A grid of hosts whose every dimension closes to a ring.

    A dimension of 2 has one cable between its two, not two in parallel.

    Args:
        shape: hosts along each dimension, usually two or three of them [1].
        bandwidth: of each link [B/s].
        latency: of each link [s].
    """
    return _grid(shape, bandwidth, latency, wraps=True)


def mesh(*, shape: Sequence[int], bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """A grid of hosts whose dimensions end at their borders.

    Args:
        shape: hosts along each dimension, usually two or three of them [1].
        bandwidth: of each link [B/s].
        latency: of each link [s].
    """
    return _grid(shape, bandwidth, latency, wraps=False)


def hypercube(*, dimension: int, bandwidth: BytesPerSecond, latency: Seconds) -> Network:
    """2^dimension hosts, joined where their numbers differ in one bit.

    Args:
        dimension: from 1 to 20 [1].
        bandwidth: of each link [B/s].
        latency: of each link [s].
    """
    require(
        holds=1 <= dimension <= 20,
        otherwise=f"the dimension of a hypercube must be from 1 to 20, got {dimension}",
    )
    hosts = 2**dimension
    cables = [
        Cable(host, host | 1 << bit, bandwidth, latency)
        for host in range(hosts)
        for bit in range(dimension)
        if not host >> bit & 1
    ]
    name = f"hypercube of {dimension} dimensions"
    half = range(hosts // 2)
    return wired(name, hosts, cables, shape=(2,) * dimension, wraps=True, half=half)


def _circle(nodes: Sequence[int]) -> list[tuple[int, int]]:
    """Each node with the next."""
    return list(zip(nodes, [*nodes[1:], nodes[0]], strict=True))


def _grid(
    shape: Sequence[int], bandwidth: BytesPerSecond, latency: Seconds, *, wraps: bool
) -> Network:
    name = f"{'torus' if wraps else 'mesh'} {'x'.join(map(str, shape))}"
    sizes = tuple(shape)
    require(
        holds=len(sizes) > 0 and min(sizes) >= 1 and math.prod(sizes) >= 2,
        otherwise=(f"invalid shape = {list(sizes)}; use a list of positive sizes, such as [4, 4]"),
    )
    cables = [Cables(*_neighbours(sizes, wraps=wraps), bandwidth, latency)]
    hosts = math.prod(sizes)
    longest = max(range(len(sizes)), key=lambda axis: sizes[axis])
    stride = math.prod(sizes[longest + 1 :])
    half = [
        host
        for host in range(hosts)
        # Only an even longest dimension is cut straight across.
        if sizes[longest] % 2 == 0 and host // stride % sizes[longest] < sizes[longest] // 2
    ]
    return wired(name, hosts, cables, shape=sizes, wraps=wraps, half=half)


def _neighbours(sizes: tuple[int, ...], *, wraps: bool) -> tuple[Integers, Integers]:
    """Pairs of hosts one step apart, each pair once, host by host and axis by axis."""
    host = np.arange(math.prod(sizes))[:, None]
    size = np.array(sizes)
    stride = len(host) // np.cumprod(size)
    is_last = host // stride % size == size - 1
    other = host + np.where(is_last, 1 - size, 1) * stride
    exists = ~is_last | (wraps & (size > 2))
    return np.broadcast_to(host, other.shape)[exists], other[exists]
