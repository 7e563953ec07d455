"""Derive the intra-node link type and NVLink bandwidth from `cluster.topology_file`."""

from __future__ import annotations

from itertools import combinations
from math import isclose
from typing import NamedTuple

from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.node_files.loader import load_node_topology
from rehearsal.topologies.node_files.node_topology import (
    NodeFileError,
    NodeTopology,
    find_nvlink_groups,
)
from rehearsal.units import BytesPerSecond, Ratio

# The NVLink generation of each architecture and the number of links per GPU.
_NVLINK_BY_ARCHITECTURE = {
    "pascal": ("nvlink-1", 4),
    "volta": ("nvlink-2", 6),
    "ampere": ("nvlink-3", 12),
    "hopper": ("nvlink-4", 18),
    "blackwell": ("nvlink-5", 18),
}
_BANDWIDTH_TOLERANCE = 0.01
_RTX_NVLINK_FRACTION = 0.5625
"""Bandwidth of an RTX 3090's link as a fraction of NVLink 3: 14.0625 of 25 GB/s.

Source: NVIDIA Ampere GA102 GPU Architecture, whitepaper V1, "Third-Generation NVLink".
"""


class TopologyFile(NamedTuple):
    """The intra-node topology that a file describes.

    Fields:
        fabric: The name of the link between the GPUs.
        max_nvlinks: NVLinks per GPU; 0 without NVLink.
        nvlink_fraction: Bandwidth of one NVLink relative to that of the fabric.
        is_uniform: Whether all pairs of GPUs are connected alike and rings reach the full fabric
            bandwidth, so that the node needs no graph.
        num_cables: The peers among which a uniform mesh divides a GPU's NVLinks; otherwise 1.
    """

    node_topology: NodeTopology
    fabric: str
    max_nvlinks: int
    nvlink_fraction: Ratio
    is_uniform: bool
    num_cables: int = 1

    @property
    def is_switch(self) -> bool:
        """Whether every GPU reaches each other one at the full fabric bandwidth."""
        return self.is_uniform and self.num_cables == 1

    @property
    def num_nics(self) -> int:
        """Number of NICs that NCCL uses; 0 if the file lists none."""
        return len(self.node_topology.list_used_nics())

    def nic_bandwidth_override(self, link_name: str) -> BytesPerSecond | None:
        """Return the file's NIC bandwidth if it differs from the named link's [B/s]."""
        bandwidth = self.node_topology.nic_bandwidth
        differs = bandwidth and bandwidth != catalogue.get_link(link_name).bandwidth
        return bandwidth if differs else None


def load_topology_file(
    path: str, device_name: str, fabric: str | None, num_gpus: int | None = None
) -> TopologyFile:
    """Read the intra-node topology from a file.

    Args:
        fabric: The link between the GPUs, if the plan names one.
        num_gpus: Keep only this many GPUs, from the first. Default: all.

    Raises:
        UnknownHardwareError: If the device or link is not in the catalogue.
        NodeFileError: If the file describes no node, or one with other devices.
    """
    node_topology = load_node_topology(path)
    if num_gpus is not None and num_gpus < node_topology.num_devices:
        node_topology = node_topology.keep_first_devices(num_gpus)
    device = load_device(device_name)
    default_kind = catalogue.get_link(device.fabric).kind if device.fabric else None
    if not node_topology.has_nvlink:
        # Such GPUs talk over PCIe, unless the device has another kind of fabric, such as xGMI.
        is_nvlink = default_kind in {None, "nvlink"}
        fabric_name = fabric or (device.pcie_link_name if is_nvlink else device.fabric)
        is_single_gpu = node_topology.num_devices == 1
        return TopologyFile(node_topology, fabric_name, 0, 0.0, is_uniform=is_single_gpu)
    if device.architecture not in _NVLINK_BY_ARCHITECTURE:
        raise NodeFileError(f"has NVLink, but {device.name} does not")

    # The file only counts NVLinks. Each has an equal share of its generation's bandwidth per GPU.
    generation, max_nvlinks = _NVLINK_BY_ARCHITECTURE[device.architecture]
    fabric_name = fabric or (device.fabric if default_kind == "nvlink" else generation)
    generation_link = catalogue.get_link(generation)
    link = catalogue.get_link(fabric_name)
    nvlink_fraction = generation_link.bandwidth / max_nvlinks / link.bandwidth
    if device.name.startswith("rtx-"):
        nvlink_fraction *= _RTX_NVLINK_FRACTION

    # A node needs no graph if its GPUs are connected alike, and at the full rate.
    groups = find_nvlink_groups(node_topology, max_nvlinks)
    num_used_links = groups[0].switch_links or sum(node_topology.nvlinks[0])
    has_full_rate = isclose(num_used_links * nvlink_fraction, 1, rel_tol=_BANDWIDTH_TOLERANCE)
    is_uniform = has_full_rate and _has_uniform_nvlinks(node_topology)
    is_mesh = is_uniform and not groups[0].switch_links
    num_cables = node_topology.num_devices - 1 if is_mesh else 1
    return TopologyFile(
        node_topology, fabric_name, max_nvlinks, nvlink_fraction, is_uniform, num_cables
    )


def _has_uniform_nvlinks(node_topology: NodeTopology) -> bool:
    """Return whether all GPU pairs have equally many NVLinks, so rings use them all."""
    pairs = combinations(range(node_topology.num_devices), 2)
    return len({node_topology.nvlinks[a][b] for a, b in pairs}) == 1
