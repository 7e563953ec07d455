"""The link graph of a whole cluster: identical nodes connected by a network.

The endpoints are devices, numbered node by node. The inter-node links are numbered first, then the
links of node 0, of node 1 and so on. An inter-node message travels from the device to its NIC, from
host to host, and from a NIC to the receiving device. A host's network link stands for all NICs of
that node. The rate of a single NIC limits its link inside the node. Under ECMP, a message takes
only those flows between its two hosts that end at the receiver's NIC.

In a rail-optimized network the hosts are devices, so a `RoutedNetwork` alone describes the cluster.

Limits: the NIC that a message leaves by does not depend on its destination.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import ceil

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.network import GraphError, build_network
from rehearsal.topologies.graphs.node_graph import NodeGraph, compute_nic_fractions
from rehearsal.topologies.graphs.ragged_arrays import (
    FloatArray,
    IntArray,
    expand_groups,
    segment_sum,
)
from rehearsal.topologies.graphs.route_table import Routes, concat_routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork

# One shared object, because networks hash by identity.
_SINGLE_NODE_NETWORK = RoutedNetwork(network=build_network("one node", 1, []))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ClusterGraph:
    """Identical multi-device nodes connected by an inter-node network.

    Fields:
        inter_node: The network between nodes. Its host k is node k.
        node: The links inside each node.
        num_nodes: Number of hosts in use, starting at host 0. 0 means all.
        from_host_memory: Whether messages between nodes skip the links of the devices themselves.
        bandwidth: Bandwidth of every link [B/s].
        representative: For each link, the link that stands for its bundle of equivalent links.
        nic_devices: For each NIC, the first device of a node that uses it, without repetitions.

    Raises:
        GraphError: The network has too few hosts, or there are several nodes but no NICs.
    """

    inter_node: RoutedNetwork
    node: NodeGraph
    num_nodes: int = 0
    from_host_memory: bool = False
    bandwidth: FloatArray = field(init=False)
    representative: IntArray = field(init=False, repr=False)
    nic_devices: list[int] = field(init=False, repr=False)
    # For each device, its NIC's index among those in use. Several NICs of a device count as one.
    _port_of_device: IntArray = field(init=False, repr=False)
    # Rows: all pairs of endpoints, then device to NICs, then NICs to device.
    _intra_node_routes: Routes = field(init=False)

    def __post_init__(self) -> None:
        """Compute the intra-node routes once for all nodes."""
        num_hosts = self.inter_node.num_endpoints
        num_nodes = self.num_nodes or num_hosts
        if not 1 <= num_nodes <= num_hosts:
            raise GraphError(f"{num_nodes} nodes cannot be placed on {num_hosts} hosts")
        if num_nodes > 1 and not self.node.num_nics:
            raise GraphError(f"{num_nodes} nodes have no NICs; each needs at least one")
        intra_routes = self.node.routes
        nic_fractions = compute_nic_fractions(self.node, intra_routes)
        nic_routes = [
            _routes_via_nics(self, intra_routes, nic_fractions, outbound=outbound)
            for outbound in (True, False)
        ]
        bandwidth = self._link_bandwidths(num_nodes)
        intra_links = np.arange(self.inter_node.network.num_links, len(bandwidth))
        derived_fields = {
            "num_nodes": num_nodes,
            "bandwidth": bandwidth,
            "representative": np.append(self.inter_node.representative, intra_links),
            "nic_devices": sorted(set(nic_fractions.argmax(0).tolist())),
            "_port_of_device": _number_ports(nic_fractions),
            "_intra_node_routes": concat_routes([intra_routes, *nic_routes]),
        }
        for name, value in derived_fields.items():
            object.__setattr__(self, name, value)

    def _link_bandwidths(self, num_nodes: int) -> FloatArray:
        intra_bandwidth = np.tile(self.node.network.bandwidth, num_nodes)
        bandwidth = np.concatenate([self.inter_node.bandwidth, intra_bandwidth])
        bandwidth.flags.writeable = False
        return bandwidth

    @property
    def num_endpoints(self) -> int:
        """The total number of devices."""
        return self.num_nodes * self.node.num_devices

    def link_name(self, link: int) -> str:
        """Return a link's name as `from → to`, prefixed with the node index if inside a node."""
        num_inter_links = self.inter_node.network.num_links
        if link < num_inter_links:
            return self.inter_node.link_name(link)
        node, local_link = divmod(link - num_inter_links, self.node.network.num_links)
        return f"node {node}: {self.node.network.link_name(local_link)}"

    def describe(self) -> str:
        """Return a two-line description of the nodes and of the network between them."""
        node = self.node
        nic_noun = "NIC" if node.num_nics == 1 else "NICs"
        node_noun = "node" if self.num_nodes == 1 else "nodes"
        node_text = f"{node.network.name} devices, {node.num_nics} {nic_noun}"
        nodes_text = f"{self.num_nodes} {node_noun} of a {node_text}"
        return f"{nodes_text}\n{self.inter_node.describe()}"

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return the routes of device pairs, each with its links in ascending order.

        Args:
            pairs: Rows of (sender, receiver).
            bundled: Of each bundle of equivalent links, list only the `representative`.

        Raises:
            PartitionError: Failed links separate the nodes of a pair.
            GraphError: A device index is out of range.
        """
        endpoints = np.asarray(pairs, np.int64).reshape(-1, 2)
        if endpoints.size and not 0 <= endpoints.min() <= endpoints.max() < self.num_endpoints:
            raise GraphError(f"device indices are 0 to {self.num_endpoints - 1}")
        node, device = np.divmod(endpoints, self.node.num_devices)
        num_devices = self.node.num_devices
        num_node_endpoints = self.node.network.num_hosts
        inter_routes, host_pair_index = self._route_between_nodes(node, device, bundled=bundled)
        # Each route has three legs: the network, the lower node, the higher node. This order keeps
        # its links ascending.
        leg_indices, link_offset = np.zeros((2, len(endpoints), 3), np.int64)
        leg_indices[:, 0] = len(self._intra_node_routes.latency) + host_pair_index
        leg_indices[:, 1:] = num_node_endpoints * num_node_endpoints + device + (0, num_devices)
        link_offset[:, 1:] = self.inter_node.network.num_links + node * self.node.network.num_links
        is_descending = node[:, 0] > node[:, 1]
        is_same_node = node[:, 0] == node[:, 1]
        for per_leg_values in (leg_indices, link_offset):
            per_leg_values[is_descending, 1:] = per_leg_values[is_descending, :0:-1]
        leg_indices[is_same_node, 1] = (
            device[is_same_node, 0] * num_node_endpoints + device[is_same_node, 1]
        )
        leg_indices[is_same_node, 2] = 0  # from device 0 to itself: no link
        legs = concat_routes([self._intra_node_routes, inter_routes]).select(leg_indices.ravel())
        link = legs.link + np.repeat(link_offset.ravel(), np.diff(legs.offsets))
        leg_latency = legs.latency.reshape(-1, 3)
        # Add the two nodes first, so that rounding does not depend on the direction.
        latency = leg_latency[:, 0] + (leg_latency[:, 1] + leg_latency[:, 2])
        return Routes(legs.offsets[::3], link, legs.fraction, latency)

    def _route_between_nodes(
        self, node: IntArray, device: IntArray, *, bundled: bool
    ) -> tuple[Routes, IntArray]:
        """Return the distinct routes between hosts, and the index of each pair's among them."""
        network = self.inter_node
        num_ports = 1
        if network.spread == "hashed":
            num_ports += int(self._port_of_device.max())
        shape = network.num_endpoints, network.num_endpoints, num_ports
        port = self._port_of_device[device[:, 1]] % num_ports
        ids = np.ravel_multi_index((node[:, 0], node[:, 1], port), shape)
        distinct_ids, index = np.unique(ids, return_inverse=True)
        sender, receiver, port = np.unravel_index(distinct_ids, shape)
        flows_per_port = ceil(network.num_flows / num_ports)
        flows = port[:, None] * flows_per_port + np.arange(flows_per_port)
        return network.routes(np.stack([sender, receiver], 1), bundled=bundled, flows=flows), index


