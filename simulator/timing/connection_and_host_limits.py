"""The limits that a host puts on messages, however fast its links are.

Every message takes its limits from this module: collectives, sends, pushes and pulls, gossip and
weight syncs, in both engines and on every topology. `effective_link_rates` gives the links' own
latencies and rates, with the site's factors.

A connection has a window of bytes in flight: the send buffers of its sockets over TCP, and NCCL's
buffer over RDMA. TCP also has a limit per NIC (the threads that copy its bytes) and per host (all
such threads). Over PCIe, the rate falls with the number of GPUs that share the host. A site's
fabric may limit each node by the number of nodes that take part.

However large its buffers are, NCCL's ring over RDMA has only two steps in flight. With a library,
every step of a ring therefore takes at least the latency of its longest route.

`memory/nccl_buffers.py` has the memory that larger buffers take.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil, inf, log2

from rehearsal.simulator.formulas.scalar_or_array import minimum
from rehearsal.simulator.planning.hardware.pcie_hosts import (
    PCIE_KINDS,
    get_transport,
    has_new_slot,
    on_typical_host,
)
from rehearsal.simulator.planning.network.nccl_channels import count_channels
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.effective_link_rates import get_bus_bandwidths, nic_bandwidth
from rehearsal.topologies.bus_bandwidths import interpolate_bus_bandwidth
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, parse_quantity

# Source: NVIDIA/nccl v2.30.7, src/init.cc (`computeBuffSizes`) and src/graph/paths.cc
# (`ncclTopoGetNchannels`).
NCCL_DEFAULT_WINDOW = parse_quantity("4 MiB", "B")
NCCL_SLOTS = 8
NCCL_SEND_SHARE: Ratio = 0.25
"""The share of a channel's buffer that a send fills: eight slots of 128 KiB, by default."""
_RATE_PER_SEND_CHANNEL = parse_quantity("14 GB/s", "B/s")


def limit_to_benchmarked_nics(cluster: Cluster, profile: Profile) -> Cluster:
    """Limit a cluster to the NICs that carried traffic in the calibration benchmark.

    The fit shows what the host feeds them, so its assumed limit does not apply to those NICs. A bus
    bandwidth that the plan states takes precedence.
    """
    link = cluster.network
    fit = profile.links.get(cluster.network.name)
    if fit is None or fit.nics == inf or link.min_efficiency:
        return cluster
    num_nics = min(cluster.nics_per_node, fit.nics)
    link = replace(link, copy_rate=max(link.copy_rate, num_nics * link.bandwidth))
    return replace(cluster, network=link, nics_per_node=num_nics)


def connection_bandwidth(
    link: Link, profile: Profile, route_latency: Seconds = 0.0
) -> BytesPerSecond:
    """Return the limit that windows put on a send through one NIC; infinite if none binds.

    Args:
        route_latency: That of a graph's edges and between sites, which adds to the link's own.
    """
    rate = _window_rate(link, profile, route_latency)
    if rate < inf and not link.uses_sockets:
        rate *= count_send_channels(link) * NCCL_SEND_SHARE
    return rate if rate < link.bandwidth else inf


def count_send_channels(link: Link) -> Count:
    """Return the channels over which NCCL spreads a send through one NIC."""
    return float(2 ** ceil(log2(max(link.bandwidth / _RATE_PER_SEND_CHANNEL, 1))))


def channel_bandwidth(
    link: Link, profile: Profile, num_nics: Count, route_latency: Seconds = 0.0
) -> BytesPerSecond:
    """Return the same limit for a collective, from one node to another through `num_nics` NICs."""
    rate = _window_rate(link, profile, route_latency)
    if rate >= link.bandwidth:
        return inf
    return count_channels(link, num_nics) * rate


def _window_rate(link: Link, profile: Profile, route_latency: Seconds) -> BytesPerSecond:
    """Return window / round trip, since data stays in its buffer until it is acknowledged."""
    latency = link.latency + route_latency
    return get_window(link, profile) / (2 * latency) if latency else inf


def get_window(link: Link, profile: Profile) -> Bytes:
    """Return the bytes that a connection has in flight; infinite if a fit already reflects them."""
    if link.name in profile.links and not link.has_stated_window:
        return inf
    return link.send_buffer


def peer_bandwidth(
    cluster: Cluster, profile: Profile, route_latency: Seconds = 0.0
) -> BytesPerSecond:
    """Return the limit between two nodes, which have one connection per NIC."""
    return cluster.nics_per_node * connection_bandwidth(cluster.network, profile, route_latency)


def nic_limit(cluster: Cluster, profile: Profile, *, one_process: bool = False) -> BytesPerSecond:
    """Return the rate at which the host can feed one NIC.

    Args:
        one_process: Whether one process sends for the whole node, as to parameter servers. A
            site may have a lower limit if several GPUs of the node take part.
    """
    network = cluster.network
    rate = inf if network.name in profile.links else network.socket_rate
    if rate < inf and cluster.gpus_per_node > 1 and not one_process:
        rate = min(rate, profile.tcp_collective_rate)
    return rate / _host_slowdown(network, profile)


