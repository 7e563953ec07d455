"""Traffic of the busiest device and the busiest node in a neighbour exchange."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from rehearsal.simulator.primitives.workload import Transfer
from rehearsal.topologies.units import Bytes


class PeakTraffic(NamedTuple):
    """The most bytes in one direction between a device, or a node, and all the others."""

    device_bytes: Bytes
    node_bytes: Bytes


def compute_peak_traffic(sends: Iterable[Transfer], devices_per_node: int) -> PeakTraffic:
    """Return the most that one device and one node send or receive.

    Limits: a group's ranks fill nodes in order, from the first device of a node. Groups that share
    a node or start within one are timed like the first group.
    """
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
