"""Converts `cluster.topology_file` into plan settings."""

from __future__ import annotations

from itertools import combinations
from math import isclose
from typing import NamedTuple

from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.node_files.inside import Inside, NodeFileError, nvlink_groups
from rehearsal.topologies.node_files.reading import read_node
from rehearsal.topologies.units import BytesPerSecond, Ratio

# NVLink of each architecture, and how many links a device has of it.
_NVLINKS = {
    "pascal": ("nvlink-1", 4),
    "volta": ("nvlink-2", 6),
    "ampere": ("nvlink-3", 12),
    "hopper": ("nvlink-4", 18),
    "blackwell": ("nvlink-5", 18),
}
_SAME = 0.01
_BRIDGE = 0.5625
"""Of NVLink 3's rate that a link of an RTX 3090 has: 14.0625 of 25 GB/s.

Source: NVIDIA Ampere GA102 GPU Architecture, whitepaper V1, "Third-Generation NVLink".
"""


class NodeFile(NamedTuple):
    """What the file of a node says.

    Fields:
        inside: of the node.
        fabric: link between its devices.
        most: NVLinks that a device has; 0 without NVLink [1].
        nvlink: rate of one of them over that of the fabric [1].
        is_switch: whether devices send to all others at the rate of the fabric, as on
            one switch.
    """

    inside: Inside
    fabric: str
    most: int
    nvlink: Ratio
    is_switch: bool

    @property
    def adapters(self) -> int:
        """Adapters near its devices; 0 where the file has none [1]."""
        return self.inside.near_adapters()

    def speed_beside(self, link: str) -> BytesPerSecond | None:
        """Of an adapter, if the file says another than that of a link [B/s]."""
        speed = self.inside.speed
        return speed if speed and speed != catalogue.link(link).bandwidth else None


def read_node_file(path: str, device_name: str, fabric: str | None) -> NodeFile:
    """What a file says of the inside of a node.

    Args:
        path: of the file.
        device_name: accelerator of the node.
        fabric: link between its devices, if the plan names one.

    Raises:
        UnknownName: there is no such device or link.
        NodeFileError: the file says nothing of a node, or of one with other devices.
    """
    inside, device = read_node(path), catalogue.device(device_name)
    if not inside.has_nvlink:
        usual = catalogue.link(device.fabric) if device.fabric else None
        is_nvlink = usual is None or usual.kind == "nvlink"
        name = fabric or (device.slot if is_nvlink else device.fabric)
        return NodeFile(inside, name, 0, 0.0, is_switch=inside.devices == 1)
    if device.architecture not in _NVLINKS:
        raise NodeFileError(f"has NVLink, but {device.name} does not")
    generation, most = _NVLINKS[device.architecture]
    name = fabric or _usual(device, generation)
    whole, link = catalogue.link(generation), catalogue.link(name)
    share = whole.bandwidth / most / link.bandwidth
    if device.name.startswith("rtx-"):
        share *= _BRIDGE
    groups = nvlink_groups(inside, most)
    is_alike = _joins_all_alike(inside)
    used = groups[0].links or sum(inside.nvlinks[0])
    is_switch = is_alike and isclose(used * share, 1, rel_tol=_SAME)
    return NodeFile(inside, name, most, share, is_switch=is_switch)


def _joins_all_alike(inside: Inside) -> bool:
    """Whether as many NVLinks join each two devices, so that rings use all of them."""
    pairs = combinations(range(inside.devices), 2)
    return len({inside.nvlinks[a][b] for a, b in pairs}) == 1


def _usual(device: Device, generation: str) -> str:
    """NVLink of a device: that of its usual nodes, or of its architecture."""
    usual = catalogue.link(device.fabric) if device.fabric else None
    return device.fabric if usual and usual.kind == "nvlink" else generation