def _host_slowdown(network: Link, profile: Profile) -> Ratio:
    """Return the site's factor on the host's time per byte; stated bandwidths replace it."""
    return 1.0 if get_bus_bandwidths(network, profile) else profile.tcp_slowdown


def _slot_limit(network: Link, profile: Profile) -> BytesPerSecond:
    """Return the rate of a node's PCIe slots in training, with the site's losses of a fast NIC."""
    slowdown = 1.0 if get_bus_bandwidths(network, profile) else profile.network_slowdown
    return network.slot_rate / slowdown


def forwarding_limit(cluster: Cluster, profile: Profile) -> BytesPerSecond:
    """Return the rate at which a host's CPUs and PCIe can move bytes to or from all its cables.

    It includes the bytes that the host forwards. RDMA NICs do not route either, so those bytes
    cross PCIe to host memory and back. A host is assumed to have as much PCIe bandwidth for its
    NICs as for its GPUs.
    """
    network = limit_to_benchmarked_nics(cluster, profile).network
    copy_rate = network.copy_rate / _host_slowdown(network, profile)
    return minimum(copy_rate, _slot_limit(network, profile))


def cable_limit(cluster: Cluster, profile: Profile, *, one_process: bool = False) -> BytesPerSecond:
    """Return the rate at which a host can feed one cable, which stands for a set of its NICs."""
    num_nics = limit_to_benchmarked_nics(cluster, profile).nics_per_node
    rate = nic_limit(cluster, profile, one_process=one_process)
    if num_nics < cluster.nics_per_node:
        rate = minimum(rate, nic_bandwidth(cluster.network, profile))
    return num_nics * rate


def host_limit(
    cluster: Cluster, profile: Profile, *, one_process: bool = False, num_cables: int = 1
) -> BytesPerSecond:
    """Return the rate at which a node can send or receive, however fast its cables are."""
    rate = forwarding_limit(cluster, profile)
    if table := get_bus_bandwidths(cluster.network, profile):
        rate = minimum(rate, max(bandwidth for _, bandwidth in table))
    return minimum(rate, num_cables * cable_limit(cluster, profile, one_process=one_process))


def span_limit(cluster: Cluster, profile: Profile, num_nodes: Count) -> BytesPerSecond:
    """Return the rate that the site's fabric gives each node of a group of `num_nodes` nodes.

    It is the stated bus bandwidth, which is the rate at which every node of a ring sends.
    """
    return interpolate_bus_bandwidth(get_bus_bandwidths(cluster.network, profile), num_nodes)


def node_bandwidth(
    cluster: Cluster, profile: Profile, num_nodes: Count = 0, *, one_process: bool = False
) -> BytesPerSecond:
    """Return the one-way bandwidth of a node's NICs, within the limits of host and site.

    Args:
        num_nodes: The nodes that exchange messages. Default: all.
    """
    cable_rate = cluster.nics_per_node * nic_bandwidth(cluster.network, profile)
    rate = minimum(cable_rate, host_limit(cluster, profile, one_process=one_process))
    return minimum(rate, span_limit(cluster, profile, num_nodes or cluster.num_nodes))


def rank_limit(cluster: Cluster, profile: Profile) -> BytesPerSecond:
    """Return the limit on one send between nodes, which uses only its GPU's NICs and slot."""
    nics_per_gpu = max(cluster.nics_per_node / cluster.gpus_per_node, 1.0)
    connection_rate = connection_bandwidth(cluster.network, profile)
    rate = nics_per_gpu * minimum(nic_limit(cluster, profile), connection_rate)
    return minimum(rate, _slot_limit(cluster.network, profile) / cluster.gpus_per_node)


def crosses_unmeasured_pcie(cluster: Cluster, profile: Profile) -> bool:
    """Return whether a node's GPUs communicate over PCIe links that the profile has no fit for."""
    fabric = cluster.fabric
    is_pcie = cluster.gpus_per_node > 1 and fabric.kind in PCIE_KINDS
    return is_pcie and not cluster.device.is_cpu and fabric.name not in profile.links


def on_own_part_of_host(cluster: Cluster, profile: Profile, num_gpus: Count) -> Link:
    """Return the intra-node link of a group within `num_gpus` adjacent GPUs of a node.

    On a typical PCIe host, such a group is faster than one that spans the node. Its link has the
    achieved rate as its bandwidth, so that NCCL's estimates follow it too. No log shows that gain
    for GPUs of the time of PCIe 3: their one pair has the typical rate of four.
    """
    device = cluster.device
    fabric = cluster.fabric
    if not get_transport(device, fabric) or not crosses_unmeasured_pcie(cluster, profile):
        return fabric
    if not has_new_slot(device):
        return fabric
    efficiency = max(on_typical_host(device, fabric, num_gpus).efficiency, fabric.efficiency)
    return replace(fabric, bandwidth=efficiency * fabric.bandwidth, efficiency=1.0)
