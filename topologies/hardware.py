"""Dataclasses for devices, links and clusters, in SI base units.

The values come from the TOML files in `topologies/catalogue`, which give a source for each number.
Constants fitted to measurements are kept separately, in a `Profile`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from rehearsal.topologies.bus_bandwidths import BusBandwidths
from rehearsal.units import Bytes, BytesPerSecond, FlopPerSecond, Ratio, Seconds, Watts

FULL_PRECISIONS = frozenset({"fp32", "tf32"})
"""The precisions whose tensors have 32 bits."""

MAX_QUEUE_PAIRS = 128
"""The most queue pairs of one connection: NCCL_IB_MAX_QPS in NCCL's net_ib/common.h."""

RDMA_KINDS = frozenset({"infiniband", "rdma"})
"""The kinds of NIC that bypass the host's network stack."""

MAX_SOCKETS = 64
"""The most TCP sockets of one connection (NVIDIA/nccl v2.30.7, src/transport/net_socket.cc)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Device:
    """The data sheet of one accelerator.

    Fields:
        name: Catalogue name, such as `a100-sxm4-80gb`.
        peak: Dense FLOP/s by number format (`fp32`, `tf32`, `fp16`, `bf16`, `fp8`, `fp4`,
            `fixed16`, `fixed8`).
        num_units: Number of SMs, compute units or cores.
        fabric: Name of the default intra-node link.
        profile: Name of the calibration profile.
        source: Citation for the numbers.
        architecture: Architecture by which libraries select kernels, such as `hopper`. May be
            empty.
        host: Name of the link to host memory. Empty if unknown.
        pcie: Name of the link to the NICs, if it differs from `host`.
        nvlink_domain: GPUs that `fabric` connects across nodes. 0 if it ends at the node.
        network: Name of the default inter-node link. Empty if there is none.
        adapters_per_device: Default number of NICs per device.
        power: Power limit (TDP). 0 if unknown.
        peer_to_peer: Whether the device supports P2P access over PCIe.
        extrapolated: Whether the chip is unlike those of its `architecture` that were measured. It
            takes their efficiencies, but counts as unmeasured.
        shares_host_memory: Whether `memory` is also the host's RAM, as in a GB10 or most CPUs.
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
    extrapolated: bool = False
    shares_host_memory: bool = False

    @property
    def pcie_link_name(self) -> str:
        """The name of the PCIe link to the NICs, or an empty string if unknown."""
        return self.pcie or self.host

    @property
    def is_cpu(self) -> bool:
        """Whether the device is a CPU."""
        return self.architecture in {"x86", "arm"}

    @property
    def is_other_vendor(self) -> bool:
        """Whether the device is an accelerator of another vendor than NVIDIA."""
        return self.architecture.startswith(("cdna", "rdna", "tpu", "gaudi", "trainium", "ascend"))

    @property
    def has_compiler(self) -> bool:
        """Whether every program on the device goes through a kernel-fusing compiler."""
        return self.architecture in {"tpu", "gaudi", "trainium"}

    @property
    def is_cuda(self) -> bool:
        """Whether PyTorch runs it as a `cuda` device, which includes ROCm."""
        return not (self.is_cpu or self.has_compiler or self.architecture == "ascend")


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """The specification of one link.

    Fields:
        name: Catalogue name, such as `infiniband-hdr`.
        bandwidth: Payload rate per direction.
        latency: Time of an empty message, including software.
        efficiency: Fraction of `bandwidth` that large messages reach.
        source: Citation for the numbers.
        latency_offset: The plan's latency minus the data sheet's. `timing/link_latency.py` says
            what it adds to a fit.
        rated_bandwidth: Data-sheet bandwidth if the plan overrides it, else 0. Libraries choose
            algorithms by this value, or by `bandwidth` if that is higher.
        uses_sockets: Whether this is a NIC whose traffic passes through the kernel's TCP stack.
        copy_rate: Total rate per direction at which the host CPUs copy between memory and these
            links. Infinite if the NICs do the copying.
        socket_rate: The same limit for one of these links.
        nccl_rate: The bus bandwidth that NCCL is known to reach, if that is far below the line
            rate.
        send_buffer: Most bytes that one connection has in flight, over all its sockets.
        slot_rate: Limit on the rate per direction from the PCIe slots of a node's GPUs to all its
            NICs.
        max_nics_per_gpu: The most NICs per GPU, if only certain cloud instances have this link.
        num_cables: Cables to neighbouring devices that together provide `bandwidth`.
        kind: `nvlink`, `pcie`, `xgmi`, `ici`, `scale-up` (other switched fabrics), `infiniband`,
            `rdma` (RoCE and similar), `tcp`, or empty.
        allows_switch_reduction: Whether a library may reduce in the switches.
        plugin_latency: Latency that NCCL's network plug-in reports. Large messages wait twice as
            long.
        long_latency: Measured latency of large messages, if known.
        delivers_in_order: Whether bytes arrive in order, as NCCL's LL128 requires.
        ring_step, bus_bandwidth: What the plan states of its site's fabric, in place of the same
            fields of the link's `LinkFit`.
        min_efficiency: Fraction of `bandwidth` that the stated bus bandwidth shows to be reached.
        board_size: GPUs of a mesh in which not all pairs have a cable; else 0.
        has_stated_window: Whether `send_buffer` comes from the plan's `window`.
        has_stated_latency: Whether `latency` comes from the plan.
    """

    name: str
    bandwidth: BytesPerSecond
    latency: Seconds
    efficiency: Ratio
    source: str
    latency_offset: Seconds = 0.0
    rated_bandwidth: BytesPerSecond = 0.0
    uses_sockets: bool = False
    copy_rate: BytesPerSecond = float("inf")
    socket_rate: BytesPerSecond = float("inf")
    nccl_rate: BytesPerSecond = float("inf")
    send_buffer: Bytes = float("inf")
    slot_rate: BytesPerSecond = float("inf")
    max_nics_per_gpu: Ratio = float("inf")
    num_cables: int = 1
    kind: str = ""
    allows_switch_reduction: bool = True
    plugin_latency: Seconds = 0.0
    long_latency: Seconds = 0.0
    delivers_in_order: bool = True
    ring_step: Seconds = 0.0
    bus_bandwidth: BusBandwidths = ()
    min_efficiency: Ratio = 0.0
    board_size: int = 0
    has_stated_window: bool = False
    has_stated_latency: bool = False

    def with_latency(self, latency: Seconds | None) -> Link:
        """Return the link with the latency that a plan states, if it states one."""
        if latency is None:
            return self
        offset = latency - self.data_sheet_latency
        return replace(self, latency=latency, latency_offset=offset, has_stated_latency=True)

    @property
    def data_sheet_latency(self) -> Seconds:
        """The latency of the link's type, whatever a plan states."""
        return self.latency - self.latency_offset

    @property
    def is_nic(self) -> bool:
        """Whether this is a link between nodes, over RDMA or TCP."""
        return self.kind in RDMA_KINDS or self.uses_sockets


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """Identical nodes of identical devices, connected by an ideal non-blocking network.

    Fields:
        fabric: Intra-node link of one device.
        network: Inter-node link of one NIC.
        nics_per_node: NICs per node.
        backend: MPI library that runs collectives. Empty for the device's own library.
    """

    device: Device
    num_nodes: int
    gpus_per_node: int
    fabric: Link
    network: Link
    nics_per_node: float
    backend: str = ""

    @property
    def reduces_on_host(self) -> bool:
        """Whether GPU buffers are copied to the host and reduced there, as MPI does."""
        return bool(self.backend) and not self.device.is_cpu

    @property
    def num_devices(self) -> int:
        """The total number of accelerators."""
        return self.num_nodes * self.gpus_per_node
