"""Build the cluster that a plan names, with the plan's overrides applied."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from math import ceil, inf
from typing import Any

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.planning.hardware.nvlink_domains import (
    GPUS_PER_TRAY,
    with_domains_as_nodes,
)
from rehearsal.simulator.planning.hardware.pcie_hosts import on_typical_host
from rehearsal.simulator.planning.hardware.shm_transport import (
    build_host_memory_link,
    uses_host_memory,
)
from rehearsal.simulator.planning.hardware.topology_file import TopologyFile
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.planning.sections.reference_device import applies_to
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.bus_bandwidths import BusBandwidths
from rehearsal.topologies.hardware import Cluster, Device, Link
from rehearsal.units import parse_quantity

_MAX_GPUS_PER_HOST = 8
_DEVICES_PER_RACK_HOST = GPUS_PER_TRAY  # a TPU host has as many chips

# From TensorFlow's benchmark page (May 2017): ResNet-152 on 64 K80 over 10 Gbit/s. The same
# efficiency fits Piz Daint's Aries, and gRPC saturates 1 Gbit/s
# (e-bug/distributed-tensorflow-benchmarks).
_GRPC_EFFICIENCY = 0.27
_GRPC_MIN_BANDWIDTH = parse_quantity("1 Gbit/s", "B/s")

# Per-process bandwidth when MPI copies gradients to the host and reduces them there. Open MPI:
# ResNet-101 on 16 P100 (horovod/horovod#44, allreduce on CPU). MPICH, as Intel MPI: ResNet-50 and
# 101 on 16 V100, which are in no score file (msalvaris/BatchAIHorovodBenchmark).
_MPI_HOST_BANDWIDTHS = {"open-mpi": "0.6 GB/s", "mpich": "0.78 GB/s"}
_MPI_HOST_LATENCY = "20 us"

# Placeholder for a link that the plan never uses.
NO_LINK = Link(
    name="none",
    bandwidth=float("inf"),
    latency=0.0,
    efficiency=1.0,
    source="a plan that never uses it",
)


def build_cluster(
    section: ClusterSection, *, has_grpc: bool = False, by_host: bool = False
) -> Cluster:
    """Build the hardware of a `[cluster]` section; unused links are `NO_LINK`.

    Args:
        has_grpc: Whether inter-node traffic uses gRPC.
        by_host: Whether a node of the result is a host instead of an NVLink domain.

    Raises:
        UnknownHardwareError: If a device or link is not in the catalogue.
    """
    # Bypass the cache for a device file, which may change between calls.
    is_file = is_toml_path(section.device)
    return (_build_cluster_cached.__wrapped__ if is_file else _build_cluster_cached)(
        section, section.read_topology_file(), has_grpc, by_host
    )


def with_one_device(cluster: ClusterSection, name: str) -> ClusterSection:
    """Return as many identical nodes of one GPU type, on the same network.

    Another type than `cluster.device` has its usual links within a node, unless the plan names
    them. A topology file describes only the nodes of `cluster.device`.
    """
    changes: dict[str, Any] = {"groups": (), "stragglers": (), "nodes": cluster.nodes}
    if name == catalogue.resolve_device_name(cluster.device):
        return cluster.model_copy(update={**changes, "device": cluster.device})
    devices = map(load_device, (cluster.device, name))
    if cluster.profile and not applies_to(cluster.profile, *devices):
        changes["profile"] = None
    cluster = cluster.with_reference(name)
    changes |= {"device": name, "fabric": cluster.fabric}
    if cluster.topology_file:
        changes |= {"topology_file": None, "gpus_per_node": cluster.gpus_per_node}
        if "node" not in cluster.model_fields_set:
            changes["node"] = None
    if network := cluster.network:  # its defaults are those of the whole job
        nics = {"link": network.link, "nics_per_node": network.nics_per_node}
        changes["network"] = network.model_copy(update=nics)
    return cluster.model_copy(update=changes)


@lru_cache(maxsize=256)
def _build_cluster_cached(
    section: ClusterSection, topology_file: TopologyFile | None, has_grpc: bool, by_host: bool
) -> Cluster:
    section = section if by_host else with_domains_as_nodes(section)
    network_section = section.network
    device = load_device(section.device)
    network = _build_nic_link(network_section, device, section) if network_section else NO_LINK
    network = _with_site_fabric(network, network_section) if network_section else network
    fabric = _build_fabric_link(section, topology_file)
    if section.fabric and uses_host_memory(device, fabric, section.peer_to_peer):
        fabric = build_host_memory_link(device)
    if section.gpus_per_node > 1 or section.node is not None:
        fabric = on_typical_host(device, fabric, section.gpus_per_node)
    if section.backend and not device.is_cpu:
        fabric = _build_mpi_host_link(section.backend)
    return Cluster(
        device=_with_cores(device, section.cores),
        num_nodes=section.nodes,
        gpus_per_node=section.gpus_per_node,
        fabric=fabric,
        network=_with_grpc_efficiency(network) if has_grpc and network_section else network,
        nics_per_node=network_section.nics_per_node if network_section else 1,
        backend=section.backend or "",
    )


def _build_fabric_link(section: ClusterSection, topology_file: TopologyFile | None) -> Link:
    """Build the link between the GPUs of a node, which is a switch or a mesh of cables."""
    fabric = catalogue.get_link(section.fabric) if section.fabric else NO_LINK
    has_switch = section.node is None or section.node.topology == "switch"
    if topology_file:
        has_switch = topology_file.is_switch
    if fabric.kind == "nvlink":
        num_cables = topology_file.num_cables if topology_file else fabric.num_cables
        if section.gpus_per_node > max(num_cables + 1, fabric.board_size):
            num_cables = 1  # too many for a mesh, as in a GH200 NVL32
        fabric = replace(fabric, num_cables=num_cables)
        has_switch = has_switch and num_cables == 1
    return replace(fabric, allows_switch_reduction=section.nvls and has_switch)


def _with_cores(device: Device, num_cores: int | None) -> Device:
    """Restrict a device to `num_cores` cores, which keep all of its memory."""
    if num_cores is None or num_cores >= device.num_units:
        return device
    core_fraction = num_cores / device.num_units
    peak_flops_by_dtype = {name: rate * core_fraction for name, rate in device.peak.items()}
    return replace(device, peak=peak_flops_by_dtype, num_units=num_cores)


def _build_nic_link(network: NetworkSection, device: Device, cluster: ClusterSection) -> Link:
    """Build the link of one NIC, capped by the PCIe bandwidth of the node's GPUs.

    A stated bandwidth above the link's own is not capped: the slots are then taken to carry it, but
    not a multiple of it over several cables. The host copy rate scales with the hosts in a node.
    """
    link = catalogue.get_link(network.link)
    num_hosts = _num_hosts_per_node(device, cluster.gpus_per_node)
    link = replace(link, copy_rate=num_hosts * link.copy_rate)
    if network.window:
        link = replace(link, send_buffer=network.window, has_stated_window=True)
    if network.sockets and link.uses_sockets:
        link = replace(link, send_buffer=network.sockets * link.send_buffer)
    if device.has_compiler:  # its runtime does not use NCCL's socket transport
        link = replace(link, socket_rate=inf)
    if network.bandwidth is not None and network.bandwidth != link.bandwidth:
        link = replace(link, bandwidth=network.bandwidth, rated_bandwidth=link.bandwidth)
    link = link.with_latency(network.latency)
    # A device without an architecture stands for a whole host, so no PCIe slot limits it.
    has_builtin_network = device.has_compiler or not device.architecture
    if has_builtin_network or not device.pcie_link_name:
        return link
    pcie_slot = catalogue.get_link(device.pcie_link_name)
    total_slot_bandwidth = pcie_slot.efficiency * pcie_slot.bandwidth * cluster.gpus_per_node
    if 0 < link.rated_bandwidth < link.bandwidth:
        num_senders = max(network.nics_per_node, cluster.gpus_per_node)
        return replace(link, slot_rate=max(total_slot_bandwidth, num_senders * link.bandwidth))
    # NICs share the slots only while they send, so another NIC does not slow the first.
    bandwidth = min(link.bandwidth, total_slot_bandwidth)
    return replace(link, bandwidth=bandwidth, slot_rate=total_slot_bandwidth)


def _with_site_fabric(link: Link, network: NetworkSection) -> Link:
    """Add the ring step and bus bandwidths that a plan states to the link of one NIC."""
    link = replace(link, ring_step=network.ring_step or 0.0)
    return with_bus_bandwidth(link, network.bus_bandwidth or (), network.nics_per_node)


def with_bus_bandwidth(link: Link, table: BusBandwidths, nics_per_node: float) -> Link:
    """Return the link of one NIC at a site with these bus bandwidths.

    A stated rate was reached, so no assumed limit may be lower. Only the line rate caps it.
    """
    link = replace(link, bus_bandwidth=table)
    if not table:
        return link
    line_rate = nics_per_node * link.bandwidth
    reached = min(max(bandwidth for _, bandwidth in table), line_rate)
    return replace(
        link,
        min_efficiency=reached / line_rate,
        copy_rate=max(link.copy_rate, reached),
        socket_rate=inf,
    )


def _with_grpc_efficiency(link: Link) -> Link:
    """Limit a link to gRPC's efficiency: about a quarter, or more on slow links."""
    grpc_efficiency = max(_GRPC_EFFICIENCY, _GRPC_MIN_BANDWIDTH / link.bandwidth)
    return replace(link, efficiency=min(link.efficiency, grpc_efficiency))


def _build_mpi_host_link(mpi_library: str) -> Link:
    """Build the GPU-to-GPU link of MPI, which copies to the host and reduces there."""
    return Link(
        name="hosts",
        bandwidth=parse_quantity(_MPI_HOST_BANDWIDTHS[mpi_library], "B/s"),
        latency=parse_quantity(_MPI_HOST_LATENCY, "s"),
        efficiency=1.0,
        source="published steps with sums on hosts",
        kind="tcp",
        allows_switch_reduction=False,
    )


def _num_hosts_per_node(device: Device, gpus_per_node: int) -> int:
    """Return the hosts in a node: more than one in a TPU slice or an NVLink rack."""
    is_rack = device.architecture == "blackwell" and gpus_per_node > _MAX_GPUS_PER_HOST
    is_tpu_slice = device.architecture == "tpu"
    return ceil(gpus_per_node / _DEVICES_PER_RACK_HOST) if is_rack or is_tpu_slice else 1
