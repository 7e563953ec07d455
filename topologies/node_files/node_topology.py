"""The topology of a node as a file describes it: PCIe distances and NVLink counts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rehearsal.units import BytesPerSecond

IntMatrix = tuple[tuple[int, ...], ...]

PCIE_DISTANCES = ("X", "PIX", "PXB", "PHB", "NODE", "SYS")
"""The PCIe distances of `nvidia-smi topo`, nearest first: the same endpoint, one PCIe switch,
several switches, one host bridge, several host bridges of a socket, and across sockets."""
PIX, PXB, PHB, NODE, SYS = range(1, len(PCIE_DISTANCES))

MAX_ENDPOINTS = 1_000


class NodeFileError(ValueError):
    """Raised for an invalid topology file. The message is `problem; hint`."""


class NodeTopology(NamedTuple):
    """The connections between the devices and NICs of a node.

    Fields:
        distance: Index into `PCIE_DISTANCES` for each pair of endpoints, devices before NICs.
        nvlinks: NVLinks between each pair of devices, directly or through a switch.
        nic_bandwidth: 0 if the file does not give it or the used NICs differ.
    """

    num_devices: int
    distance: IntMatrix
    nvlinks: IntMatrix
    nic_bandwidth: BytesPerSecond = 0.0

    @property
    def num_nics(self) -> int:
        """The number of NICs."""
        return len(self.distance) - self.num_devices

    @property
    def has_nvlink(self) -> bool:
        """Whether any two devices are connected by NVLink."""
        return any(map(any, self.nvlinks))

    def list_used_nics(self) -> list[int]:
        """Return the NICs that NCCL's rings use, numbered from 0.

        NCCL takes all NICs that share PCIe switches with a GPU. It goes on to those of the GPUs'
        sockets, and then to all, only while it cannot close a ring. That leaves out NICs on the
        CPUs, as for storage. A bond is one NIC.

        Source: NVIDIA/nccl @5067397c, `typeInter` in `src/graph/search.cc`; PXN in `paths.cc`.
        """
        rows = [row[self.num_devices :] for row in self.distance[: self.num_devices]]
        for limit in (PXB, NODE):  # NCCL does not tell PHB from NODE
            near = [gpu for gpu, row in enumerate(rows) if min(row, default=SYS) <= limit]
            # A ring enters and leaves a node at different GPUs, unless NVLink relays it (PXN).
            has_relay = limit == PXB and any(any(self.nvlinks[gpu]) for gpu in near)
            if has_relay or len(near) >= min(2, self.num_devices):
                return [nic for nic in range(self.num_nics) if any(r[nic] <= limit for r in rows)]
        return list(range(self.num_nics))

    def keep_first_devices(self, num_devices: int) -> NodeTopology:
        """Keep the first `num_devices` devices, and all NICs."""
        endpoints = [*range(num_devices), *range(self.num_devices, len(self.distance))]
        distance = tuple(tuple(self.distance[a][b] for b in endpoints) for a in endpoints)
        nvlinks = tuple(row[:num_devices] for row in self.nvlinks[:num_devices])
        return self._replace(num_devices=num_devices, distance=distance, nvlinks=nvlinks)

    def keep_nearest_nics(self, num_nics: int) -> NodeTopology:
        """Keep the `num_nics` nearest NICs, spread over different devices."""
        device_distances_by_nic = [
            row[: self.num_devices] for row in self.distance[self.num_devices :]
        ]
        # Among equally near NICs, those in a position that an earlier NIC has come last.
        order = sorted(
            range(len(device_distances_by_nic)),
            key=lambda nic: (
                min(device_distances_by_nic[nic]),
                device_distances_by_nic[:nic].count(device_distances_by_nic[nic]),
            ),
        )
        selected = sorted(self.num_devices + nic for nic in order[:num_nics])
        endpoints = [*range(self.num_devices), *selected]
        distance = tuple(tuple(self.distance[a][b] for b in endpoints) for a in endpoints)
        return self._replace(distance=distance)


class NvlinkGroup(NamedTuple):
    """A group of NVLink-connected devices, and the NVLinks from each to an NVSwitch, or 0."""

    devices: tuple[int, ...]
    switch_links: int


def find_nvlink_groups(topology: NodeTopology, max_nvlinks: int) -> list[NvlinkGroup]:
    """Find the groups of NVLink-connected devices and whether each has an NVSwitch.

    A switch is inferred if direct connections would need more than `max_nvlinks` per device.

    Raises:
        NodeFileError: A device has more than `max_nvlinks`, and no switch explains them.
    """
    groups = []
    for members in connected_components(topology.num_devices, topology.nvlinks):
        nvlink_counts = {topology.nvlinks[a][b] for a in members for b in members if a != b}
        direct_links_needed = max(sum(topology.nvlinks[device]) for device in members)
        if len(members) == 1:
            continue
        if direct_links_needed > max_nvlinks and (
            len(nvlink_counts) > 1 or max(nvlink_counts) > max_nvlinks
        ):
            num_nvlinks = max(nvlink_counts) if len(nvlink_counts) == 1 else direct_links_needed
            raise NodeFileError(
                f"has {num_nvlinks} NVLinks per GPU, but the plan's GPU has {max_nvlinks}; set"
                " cluster.device to that node's GPU"
            )
        groups.append(
            NvlinkGroup(members, max(nvlink_counts) if direct_links_needed > max_nvlinks else 0)
        )
    return groups


def connected_components(size: int, adjacency: Sequence[Sequence[int]]) -> list[tuple[int, ...]]:
    """Return the connected components among the first `size` vertices of a graph.

    >>> connected_components(3, [[0, 0, 1], [0, 0, 0], [1, 0, 0]])
    [(0, 2), (1,)]
    """
    components = []
    unvisited = set(range(size))
    while unvisited:
        members = set[int]()
        stack = [min(unvisited)]
        while stack:
            node = stack.pop()
            members.add(node)
            unvisited.discard(node)
            neighbors = [other for other in unvisited if adjacency[node][other]]
            unvisited.difference_update(neighbors)
            stack += neighbors
        components.append(tuple(sorted(members)))
    return components
