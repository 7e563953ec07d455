"""The bandwidth that collectives reach over the PCIe links of a typical host.

    efficiency = efficiency of 8 GPUs · (8 / GPUs)^exponent, at most that of the best host

Larger groups share more PCIe switches, root complexes and sockets. The constants are medians over
the hosts of public nccl-tests logs, which differ far more than their GPUs do.

Limits: GPUs of the time of PCIe 3 keep that link's own efficiency with peer-to-peer access, as no
log covers them. A newer GPU in such a slot gets the same share of it as of its own slot, which is
assumed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from rehearsal.simulator.planning.hardware.shm_transport import (
    HOST_MEMORY_LINK_NAME,
    is_on_nvlink_board,
)
from rehearsal.simulator.profiles.kernel_rates.references import load_kernel_rates
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device, Link
from rehearsal.units import Count, Ratio, parse_quantity

PCIE_KINDS = frozenset({"pcie", HOST_MEMORY_LINK_NAME})
REFERENCE_GROUP_SIZE: Count = 8
PCIE_SECTION = "pcie"
PCIE_SECTION_DEVICE = "rtx-4090"
"""The device with the most logs, under which the rates file keeps the constants of all hosts."""

_PAIR: Count = 2
_MAX_OLD_PCIE_BANDWIDTH = parse_quantity("16 GB/s", "B/s")  # PCIe 3 x16


def get_transport(device: Device, fabric: Link) -> str:
    """Return `host_memory`, `peer_to_peer` or `patched_driver`; empty if no log covers the link."""
    if fabric.kind == HOST_MEMORY_LINK_NAME:
        return "" if is_on_nvlink_board(device) else "host_memory"
    if fabric.kind != "pcie" or device.is_cpu:
        return ""
    if fabric.bandwidth <= _MAX_OLD_PCIE_BANDWIDTH and not has_new_slot(device):
        return ""
    return "peer_to_peer" if device.peer_to_peer else "patched_driver"


def has_new_slot(device: Device) -> bool:
    """Return whether a GPU's own slot is faster than PCIe 3, like those in the logs."""
    name = device.pcie_link_name
    return bool(name) and catalogue.get_link(name).bandwidth > _MAX_OLD_PCIE_BANDWIDTH


def slot_efficiency(constants: Mapping[str, Any], transport: str, num_gpus: Count) -> Ratio:
    """Return a ring's bus bandwidth among `num_gpus` as a fraction of one PCIe slot's."""
    growth = (REFERENCE_GROUP_SIZE / max(num_gpus, _PAIR)) ** constants["exponent"]
    efficiency: Ratio = min(constants[transport] * growth, constants["best"])
    return efficiency


def on_typical_host(device: Device, fabric: Link, num_gpus: Count = _PAIR) -> Link:
    """Return an intra-node link with the efficiency that `num_gpus` reach on a typical host."""
    transport = get_transport(device, fabric)
    if not transport:
        return fabric
    efficiency = slot_efficiency(_load_constants(), transport, num_gpus)
    if fabric.kind == HOST_MEMORY_LINK_NAME:
        slot = catalogue.get_link(device.pcie_link_name)
        efficiency = min(efficiency * slot.bandwidth / fabric.bandwidth, 1.0)
    return replace(fabric, efficiency=efficiency)


def _load_constants() -> Mapping[str, Any]:
    return load_kernel_rates()[PCIE_SECTION_DEVICE][PCIE_SECTION]
