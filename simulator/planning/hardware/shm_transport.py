"""The link between GPUs that communicate through host memory.

NCCL uses its SHM transport when peer-to-peer access is unavailable or disabled
(NCCL_P2P_DISABLE=1). The sender's kernel writes to shared memory and the receiver's kernel reads
from it, so all data crosses the PCIe slots of both GPUs.

Limits: all GPU pairs have the same bandwidth, whichever CPU sockets they are on.
"""

from __future__ import annotations

from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device, Link
from rehearsal.units import Ratio, parse_quantity

HOST_MEMORY_LINK_NAME = "host-memory"

# Fraction of the PCIe bandwidth that a ring reaches on a fast host: 14.9 of 31 GB/s with eight RTX
# 4090 (https://blog.chlc.cc/p/rtx4090-gpudirect-p2p-unlocked). Link fits are relative to this.
_PCIE_RING_EFFICIENCY: Ratio = 0.48

# On NVLink boards, two GPUs share the host uplink of one PCIe switch. Four A100 reach at most this
# bandwidth (eugenesiow/LLM-Insights, infrastructure/hardware/README.md).
_GPUS_PER_PCIE_SWITCH = 2
_MAX_NVLINK_BOARD_BANDWIDTH = parse_quantity("5.2 GB/s", "B/s")


def uses_host_memory(device: Device, fabric: Link, peer_to_peer: bool | None) -> bool:
    """Return whether the GPUs of a node communicate through host memory.

    Args:
        peer_to_peer: The plan's setting, or None to use the device's capability.
    """
    if peer_to_peer is None:
        return not device.peer_to_peer and fabric.kind == "pcie"
    return not peer_to_peer


def is_on_nvlink_board(device: Device) -> bool:
    """Return whether a device's usual intra-node link is another than PCIe."""
    return bool(device.fabric) and catalogue.get_link(device.fabric).kind != "pcie"


def build_host_memory_link(device: Device) -> Link:
    """Build the link between GPUs that communicate through the memory of a fast host.

    Raises:
        UnknownHardwareError: If the device's PCIe link is not in the catalogue.
    """
    pcie_slot = catalogue.get_link(device.pcie_link_name)
    bandwidth = _PCIE_RING_EFFICIENCY * pcie_slot.bandwidth
    if is_on_nvlink_board(device):
        bandwidth = min(bandwidth / _GPUS_PER_PCIE_SWITCH, _MAX_NVLINK_BOARD_BANDWIDTH)
    return Link(
        name=HOST_MEMORY_LINK_NAME,
        bandwidth=bandwidth,
        latency=pcie_slot.latency,
        efficiency=1.0,
        source=f"nccl-tests without peer-to-peer, over {pcie_slot.name}",
        kind=HOST_MEMORY_LINK_NAME,
        allows_switch_reduction=False,
    )
