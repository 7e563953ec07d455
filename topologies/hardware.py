"""Hardware as records: devices, links, clusters; every number in SI base units.

The catalogue that fills them is TOML (`topologies/catalogue`), and each of its
numbers has a source. What was fitted on measurements is a `Profile`, apart from the
data sheet, and replaces the generic one for the device it was measured on.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from rehearsal.topologies.units import Bytes, BytesPerSecond, FlopPerSecond, Ratio, Seconds, Watts


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """One accelerator, from its data sheet.

    Fields:
        name: catalogue name, such as `a100-sxm4-80gb`.
        peak: dense FLOP/s by number format (`fp32`, `tf32`, `fp16`, `bf16`, `fp8`,
            `fp4`, `fixed16`, `fixed8`).
        memory: capacity [B].
        memory_bandwidth: of the device's own memory [B/s].
        num_units: streaming multiprocessors, compute units or cores [1].
        fabric: name of the link that nodes of it usually have between devices.
        profile: name of the profile that prices it.
        source: where the numbers were read.
        architecture: family of designs, such as `hopper`, by which libraries tell
            devices apart; empty where none does.
        host: name of the link to its host's memory; empty where none is known.
        pcie: name of the link by which it reaches the NICs, if that is not `host`.
        nvlink_domain: GPUs of a rack whose nodes share one NVLink fabric; 0 if the
            fabric ends at the node [1].
        network: name of the link that nodes of it usually have between them; empty
            where there is no usual one.
        adapters_per_device: of that link, in such a node [1].
        power: that its data sheet allows it; 0 where none is known [W].
        peer_to_peer: whether it reads and writes the memory of others over PCIe.
    """

    name: str
    peak: Mapping[str, FlopPerSecond]
    memory: Bytes
    memory_bandwidth: BytesPerSecond
    num_units: int
    fabric: str
    profile: str
    source: str
    architecture: str = ""
    host: str = ""
    network: str = ""
    adapters_per_device: Ratio = 1.0
    power: Watts = 0.0
    peer_to_peer: bool = True
    pcie: str = ""
    nvlink_domain: int = 0

    @property
    def slot(self) -> str:
        """Name of the PCIe link by which it reaches the NICs; empty if unknown."""
        return self.pcie or self.host

    @property
    def is_processor(self) -> bool:
        """Whether it is a host's processor."""
        return self.architecture in {"x86", "arm"}

    @property
    def has_compiler(self) -> bool:
        """Whether all that runs on it goes through a compiler, which joins kernels."""
        return self.architecture in {"tpu", "gaudi", "trainium"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """One link, from its standard or data sheet.

    Fields:
        name: catalogue name, such as `infiniband-hdr`.
        bandwidth: payload rate per direction [B/s].
        latency: time of an empty message, software included [s].
        efficiency: share of `bandwidth` that large messages reach [1].
        source: where the numbers were read.
        moved: by how much a plan's own latency differs from the data sheet's; what was
            fitted to the link moves as much [s].
        rated: the data sheet's bandwidth where a plan has its own, else 0; libraries
            choose algorithms by it [B/s].
        copy_rate: what a host's processors copy between memory and such links, per
            direction and over all of them; infinite where adapters do it [B/s].
        collective_rate: what NCCL gets through one of them, per direction, where
            several devices of a host take part; infinite if that is no limit [B/s].
        slot_rate: what the PCIe slots of a node's GPUs carry to all of its NICs, per
            direction; infinite if that is no limit [B/s].
        cables: to neighbours, which have this bandwidth together [1].
        kind: what libraries tell links apart by: `nvlink`, `pcie`, `xgmi`, `ici`,
            `infiniband`, `rdma` over Ethernet and the like, or `tcp`; empty for others.
        has_sums: whether a library may let switches of it add.
        plugin_latency: that the plug-in, by which NCCL reaches the link, says it has;
            long messages wait for twice that [s].
        long_latency: of long messages, where it is known from measurements [s].
        has_order: whether bytes arrive in the order in which they were sent, which
            NCCL's protocol LL128 needs.
    """

    name: str
    bandwidth: BytesPerSecond
    latency: Seconds
    efficiency: Ratio
    source: str
    moved: Seconds = 0.0
    rated: BytesPerSecond = 0.0
    copy_rate: BytesPerSecond = float("inf")
    collective_rate: BytesPerSecond = float("inf")
    slot_rate: BytesPerSecond = float("inf")
    cables: int = 1
    kind: str = ""
    has_sums: bool = True
    plugin_latency: Seconds = 0.0
    long_latency: Seconds = 0.0
    has_order: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """Equal nodes of equal devices on a non-blocking switch.

    Fields:
        device: the accelerator.
        num_nodes: nodes [1].
        devices_per_node: accelerators in a node [1].
        fabric: link of one device inside its node.
        network: link of one network adapter.
        adapters_per_node: network adapters of a node [1].
        backend: MPI library that runs collectives; empty for that of the devices.
    """

    device: Device
    num_nodes: int
    devices_per_node: int
    fabric: Link
    network: Link
    adapters_per_node: float
    backend: str = ""

    @property
    def adds_on_hosts(self) -> bool:
        """Whether messages are copied to hosts, which add them: MPI between GPUs."""
        return bool(self.backend) and not self.device.is_processor

    @property
    def num_devices(self) -> int:
        """Accelerators in the cluster [1]."""
        return self.num_nodes * self.devices_per_node
