"""The graph of a node that a file describes: NVLink as it is, and a tree of PCIe.

The tree has a tier for each distance over PCIe that occurs between the ends of the
node, so that the nearest adapter of a device is the one with the fewest links between.
Host bridges of a socket reach each other as fast as what hangs on them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

from rehearsal.topologies.graphs.network import Cable, wired
from rehearsal.topologies.graphs.nodes import Node
from rehearsal.topologies.node_files.inside import (
    NODE,
    PHB,
    PIX,
    PXB,
    SYS,
    Inside,
    connected,
    nvlink_groups,
)
from rehearsal.topologies.units import BytesPerSecond

_TIERS = {
    PIX: "PCIe switch",
    PXB: "upper PCIe switch",
    PHB: "host bridge",
    NODE: "socket",
    SYS: "link of sockets",
}


class Widths(NamedTuple):
    """What the links of a node give.

    Fields:
        nvlink: one NVLink between devices [B/s].
        pcie: a device's link to its PCIe switch or host bridge [B/s].
        bridge: the uplink of a PCIe switch [B/s].
        socket: a socket's link to the others [B/s].
        adapter: of each adapter [B/s].
    """

    nvlink: BytesPerSecond
    pcie: BytesPerSecond
    bridge: BytesPerSecond
    socket: BytesPerSecond
    adapter: BytesPerSecond


def described(inside: Inside, adapters: int, widths: Widths, most: int) -> Node:
    """A node as a file describes it.

    Args:
        inside: of the node.
        adapters: of the node; a file without any has them spread over the devices [1].
        widths: of its links.
        most: NVLinks that a device has [1].

    Raises:
        NodeFileError: a device has more NVLinks.
    """
    inside = _adapted(inside, adapters)
    ends = inside.devices + inside.adapters
    labels = [f"device {device}" for device in range(inside.devices)]
    labels += [f"adapter {adapter}" for adapter in range(inside.adapters)]
    fabric: list[Cable] = []
    for devices, links in nvlink_groups(inside, most):
        if links:
            width = links * widths.nvlink
            fabric += [Cable(device, len(labels), width, 0.0) for device in devices]
            labels.append(f"switch {len(labels) - ends}")
            continue
        for a, b in combinations(devices, 2):
            if count := inside.nvlinks[a][b]:
                fabric.append(Cable(a, b, count * widths.nvlink, 0.0))
    cables = [*fabric, *_tree(inside, widths, labels)]
    network = wired(
        f"described node of {inside.devices}",
        ends,
        cables,
        labels=labels,
        num_switches=len(labels) - ends,
    )
    return Node(network=network, num_devices=inside.devices, num_fabric_links=2 * len(fabric))


def _adapted(inside: Inside, adapters: int) -> Inside:
    """The node with so many adapters; those that no file names are near devices."""
    if inside.adapters:
        return inside.with_adapters(adapters)
    near = [index * inside.devices // adapters for index in range(adapters)]
    ends = [*range(inside.devices), *near]
    distance = tuple(
        tuple(0 if a == b else inside.distance[ends[a]][ends[b]] or PIX for b in range(len(ends)))
        for a in range(len(ends))
    )
    return inside._replace(distance=distance)


def _tree(inside: Inside, widths: Widths, labels: list[str]) -> list[Cable]:
    """Cables of PCIe; `labels` gets the switches between them."""
    size = len(inside.distance)
    # Of each end: the node of the tree above it, what that may send up, and its tier.
    tops = [
        (end, widths.pcie if end < inside.devices else widths.adapter, 0) for end in range(size)
    ]
    cables: list[Cable] = []
    for tier in sorted({d for row in inside.distance for d in row} - {0}):
        for members in connected(size, _within(inside, tier)):
            node, below = len(labels), dict.fromkeys(tops[end] for end in members)
            number = sum(label.startswith(_TIERS[tier]) for label in labels)
            labels.append(f"{_TIERS[tier]} {number}")
            total = 0.0
            for child, sent, beneath in below:
                width = sent
                if beneath in {PIX, PXB}:
                    width = widths.bridge
                if tier == SYS:
                    width = min(width, widths.socket)
                total += width
                cables.append(Cable(child, node, width, 0.0))
            for end in members:
                tops[end] = (node, total, tier)
    return cables


def _within(inside: Inside, tier: int) -> Sequence[Sequence[int]]:
    """Which ends are at most so far from each other."""
    return [[0 < distance <= tier for distance in row] for row in inside.distance]
