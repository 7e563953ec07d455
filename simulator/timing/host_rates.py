"""Rates at which a GPU copies to its host, and at which the host runs an optimizer.

A GPU's data sheet names its host link. The host is taken to be a server of that link's
generation, with one CPU socket per four GPUs (per two with Grace). In nodes of more
than four GPUs up to PCIe 4, two GPUs share the uplink of a PCIe switch, as in the DGX-1
and the DGX A100. A profile with its own `[host]` table replaces all of this.

The CPU optimizer is bound by memory bandwidth, and reaches half of the peak:
DeepSpeed's CPU Adam took 2.57 s for 10 billion parameters, or 320 GB of traffic, on two
sockets with 256 GB/s.

Source: Ren et al., ZeRO-Offload, arXiv:2101.06840, table 4, and the memory channels of
Xeon, EPYC and Grace CPUs; all from memory.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import default_host_fit
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import BytesPerSecond, Ratio, parse_quantity

OPTIMIZER_EFFICIENCY: Ratio = 0.5
"""The share of the host's peak memory bandwidth that a typical CPU optimizer reaches."""


class _CpuSocket(NamedTuple):
    """A CPU socket: peak memory bandwidth, and the GPUs per socket and per uplink."""

    bandwidth: str
    gpus: int = 4
    gpus_per_uplink: int = 1


_SOCKETS = {
    "pcie-2-x16": _CpuSocket("51.2 GB/s", gpus_per_uplink=2),  # 4 x DDR3-1600
    "pcie-3-x16": _CpuSocket("128 GB/s", gpus_per_uplink=2),  # 6 x DDR4-2666
    "pcie-4-x16": _CpuSocket("204.8 GB/s", gpus_per_uplink=2),  # 8 x DDR4-3200
    "pcie-5-x16": _CpuSocket("307.2 GB/s"),  # 8 x DDR5-4800
    "pcie-6-x16": _CpuSocket("409.6 GB/s"),  # 8 x DDR5-6400
    "nvlink-c2c": _CpuSocket("512 GB/s", gpus=2),  # LPDDR5X
}


class HostRates(NamedTuple):
    """The host copy and CPU optimizer bandwidths per GPU while all GPUs offload.

    Fields:
        copy_bandwidth: Between the GPU and host memory, per direction.
        optimizer_bandwidth: Memory traffic of the CPU optimizer.
    """

    copy_bandwidth: BytesPerSecond
    optimizer_bandwidth: BytesPerSecond


def estimate_host_rates(cluster: Cluster, profile: Profile) -> HostRates:
    """Return the per-GPU bandwidths of host copies and of the CPU optimizer."""
    num_gpus = cluster.gpus_per_node
    host = profile.host
    socket = _SOCKETS.get(cluster.device.host.replace("-x8", "-x16"))  # a narrow card, same host
    if socket is None or host != default_host_fit():
        copy_bandwidth = min(host.device, host.root / min(num_gpus, host.per_root))
        optimizer_bandwidth = host.sum / num_gpus
    else:
        link = catalogue.get_link(cluster.device.host)
        gpus_per_uplink = socket.gpus_per_uplink if num_gpus > socket.gpus else 1
        memory_bandwidth = parse_quantity(socket.bandwidth, "B/s") / min(num_gpus, socket.gpus)
        if cluster.device.shares_host_memory:
            memory_bandwidth = min(memory_bandwidth, cluster.device.memory_bandwidth)
        copy_bandwidth = min(link.bandwidth * link.efficiency / gpus_per_uplink, memory_bandwidth)
        optimizer_bandwidth = OPTIMIZER_EFFICIENCY * memory_bandwidth
    slowdowns = profile.components
    return HostRates(
        copy_bandwidth / slowdowns.host_copy, optimizer_bandwidth / slowdowns.cpu_optimizer
    )
