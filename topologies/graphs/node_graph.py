"""The link graph inside one node: devices, NICs, and the switches between them.

A node is a network whose hosts are its devices, followed by its NICs. Unlike the hosts of other
networks, they do not forward traffic. Devices use their fabric where it connects them, and PCIe
otherwise.

Limits: a transfer between devices is one direct message, even across sockets, where drivers may
stage it through host memory.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from rehearsal.topologies.graphs.network import GraphError, Network
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray
from rehearsal.topologies.graphs.route_table import Routes, concat_routes
from rehearsal.topologies.graphs.routing import compute_routes
from rehearsal.topologies.graphs.shortest_paths import (
    UNREACHED,
    build_state_graph,
    compute_distances,
)


@dataclass(frozen=True, kw_only=True, eq=False)
class NodeGraph:
    """The devices, NICs and links of one node.

    Fields:
        network: The link graph, whose hosts are the devices followed by the NICs.
        num_fabric_links: How many of the first links of `network` form the device fabric (such as
            NVLink), which routes prefer to PCIe.
        failed: Links that are down.
    """

    network: Network
    num_devices: int
    num_fabric_links: int = 0
    failed: tuple[int, ...] = ()

    @property
    def num_nics(self) -> int:
        """The number of NICs."""
        return self.network.num_hosts - self.num_devices

    @cached_property
    def routes(self) -> Routes:
        """The routes between all pairs of this node's devices and NICs."""
        return compute_node_routes(self)


def compute_node_routes(node: NodeGraph) -> Routes:
    """Compute the routes between all pairs of a node's devices and NICs.

    Row `a * (devices + NICs) + b` is the route from `a` to `b`: the shortest path with the lowest
    latency. The route to an unreachable NIC has no links.

    Raises:
        GraphError: Two devices are not connected.
    """
    num_endpoints = node.network.num_hosts
    pairs = []
    route_groups = []
    for sender in range(num_endpoints):
        for receivers, blocked_links in _group_receivers(node, sender):
            pairs.append(sender * num_endpoints + receivers)
            targets = np.full(len(receivers), sender) if blocked_links is None else receivers
            endpoints = np.stack([np.full(len(receivers), sender), targets], 1)
            group_routes = compute_routes(
                node.network, endpoints, spread="one", failed=blocked_links or ()
            )
            route_groups.append(group_routes)
    return concat_routes(route_groups).select(np.argsort(np.concatenate(pairs)))


def _group_receivers(node: NodeGraph, sender: int) -> list[tuple[IntArray, tuple[int, ...] | None]]:
    """Group the receivers by the links that their routes must avoid.

    None in place of the links marks unreachable receivers.
    """
    network = node.network
    link = np.arange(network.num_links)
    # Other endpoints do not forward traffic, so block their outgoing links.
    is_blocked = (network.source < network.num_hosts) & (network.source != sender)
    is_blocked[list(node.failed)] = True
    is_blocked_for_fabric = is_blocked | (link >= node.num_fabric_links)
    reachable_by_fabric = _reachable_hosts(network, sender, is_blocked_for_fabric)
    reachable = _reachable_hosts(network, sender, is_blocked)
    unreachable = np.flatnonzero(~reachable[: node.num_devices])
    if sender < node.num_devices and len(unreachable):
        route_text = f"from {network.labels[sender]} to {network.labels[int(unreachable[0])]}"
        raise GraphError(f"{network.name}: there is no route {route_text}")
    groups = (
        (reachable_by_fabric, tuple(np.flatnonzero(is_blocked_for_fabric).tolist())),
        (reachable & ~reachable_by_fabric, tuple(np.flatnonzero(is_blocked).tolist())),
        (~reachable, None),
    )
    return [(np.flatnonzero(in_group), blocked) for in_group, blocked in groups if in_group.any()]


def _reachable_hosts(network: Network, sender: int, is_blocked: BoolArray) -> BoolArray:
    hosts = np.arange(network.num_hosts)
    blocked_links = tuple(np.flatnonzero(is_blocked).tolist())
    hops = compute_distances(build_state_graph(network, failed=blocked_links), hosts).hops
    is_reached: BoolArray = hops[:, sender] != UNREACHED
    return is_reached


def compute_nic_fractions(node: NodeGraph, intra_routes: Routes) -> FloatArray:
    """Return the fraction of each device's traffic that uses each NIC.

    A device uses its nearest NICs by hop count. Devices with the same nearest NICs divide them
    evenly and in order.

    Args:
        intra_routes: The result of `compute_node_routes(node)`.

    Returns:
        An array of shape (devices, NICs). Rows sum to 1, or to 0 if there are no NICs.

    Raises:
        GraphError: The node has NICs, but a device cannot reach any.
    """
    num_endpoints = node.network.num_hosts
    num_devices = node.num_devices

    # A route's hops are its number of links. An empty route in either direction makes a NIC
    # unreachable.
    hops = np.diff(intra_routes.offsets).reshape(num_endpoints, num_endpoints)
    hops_to_nic = hops[:num_devices, num_devices:]
    hops_from_nic = hops[num_devices:, :num_devices].T
    unreachable_hops = node.network.num_links + 1
    hops_to_nic = np.where((hops_to_nic > 0) & (hops_from_nic > 0), hops_to_nic, unreachable_hops)
    min_hops = hops_to_nic.min(axis=1, keepdims=True, initial=unreachable_hops)
    if hops_to_nic.size and np.any(min_hops == unreachable_hops):
        device_label = node.network.labels[int(np.argmax(min_hops))]
        raise GraphError(f"{node.network.name}: {device_label} has no route to a NIC")

    # Devices with the same nearest NICs form a group. Each member takes a contiguous range of them,
    # and at least one, so members share a NIC if they outnumber the NICs.
    is_nearest = hops_to_nic == min_hops
    nic_fractions = np.zeros(is_nearest.shape)
    for nic_mask in np.unique(is_nearest, axis=0):
        members = np.flatnonzero((is_nearest == nic_mask).all(1))
        nics = np.flatnonzero(nic_mask)
        for rank, device in enumerate(members):
            start = rank * len(nics) // len(members)
            end = max((rank + 1) * len(nics) // len(members), start + 1)
            nic_fractions[device, nics[start:end]] = 1 / (end - start)
    return nic_fractions
