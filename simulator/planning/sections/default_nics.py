"""The number of NICs in a node whose plan does not state it."""

from __future__ import annotations

from collections.abc import Iterable

from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import RDMA_KINDS, Device, Link
from rehearsal.units import BytesPerSecond, parse_quantity

# EDR InfiniBand, the slowest link of which a GPU system in the catalogue has several.
_MIN_FABRIC_BANDWIDTH = parse_quantity("100 Gbit/s", "B/s")


def count_default_nics(
    device: Device, gpus_per_node: int, link: Link, bandwidth: BytesPerSecond | None = None
) -> int:
    """Return the NICs of the device's usual node if the link can be its GPU fabric, and else 1.

    A GPU fabric has RDMA and at least 100 Gbit/s per NIC, unless the device's usual link has less.
    Only values count, and not which keys a plan states.

    Args:
        bandwidth: The line rate of a NIC, if it is not the link's.
    """
    if not device.network:
        return 1
    usual = catalogue.get_link(device.network)
    is_fast = (bandwidth or link.bandwidth) >= min(usual.bandwidth, _MIN_FABRIC_BANDWIDTH)
    if not is_fast or (usual.kind in RDMA_KINDS and link.kind not in RDMA_KINDS):
        return 1
    return max(round(min(device.adapters_per_device, link.max_nics_per_gpu) * gpus_per_node), 1)


def count_common_nics(
    devices: Iterable[Device], gpus_per_node: int, link: Link, bandwidth: BytesPerSecond | None
) -> int:
    """Return the default NICs of a job's nodes, which all have equally many: the fewest."""
    return min(count_default_nics(device, gpus_per_node, link, bandwidth) for device in devices)


def is_gpu_fabric(link: Link) -> bool:
    """Return whether GPU nodes commonly have several NICs of this link."""
    return link.kind in RDMA_KINDS and link.bandwidth >= _MIN_FABRIC_BANDWIDTH
