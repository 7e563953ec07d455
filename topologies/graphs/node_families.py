"""Generators for nodes with a GPU fabric: NVSwitch, direct links, cube mesh, pairs.

Bandwidths are per direction. Latencies are per link, so a message through a switch pays two.
Devices reach NICs, and devices outside their fabric, through a two-socket PCIe tree.

Common arguments: `adapters` is the number of NICs, `switches` the number of PCIe switches over both
sockets, and `pcie_bandwidth` and `pcie_latency` describe each PCIe link. `socket_bandwidth` and
`socket_latency` describe the link between the sockets, whose bandwidth defaults to that of PCIe.
"""

from __future__ import annotations

from itertools import combinations

from rehearsal.topologies.graphs.network import Cable, GraphError
from rehearsal.topologies.graphs.node_graph import NodeGraph
from rehearsal.topologies.graphs.pcie import NodeEndpoints, PcieTree, assemble_node
from rehearsal.topologies.units import BytesPerSecond, Seconds

# NVLinks per GPU pair in a DGX-1: within each of the two identical quads, and across them from
# device d to d + 4.
_V100_QUAD_NVLINKS = {(0, 1): 1, (0, 2): 1, (0, 3): 2, (1, 2): 2, (1, 3): 1, (2, 3): 2}
_V100_CROSS_NVLINKS = (2, 2, 1, 1)
_P100_QUAD_NVLINKS = dict.fromkeys(_V100_QUAD_NVLINKS, 1)
_P100_CROSS_NVLINKS = (1, 1, 1, 1)
_DGX_PCIE_SWITCHES = 4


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
