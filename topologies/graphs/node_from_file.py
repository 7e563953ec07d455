"""Build a node's NVLink and PCIe graph from a topology file.

The PCIe tree has one tier for each PCIe distance that occurs between the node's endpoints, so a
device's nearest NIC is the one with the fewest hops. The host bridges of a socket are connected
without oversubscription.
"""

from __future__ import annotations

from itertools import combinations
from math import ceil, floor
from typing import NamedTuple

from rehearsal.topologies.graphs.network import Cable, build_network
from rehearsal.topologies.graphs.node_graph import NodeGraph
from rehearsal.topologies.node_files.node_topology import (
    NODE,
    PHB,
    PIX,
    PXB,
    SYS,
    NodeTopology,
    connected_components,
    find_nvlink_groups,
)
from rehearsal.units import BytesPerSecond

_TIER_LABELS = {
    PIX: "PCIe switch",
    PXB: "upper PCIe switch",
    PHB: "host bridge",
    NODE: "socket",
    SYS: "link of sockets",
}


class NodeBandwidths(NamedTuple):
    """The bandwidths of the links inside a node.

    Fields:
        nvlink: A single NVLink between devices.
        pcie: A device's link to its PCIe switch or host bridge.
        socket: The link between CPU sockets.
    """

    nvlink: BytesPerSecond
    pcie: BytesPerSecond
    switch_uplink: BytesPerSecond
    socket: BytesPerSecond
    nic: BytesPerSecond


def build_node_from_topology(
    topology: NodeTopology, num_nics: int, bandwidths: NodeBandwidths, max_nvlinks: int
) -> NodeGraph:
    """Build the NVLink and PCIe links of the node that a topology file describes.

    Args:
        num_nics: NICs to use. If the file lists none, they are spread over the devices.
        max_nvlinks: NVLinks per device.

    Raises:
        NodeFileError: A device in the file has more than `max_nvlinks` NVLinks.
    """
    topology = _with_num_nics(topology, num_nics)
    num_endpoints = topology.num_devices + topology.num_nics
    labels = [f"device {device}" for device in range(topology.num_devices)]
    labels += [f"adapter {nic}" for nic in range(topology.num_nics)]
    fabric: list[Cable] = []
    for devices, switch_links in find_nvlink_groups(topology, max_nvlinks):
        if switch_links:
            bandwidth = switch_links * bandwidths.nvlink
            fabric += [Cable(device, len(labels), bandwidth, 0.0) for device in devices]
            labels.append(f"switch {len(labels) - num_endpoints}")
            continue
        for a, b in combinations(devices, 2):
            if count := topology.nvlinks[a][b]:
                fabric.append(Cable(a, b, count * bandwidths.nvlink, 0.0))
    cables = [*fabric, *_build_pcie_tree(topology, bandwidths, labels)]
    name = f"described node of {topology.num_devices}"
    num_switches = len(labels) - num_endpoints
    network = build_network(name, num_endpoints, cables, labels=labels, num_switches=num_switches)
    return NodeGraph(
        network=network, num_devices=topology.num_devices, num_fabric_links=2 * len(fabric)
    )


def _with_num_nics(topology: NodeTopology, num_nics: int) -> NodeTopology:
    """Keep the `num_nics` nearest NICs, or add NICs beside the devices if none are listed."""
    if topology.num_nics:
        return topology.keep_nearest_nics(num_nics)
    # Fewer NICs than GPUs: each is next to the first of the GPUs that use it.
    to_index = ceil if num_nics < topology.num_devices else floor
    nic_devices = [to_index(index * topology.num_devices / num_nics) for index in range(num_nics)]
    endpoints = [*range(topology.num_devices), *nic_devices]
    distance = tuple(
        tuple(
            0 if a == b else topology.distance[endpoints[a]][endpoints[b]] or PIX
            for b in range(len(endpoints))
        )
        for a in range(len(endpoints))
    )
    return topology._replace(distance=distance)


def _build_pcie_tree(
    topology: NodeTopology, bandwidths: NodeBandwidths, labels: list[str]
) -> list[Cable]:
    """Return the PCIe cables, and append the new switches to `labels`."""
    num_endpoints = len(topology.distance)
    # For each endpoint: (root of its subtree so far, its uplink bandwidth, its tier).
    subtree_roots = [
        (endpoint, bandwidths.pcie if endpoint < topology.num_devices else bandwidths.nic, 0)
        for endpoint in range(num_endpoints)
    ]
    cables: list[Cable] = []
    for tier in sorted({distance for row in topology.distance for distance in row} - {0}):
        is_within_tier = [[0 < distance <= tier for distance in row] for row in topology.distance]
        for members in connected_components(num_endpoints, is_within_tier):
            node = len(labels)
            children = dict.fromkeys(subtree_roots[endpoint] for endpoint in members)
            switch_index = sum(label.startswith(_TIER_LABELS[tier]) for label in labels)
            labels.append(f"{_TIER_LABELS[tier]} {switch_index}")
            total_bandwidth = 0.0
            for child, child_bandwidth, child_tier in children:
                bandwidth = child_bandwidth
                if child_tier in {PIX, PXB}:
                    bandwidth = bandwidths.switch_uplink
                if tier == SYS:
                    bandwidth = min(bandwidth, bandwidths.socket)
                total_bandwidth += bandwidth
                cables.append(Cable(child, node, bandwidth, 0.0))
            for endpoint in members:
                subtree_roots[endpoint] = (node, total_bandwidth, tier)
    return cables
