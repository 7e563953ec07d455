"""The network graph: hosts, switches and the directed links between them.

Nodes are numbered, hosts first. A cable is full duplex: cable `k` consists of link `2k` and its
reverse `2k + 1`, so the reverse of any link is `link ^ 1`. All per-link data is in read-only NumPy
arrays.

Generators also record structure that routing and metrics can use: the tiers, the shape of a grid,
and the minimum bisection if it is known.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.closed_form_routing import ClosedFormRouting
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.units import BytesPerSecond, Ratio, Seconds


class GraphError(ValueError):
    """Raised when a network cannot be built as specified."""


class PartitionError(GraphError):
    """Raised when some hosts cannot reach each other. `isolated_hosts` is the smaller side."""

    def __init__(self, message: str, isolated_hosts: Sequence[int]) -> None:
        self.isolated_hosts = tuple(isolated_hosts)
        super().__init__(message)


class Cable(NamedTuple):
    """A full-duplex connection between nodes `a` and `b`.

    Bandwidth and latency are per direction. The latency includes the switch.
    """

    a: int
    b: int
    bandwidth: BytesPerSecond
    latency: Seconds


class CableArray(NamedTuple):
    """Many cables as arrays, for networks too large to list them individually.

    The fields are those of `Cable`. They broadcast and are read in row-major order.
    """

    a: ArrayLike
    b: ArrayLike
    bandwidth: ArrayLike
    latency: ArrayLike


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Network:
    """Hosts and switches connected by directed links.

    Fields:
        name: The family or file name, with its parameters.
        num_hosts: Hosts are nodes 0 … num_hosts - 1. Switches follow them.
        source, target: The end nodes of each link.
        bandwidth, latency: Per link [B/s], [s].
        labels: Node names for messages and plots.
        levels: Tier of each node, 0 for hosts. Empty if there are no tiers.
        shape: Hosts along each dimension of a torus or mesh, in row-major order. Otherwise empty.
        wraps: Whether the dimensions of `shape` wrap around.
        bisection_half: Hosts on one side of the minimum bisection, if it is known.
        layout: Closed-form routing. None means that routes are found by search.
        degraded_links: Links that `with_degraded_links` has changed.
    """

    name: str
    num_hosts: int
    num_switches: int
    source: IntArray
    target: IntArray
    bandwidth: FloatArray
    latency: FloatArray
    labels: tuple[str, ...]
    levels: tuple[int, ...] = ()
    shape: tuple[int, ...] = ()
    wraps: bool = False
    bisection_half: tuple[int, ...] = ()
    layout: ClosedFormRouting | None = None
    degraded_links: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        """Make the arrays read-only."""
        for dataclass_field in fields(self):
            value = getattr(self, dataclass_field.name)
            if isinstance(value, np.ndarray):
                value.flags.writeable = False

    @property
    def num_nodes(self) -> int:
        """The number of hosts and switches."""
        return self.num_hosts + self.num_switches

    @property
    def num_links(self) -> int:
        """The number of directed links, two per cable."""
        return len(self.source)

    @property
    def may_have_unequal_paths(self) -> bool:
        """Whether the paths between two hosts may differ in their rates."""
        if self.layout is not None:  # the cables of one tier are built alike
            return bool(self.degraded_links)
        return bool((self.bandwidth != self.bandwidth[:1]).any())

    def link_name(self, link: int) -> str:
        """Return `from → to`, using the labels of the link's end nodes."""
        endpoints = int(self.source[link]), int(self.target[link])
        return " → ".join(self.labels[node] for node in endpoints)

    def links_between(self, a: int, b: int) -> tuple[int, ...]:
        """Return all links from node `a` to node `b`."""
        links = np.flatnonzero((self.source == a) & (self.target == b))
        return tuple(int(link) for link in links)

    def with_degraded_links(self, factors: Mapping[int, Ratio]) -> Network:
        """Return a copy with the bandwidth of some links scaled.

        Args:
            factors: Positive factor by link. Dead links are passed to routing as `failed` instead.

        Raises:
            GraphError: A factor is not positive, or a link does not exist.
        """
        bandwidth = self.bandwidth.copy()
        for link, factor in factors.items():
            if not 0 <= link < self.num_links:
                raise GraphError(f"there is no link {link} in {self.name}")
            if not factor > 0:
                raise GraphError(
                    f"the bandwidth factor of link {link} must be above 0, got"
                    f" {factor}; list a dead link among the failed links instead"
                )
            bandwidth[link] *= factor
        degraded_links = (*self.degraded_links, *factors)
        return replace(self, bandwidth=bandwidth, bisection_half=(), degraded_links=degraded_links)


def build_network(  # noqa: PLR0913 - one argument per field of `Network`
    name: str,
    num_hosts: int,
    cables: Sequence[Cable | CableArray],
    *,
    levels: Sequence[int] = (),
    labels: Sequence[str] = (),
    num_switches: int = 0,
    shape: tuple[int, ...] = (),
    wraps: bool = False,
    bisection_half: Sequence[int] = (),
    layout: ClosedFormRouting | None = None,
) -> Network:
    """Build a `Network` from a list of cables.

    Args:
        levels: If set, it also determines the number of switches.
        labels: Node names. Defaults to `host 3`, `switch 0` and so on.
        num_switches: Used only if `levels` is empty.

    Raises:
        GraphError: There are no hosts, or a bandwidth or latency is invalid.
    """
    if num_hosts < 1:
        raise GraphError(f"{name} has {num_hosts} hosts; a network needs at least 1")
    switch_count = len(levels) - num_hosts if levels else num_switches
    cable_arrays = [
        np.array([cable for cable in cables if isinstance(cable, Cable)]).reshape(-1, 4)
    ]
    if len(cable_arrays[0]) < len(cables):
        cable_arrays = [
            np.stack(np.broadcast_arrays(*cable), -1).reshape(-1, 4) for cable in cables
        ]
    cable_matrix = np.concatenate(cable_arrays, dtype=np.float64)
    endpoints = cable_matrix[:, :2].astype(np.int64)
    bandwidth = cable_matrix[:, 2]
    latency = cable_matrix[:, 3]
    if not np.all((bandwidth > 0) & np.isfinite(bandwidth)):
        raise GraphError(f"{name}: link bandwidth must be positive and finite")
    if not np.all((latency >= 0) & np.isfinite(latency)):
        raise GraphError(f"{name}: link latency must be non-negative and finite")
    if not labels:
        labels = [f"host {host}" for host in range(num_hosts)]
        labels += [f"switch {switch}" for switch in range(switch_count)]
    return Network(
        name=name,
        num_hosts=num_hosts,
        num_switches=switch_count,
        source=endpoints.reshape(-1),
        target=endpoints[:, ::-1].reshape(-1).copy(),
        bandwidth=np.repeat(bandwidth, 2),
        latency=np.repeat(latency, 2),
        labels=tuple(labels),
        levels=tuple(levels),
        shape=shape,
        wraps=wraps,
        bisection_half=tuple(bisection_half),
        layout=layout,
    )
