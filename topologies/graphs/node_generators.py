"""Generators for nodes: NVSwitch, direct links, cube mesh, NVLink pairs and plain PCIe trees.

Bandwidths are per direction. Latencies are per link, so a message through a switch pays two.
Devices reach NICs, and devices outside their fabric, through a two-socket PCIe tree.

Common arguments: `adapters` is the number of NICs, `switches` the number of PCIe switches over both
sockets, and `pcie_bandwidth` and `pcie_latency` describe each PCIe link. `socket_bandwidth` and
`socket_latency` describe the link between the sockets, whose bandwidth defaults to that of PCIe.

In a PCIe tree, devices attach to switches (PLX), and switches to the host bridge of their socket.
Two sockets are connected by QPI or UPI. Devices, switches and NICs are distributed in order, as
evenly as possible. A NIC's link inside the node has the NIC's bandwidth and no latency, because the
inter-node network accounts for that.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from typing import Literal, NamedTuple, get_args

from rehearsal.topologies.graphs.network import Cable, GraphError, build_network
from rehearsal.topologies.graphs.node_graph import NodeGraph
from rehearsal.units import BytesPerSecond, Seconds

# NVLinks per GPU pair in a DGX-1: within each of the two identical quads, and across them from
# device d to d + 4.
_V100_QUAD_NVLINKS = {(0, 1): 1, (0, 2): 1, (0, 3): 2, (1, 2): 2, (1, 3): 1, (2, 3): 2}
_V100_CROSS_NVLINKS = (2, 2, 1, 1)
_P100_QUAD_NVLINKS = dict.fromkeys(_V100_QUAD_NVLINKS, 1)
_P100_CROSS_NVLINKS = (1, 1, 1, 1)
_DGX_PCIE_SWITCHES = 4

NicAttachment = Literal["switch", "socket"]


def switched_node(  # noqa: PLR0913 - the arguments are plan keys
    *,
    devices: int,
    adapters: int = 1,
    adapter_bandwidth: BytesPerSecond,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    pcie_bandwidth: BytesPerSecond | None = None,
    pcie_latency: Seconds = 0.0,
    switches: int = 4,
    socket_bandwidth: BytesPerSecond | None = None,
) -> NodeGraph:
    """Devices on one non-blocking switch (NVSwitch, or an ideal crossbar).

    Args:
        bandwidth, latency: A device's link to the switch.
        pcie_bandwidth: A device's link to the PCIe switch that leads to its NIC. If unset, the NICs
            attach to the devices' switch.
    """
    endpoints = NodeEndpoints(devices, adapters, adapter_bandwidth)
    # `NvlinkDomainGraph` relies on cable d connecting device d to the switch.
    fabric_switch = devices + adapters
    fabric = [Cable(device, fabric_switch, bandwidth, latency) for device in range(devices)]
    tree = None
    if pcie_bandwidth is not None:
        tree = PcieTree(pcie_bandwidth, pcie_latency, switches, socket_bandwidth)
    return assemble_node("switch", endpoints, fabric, tree, switch_label="switch")


def hybrid_cube_mesh(  # noqa: PLR0913 - the arguments are plan keys
    *,
    devices: int = 8,
    links: int = 6,
    adapters: int = 4,
    adapter_bandwidth: BytesPerSecond,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    pcie_bandwidth: BytesPerSecond,
    pcie_latency: Seconds = 0.0,
    socket_bandwidth: BytesPerSecond | None = None,
    socket_latency: Seconds = 0.0,
) -> NodeGraph:
    """The eight GPUs of a DGX-1: a cube with two fully connected faces.

    Devices 0 to 3 are fully connected, as are 4 to 7, and d is connected to d + 4. With six
    NVLinks, a device has double links to some of its four neighbours. Other pairs use PCIe: four
    switches with two devices and one NIC each.

    Args:
        links: NVLinks per device: 6 (V100) or 4 (P100).
        bandwidth: Total bandwidth of a device's NVLinks.

    Source: the V100 link counts and PCIe layout are from `nvidia-smi topo -m` of a DGX-1 in
    microsoft/msccl-tools (50846977), tests/test_topologies.py. The P100 layout is from memory: the
    same pairs, with one link each.
    """
    if not (devices == 8 and links in {4, 6}):
        raise GraphError(
            f"a hybrid cube mesh cannot have {devices} GPUs with {links} NVLinks each;"
            " it has 8 GPUs with 6 (V100) or 4 (P100)"
        )
    quad_links = _V100_QUAD_NVLINKS if links == 6 else _P100_QUAD_NVLINKS
    cross_links = _V100_CROSS_NVLINKS if links == 6 else _P100_CROSS_NVLINKS
    links_by_pair = {
        **quad_links,
        **{(a + 4, b + 4): count for (a, b), count in quad_links.items()},
        **{(device, device + 4): count for device, count in enumerate(cross_links)},
    }
    fabric = [
        Cable(a, b, count * bandwidth / links, latency) for (a, b), count in links_by_pair.items()
    ]
    tree = PcieTree(
        pcie_bandwidth, pcie_latency, _DGX_PCIE_SWITCHES, socket_bandwidth, socket_latency
    )
    endpoints = NodeEndpoints(devices, adapters, adapter_bandwidth)
    return assemble_node("hybrid-cube-mesh", endpoints, fabric, tree)


def nvlink_pairs(  # noqa: PLR0913 - the arguments are plan keys
    *,
    devices: int,
    adapters: int = 1,
    adapter_bandwidth: BytesPerSecond,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    pcie_bandwidth: BytesPerSecond,
    pcie_latency: Seconds = 0.0,
    switches: int = 2,
    socket_bandwidth: BytesPerSecond | None = None,
    socket_latency: Seconds = 0.0,
) -> NodeGraph:
    """Pairs of devices with an NVLink bridge, and PCIe for all other traffic.

    `bandwidth` and `latency` describe one bridge. With an odd number of devices, the last has none.
    """
    fabric = [Cable(device, device + 1, bandwidth, latency) for device in range(0, devices - 1, 2)]
    tree = PcieTree(pcie_bandwidth, pcie_latency, switches, socket_bandwidth, socket_latency)
    endpoints = NodeEndpoints(devices, adapters, adapter_bandwidth)
    return assemble_node("nvlink-pairs", endpoints, fabric, tree)


def fully_connected_node(  # noqa: PLR0913 - the arguments are plan keys
    *,
    devices: int,
    adapters: int = 1,
    adapter_bandwidth: BytesPerSecond,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    pcie_bandwidth: BytesPerSecond,
    pcie_latency: Seconds = 0.0,
    switches: int = 2,
    socket_bandwidth: BytesPerSecond | None = None,
) -> NodeGraph:
    """Devices with a direct link between every pair.

    Examples are nodes of four A100 or eight MI300X. `bandwidth` is a device's total, divided evenly
    among its peers.
    """
    fabric = [
        Cable(a, b, bandwidth / (devices - 1), latency) for a, b in combinations(range(devices), 2)
    ]
    tree = PcieTree(pcie_bandwidth, pcie_latency, switches, socket_bandwidth)
    endpoints = NodeEndpoints(devices, adapters, adapter_bandwidth)
    return assemble_node("full", endpoints, fabric, tree)


class NodeEndpoints(NamedTuple):
    """The number of devices and NICs in a node, and the bandwidth of each NIC."""

    num_devices: int
    num_nics: int
    nic_bandwidth: BytesPerSecond


class PcieTree(NamedTuple):
    """The parameters of a PCIe tree.

    Fields:
        bandwidth: Bandwidth of a device's link.
        latency: Latency of each link in the tree.
        switches: Number of PCIe switches. With 0, devices attach to the host bridges.
        socket_bandwidth: Bandwidth between the sockets. Defaults to a switch's uplink.
        sockets: Number of host bridges, 1 or 2.
        bridge_bandwidth: Bandwidth of a switch's uplink. Defaults to `bandwidth`.
    """

    bandwidth: BytesPerSecond
    latency: Seconds
    switches: int
    socket_bandwidth: BytesPerSecond | None = None
    socket_latency: Seconds = 0.0
    sockets: int = 2
    bridge_bandwidth: BytesPerSecond | None = None
    nic_attachment: NicAttachment = "switch"


def pcie_single_root(  # noqa: PLR0913 - the arguments are plan keys
    *,
    devices: int,
    adapters: int = 1,
    adapter_bandwidth: BytesPerSecond,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    switches: int = 2,
    bridge_bandwidth: BytesPerSecond | None = None,
    nics_on: NicAttachment = "switch",
) -> NodeGraph:
    """Devices on PCIe switches under one host bridge.

    `adapters` is the number of NICs, and `nics_on` attaches them to a PCIe "switch" or to the
    "socket". See `PcieTree` for the other arguments.
    """
    tree = PcieTree(
        bandwidth,
        latency,
        switches,
        sockets=1,
        bridge_bandwidth=bridge_bandwidth,
        nic_attachment=nics_on,
    )
    endpoints = NodeEndpoints(devices, adapters, adapter_bandwidth)
    return assemble_node("pcie-single-root", endpoints, [], tree)


def pcie_dual_root(  # noqa: PLR0913 - the arguments are plan keys
    *,
    devices: int,
    adapters: int = 1,
    adapter_bandwidth: BytesPerSecond,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    switches: int = 2,
    bridge_bandwidth: BytesPerSecond | None = None,
    socket_bandwidth: BytesPerSecond | None = None,
    socket_latency: Seconds = 0.0,
    nics_on: NicAttachment = "switch",
) -> NodeGraph:
    """Devices on PCIe switches under two host bridges, connected by QPI or UPI.

    Each socket has half of the devices. A single NIC is on the first socket. See `pcie_single_root`
    for the arguments.
    """
    tree = PcieTree(
        bandwidth,
        latency,
        switches,
        socket_bandwidth,
        socket_latency,
        bridge_bandwidth=bridge_bandwidth,
        nic_attachment=nics_on,
    )
    endpoints = NodeEndpoints(devices, adapters, adapter_bandwidth)
    return assemble_node("pcie-dual-root", endpoints, [], tree)


def assemble_node(
    name: str,
    endpoints: NodeEndpoints,
    fabric: Sequence[Cable],
    tree: PcieTree | None,
    switch_label: str | None = None,
) -> NodeGraph:
    """Build a node from the cables of its device fabric and a PCIe tree.

    Args:
        fabric: Cables between devices, or from devices to the fabric switch.
        tree: If None, the NICs attach to the fabric switch.
        switch_label: Label of the fabric switch, if any. It is numbered after the endpoints.
    """
    num_devices, num_nics, nic_bandwidth = endpoints
    if not (num_devices >= 1 and num_nics >= 0 and (tree is None or tree.switches >= 0)):
        raise GraphError(
            f"invalid node with {num_devices} GPUs and {num_nics} NICs; it needs at least 1"
            " GPU, and the NIC and PCIe switch counts cannot be negative"
        )
    num_endpoints = num_devices + num_nics
    labels = [
        *(f"device {device}" for device in range(num_devices)),
        *(f"adapter {nic}" for nic in range(num_nics)),
        *([switch_label] if switch_label else ()),
    ]
    cables = list(fabric)
    if tree is None:
        cables += [
            Cable(nic_endpoint, num_endpoints, nic_bandwidth, 0.0)
            for nic_endpoint in range(num_devices, num_endpoints)
        ]
    else:
        cables += _build_tree_cables(tree, endpoints, len(labels))
        labels += (f"PCIe switch {index}" for index in range(tree.switches))
        labels += (f"host bridge {index}" for index in range(tree.sockets))
    name = f"{name} of {num_devices}"
    num_switches = len(labels) - num_endpoints
    network = build_network(name, num_endpoints, cables, labels=labels, num_switches=num_switches)
    return NodeGraph(network=network, num_devices=num_devices, num_fabric_links=2 * len(fabric))


def _build_tree_cables(tree: PcieTree, endpoints: NodeEndpoints, first_switch: int) -> list[Cable]:
    """Return the cables of a PCIe tree whose switches start at `first_switch`."""
    if tree.nic_attachment not in get_args(NicAttachment):
        raise GraphError(
            f"unknown nics_on = {tree.nic_attachment!r}; allowed:"
            f" {', '.join(get_args(NicAttachment))}"
        )
    num_devices, num_nics, nic_bandwidth = endpoints
    switches = range(first_switch, first_switch + tree.switches)
    bridges = range(switches.stop, switches.stop + tree.sockets)
    device_parents = switches or bridges
    nic_parents = device_parents if tree.nic_attachment == "switch" else bridges
    uplink_bandwidth = tree.bridge_bandwidth or tree.bandwidth
    socket_bandwidth = tree.socket_bandwidth or uplink_bandwidth
    nics = range(num_devices, num_devices + num_nics)
    return [
        *_attach_evenly(range(num_devices), device_parents, tree.bandwidth, tree.latency),
        *_attach_evenly(nics, nic_parents, nic_bandwidth, 0.0),
        *_attach_evenly(switches, bridges, uplink_bandwidth, tree.latency),
        *(Cable(a, b, socket_bandwidth, tree.socket_latency) for a, b in combinations(bridges, 2)),
    ]


def _attach_evenly(
    children: range, parents: range, bandwidth: BytesPerSecond, latency: Seconds
) -> list[Cable]:
    """Return the cables that spread `children` over `parents`, in order."""
    return [
        Cable(child, parents[index * len(parents) // len(children)], bandwidth, latency)
        for index, child in enumerate(children)
    ]
