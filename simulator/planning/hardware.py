"""The cluster that a plan names, with what the plan overrides in it."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from math import ceil

from rehearsal.simulator.planning.host_memory import through_host, uses_host_memory
from rehearsal.simulator.planning.nvlink_domains import TRAY, as_domains
from rehearsal.simulator.planning.tables.index import ClusterSection, NetworkSection
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Cluster, Device, Link
from rehearsal.topologies.profile_file import is_file_name
from rehearsal.topologies.units import parse_quantity

_LARGEST_BOARD = 8  # GPUs of one host
_PER_HOST = TRAY  # a TPU host has as many chips

# TensorFlow's page of benchmarks (May 2017), one row of ResNet-152 on 64 K80 over
# 10 Gbit/s; the same share fits Piz Daint's Aries, and 1 Gbit/s is reached in full
# (e-bug/distributed-tensorflow-benchmarks).
_GRPC_SHARE = 0.27
_GRPC_RATE = parse_quantity("1 Gbit/s", "B/s")

# What a process sends of gradients that are copied to its host and added there, by
# MPI library. Open MPI: ResNet-101 on 16 P100 (horovod/horovod#44, allreduce on CPU);
# MPICH, as Intel's MPI: ResNet-50 and 101 on 16 V100, which no score file has
# (msalvaris/BatchAIHorovodBenchmark).
_HOST_RATES = {"open-mpi": "0.6 GB/s", "mpich": "0.78 GB/s"}
_HOST_LATENCY = "20 us"

# What a cluster has where the plan needs no link.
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
    """Hardware of a plan; a link that it does not need is `NO_LINK`.

    Args:
        section: of the plan.
        has_grpc: whether what goes between nodes is carried by gRPC.
        by_host: whether its nodes are hosts; otherwise they are NVLink domains.

    Raises:
        UnknownName: a device or link that the catalogue does not have.
    """
    # What a device's file says may change between two calls.
    is_file = is_file_name(section.device)
    return (_cluster.__wrapped__ if is_file else _cluster)(section, has_grpc, by_host)


@lru_cache(maxsize=256)
def _cluster(section: ClusterSection, has_grpc: bool, by_host: bool) -> Cluster:
    section = section if by_host else as_domains(section)
    named, device = section.network, catalogue.device(section.device)
    network = _network_link(named, device, section) if named else NO_LINK
    fabric = catalogue.link(section.fabric) if section.fabric else NO_LINK
    fabric = replace(fabric, has_sums=section.switch_sums)
    if section.fabric and uses_host_memory(device, fabric, section.peer_to_peer):
        fabric = through_host(device)
    if section.backend and not device.is_processor:
        fabric = _between_hosts(section.backend)
    return Cluster(
        device=_with_cores(device, section.cores),
        num_nodes=section.nodes,
        devices_per_node=section.devices_per_node,
        fabric=fabric,
        network=_under_grpc(network) if has_grpc and named else network,
        adapters_per_node=named.adapters_per_node if named else 1,
        backend=section.backend or "",
    )


def _with_cores(device: Device, cores: int | None) -> Device:
    """A device of which only some cores compute; they have all of its memory."""
    if cores is None or cores >= device.num_units:
        return device
    share = cores / device.num_units
    peak = {name: rate * share for name, rate in device.peak.items()}
    return replace(device, peak=peak, num_units=cores)


def _network_link(network: NetworkSection, device: Device, cluster: ClusterSection) -> Link:
    """Link of an adapter, which gets no more than the slots of a node's GPUs carry.

    A bandwidth of the plan's own is taken as it is. All hosts of a node copy.
    """
    link = catalogue.link(network.link)
    hosts = _num_hosts(device, cluster.devices_per_node)
    link = replace(link, copy_rate=hosts * link.copy_rate)
    if network.bandwidth is not None:
        link = replace(link, bandwidth=network.bandwidth, rated=link.bandwidth)
    if network.latency is not None:
        moved = network.latency - link.latency
        link = replace(link, latency=network.latency, moved=moved)
    has_network = device.has_compiler or not device.architecture  # or is a host
    if network.bandwidth is not None or has_network or not device.slot:
        return link
    slot = catalogue.link(device.slot)
    slots = slot.efficiency * slot.bandwidth * cluster.devices_per_node
    bandwidth = min(link.bandwidth, slots / network.adapters_per_node)
    return replace(link, bandwidth=bandwidth, slot_rate=slots)


def _under_grpc(link: Link) -> Link:
    """A link of which gRPC reaches a quarter, or all if it is slow."""
    share = max(_GRPC_SHARE, _GRPC_RATE / link.bandwidth)
    return replace(link, efficiency=min(link.efficiency, share))


def _between_hosts(library: str) -> Link:
    """What GPUs have of each other under MPI, which copies to hosts and adds there."""
    return Link(
        name="hosts",
        bandwidth=parse_quantity(_HOST_RATES[library], "B/s"),
        latency=parse_quantity(_HOST_LATENCY, "s"),
        efficiency=1.0,
        source="published steps with sums on hosts",
        kind="tcp",
        has_sums=False,
    )


def _num_hosts(device: Device, per_node: int) -> int:
    """Number of hosts in a node: several in a slice of TPUs or a rack of NVLink."""
    is_rack = device.architecture == "blackwell" and per_node > _LARGEST_BOARD
    is_slice = device.architecture == "tpu"
    return ceil(per_node / _PER_HOST) if is_rack or is_slice else 1