def _number_ports(nic_fractions: FloatArray) -> IntArray:
    """Give consecutive numbers to the devices' first NICs, and return that of each device."""
    if not nic_fractions.size:
        return np.zeros(len(nic_fractions), np.int64)
    _, numbers = np.unique(nic_fractions.argmax(1), return_inverse=True)
    return np.asarray(numbers)


def _routes_via_nics(
    graph: ClusterGraph, intra_routes: Routes, nic_fractions: FloatArray, *, outbound: bool
) -> Routes:
    """Return each device's route to its NICs, or from them if not `outbound`."""
    node = graph.node
    num_endpoints = node.network.num_hosts
    num_devices = node.num_devices
    device, nic = np.nonzero(nic_fractions)
    nic_fraction = nic_fractions[device, nic]
    nic_endpoint = num_devices + nic

    # `intra_routes` has one route per ordered pair of endpoints, sender-major.
    sender, receiver = (device, nic_endpoint) if outbound else (nic_endpoint, device)
    pair_index = sender * num_endpoints + receiver
    route_index, position = expand_groups(intra_routes.offsets, pair_index)
    if graph.from_host_memory:
        # Drop the links that touch a device. Devices have the lowest vertex numbers.
        lower_end = np.minimum(node.network.source, node.network.target)
        is_crossed = lower_end[intra_routes.link[position]] >= num_devices
        route_index = route_index[is_crossed]
        position = position[is_crossed]

    # Merge each device's routes to its NICs into one, weighted by each NIC's share of its traffic.
    num_links = max(node.network.num_links, 1)
    device_link_ids = device[route_index] * num_links + intra_routes.link[position]
    unique_ids, inverse = np.unique(device_link_ids, return_inverse=True)
    fraction = segment_sum(
        inverse, nic_fraction[route_index] * intra_routes.fraction[position], len(unique_ids)
    )
    offsets = np.searchsorted(unique_ids, np.arange(num_devices + 1) * num_links)
    latency = segment_sum(device, nic_fraction * intra_routes.latency[pair_index], num_devices)
    return Routes(offsets, unique_ids % num_links, fraction, latency)


def single_node_network() -> RoutedNetwork:
    """Return the network of a one-node cluster: one host and no links."""
    return _SINGLE_NODE_NETWORK
