"""Traffic of the busiest device and the busiest node in a neighbour exchange.

Limits: a group's ranks fill nodes in order, from the first device of a node. Groups that share a
node or start within one are timed like the first group.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from rehearsal.simulator.primitives.workload import Transfer
from rehearsal.topologies.units import Bytes


class PeakTraffic(NamedTuple):
    """The most bytes through one port in one direction.

    Fields:
        device_bytes: Between one device and all others.
        node_bytes: Between one node and all other nodes.
    """

    device_bytes: Bytes
    node_bytes: Bytes


def compute_peak_traffic(sends: Iterable[Transfer], devices_per_node: int) -> PeakTraffic:
    """Return the most that one device and one node send or receive."""
    bytes_by_device: dict[tuple[str, int], Bytes] = defaultdict(float)
    bytes_by_node: dict[tuple[str, int], Bytes] = defaultdict(float)
    for source, destination, size in sends:
        bytes_by_device["out", source] += size
        bytes_by_device["in", destination] += size
        if source // devices_per_node != destination // devices_per_node:
            bytes_by_node["out", source // devices_per_node] += size
            bytes_by_node["in", destination // devices_per_node] += size
    peaks = (max(loads.values(), default=0.0) for loads in (bytes_by_device, bytes_by_node))
    return PeakTraffic(*peaks)
