"""The latencies, rates and CPU cost of the endpoints of a message."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import BoolArray, Round
from rehearsal.simulator.engines.network import CpuCost
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.planning.network.flows_and_pxn import has_pxn
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.simulator.timing.collective_estimates import count_crossings
from rehearsal.simulator.timing.connection_and_host_limits import (
    channel_bandwidth,
    connection_bandwidth,
    get_window,
    rank_limit,
)
from rehearsal.simulator.timing.effective_link_rates import (
    get_bus_bandwidths,
    get_flight_time,
    get_link_fit,
    get_ring_step,
    nic_bandwidth,
)
from rehearsal.topologies.bus_bandwidths import BusBandwidths, interpolate_bus_bandwidth
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointCosts:
    """The latencies, bandwidths and CPU cost of sending within and between nodes.

    Fields:
        fabric_limit: Limit on any one send, from the sender's link within its node.
        rank_limit: Limit on one send between nodes.
        connection_limit, channel_limit: See `connection_bandwidth` and `channel_bandwidth`.
        link, window: All that those two functions depend on, which are compared in their place.
        flight_time: See `get_flight_time`.
        ring_step, bus_bandwidths: What is stated of the site's fabric.
        crossings: See `count_crossings`.
        has_pxn: Whether a GPU can send through the NIC of another.
    """

    gpus_per_node: int
    nics_per_node: int
    fabric_fit: LinkFit
    network_fit: LinkFit
    intra_node_bandwidth: BytesPerSecond
    nic_bandwidth: BytesPerSecond
    fabric_limit: BytesPerSecond = inf
    rank_limit: BytesPerSecond = inf
    connection_limit: Callable[[Seconds], BytesPerSecond] = field(compare=False)
    channel_limit: Callable[[Count, Seconds], BytesPerSecond] = field(compare=False)
    link: Link
    window: Bytes
    flight_time: Seconds = 0.0
    ring_step: Seconds = 0.0
    bus_bandwidths: BusBandwidths = ()
    crossings: int = 1
    has_pxn: bool = False

    @classmethod
    def from_cluster(cls, cluster: Cluster, profile: Profile) -> EndpointCosts:
        """Build the endpoint costs from the calibrated constants of a cluster's links."""
        return cls(
            gpus_per_node=cluster.gpus_per_node,
            nics_per_node=int(cluster.nics_per_node),
            fabric_fit=get_link_fit(cluster.fabric, profile),
            network_fit=get_link_fit(cluster.network, profile),
            intra_node_bandwidth=nic_bandwidth(cluster.fabric, profile),
            nic_bandwidth=nic_bandwidth(cluster.network, profile),
            fabric_limit=nic_bandwidth(cluster.fabric, profile),
            rank_limit=rank_limit(cluster, profile),
            connection_limit=partial(connection_bandwidth, cluster.network, profile),
            channel_limit=partial(channel_bandwidth, cluster.network, profile),
            link=cluster.network,
            window=get_window(cluster.network, profile),
            flight_time=get_flight_time(cluster.network, profile),
            ring_step=get_ring_step(cluster.network, profile),
            bus_bandwidths=get_bus_bandwidths(cluster.network, profile),
            crossings=count_crossings(cluster, profile),
            has_pxn=has_pxn(cluster),
        )

    def node_indices(self, group: DeviceGroup) -> list[int]:
        """Return the node of each device."""
        gpus_per_node = self.gpus_per_node
        return [device // gpus_per_node for device in group]

    def is_multi_node(self, group: DeviceGroup) -> bool:
        """Return whether a group spans several nodes."""
        return min(group) // self.gpus_per_node != max(group) // self.gpus_per_node

    def slowest_link_fit(self, groups: Sequence[DeviceGroup]) -> LinkFit:
        """Return the calibrated inter-node link if any group spans nodes, else intra-node."""
        return self.network_fit if any(map(self.is_multi_node, groups)) else self.fabric_fit

    def send_limit(self, groups: Sequence[DeviceGroup]) -> BytesPerSecond:
        """Return the highest rate of the slowest send within `groups`, on any topology."""
        if any(map(self.is_multi_node, groups)):
            return min(self.fabric_limit, self.rank_limit)
        return self.fabric_limit

    def span_time(self, groups: Sequence[DeviceGroup], rounds: Sequence[Round]) -> Seconds:
        """Return the time of the busiest node's bytes at the stated bus bandwidth, or else 0."""
        if not self.bus_bandwidths:
            return 0.0
        nodes = np.array(groups) // self.gpus_per_node
        num_bytes = 0.0
        for sender, receiver, size, count in rounds:
            sender_nodes, receiver_nodes = nodes[:, sender], nodes[:, receiver]
            remote_bytes = np.where(sender_nodes != receiver_nodes, size, 0).ravel()
            # Links are full duplex, so the bytes that leave and that enter a node count separately.
            ends = sender_nodes, receiver_nodes
            loads = (np.bincount(end.ravel(), remote_bytes).max(initial=0.0) for end in ends)
            num_bytes += count * float(max(loads))
        num_nodes = max(len(set(group_nodes)) for group_nodes in nodes.tolist())
        return num_bytes / interpolate_bus_bandwidth(self.bus_bandwidths, num_nodes)

    def total_hop_latency(self, group: DeviceGroup, rounds: Sequence[Round]) -> Seconds:
        """Return the latency of all rounds, each of which waits for its slowest hop."""
        fits = self.fabric_fit, self.network_fit
        return sum(r.count * fits[bool(self._leaves_node(group, r).any())].hop for r in rounds)

    def _leaves_node(self, group: DeviceGroup, round_: Round) -> BoolArray:
        """Return which sends of a round cross the network; the last participant is a switch."""
        nodes = np.array([*self.node_indices(group), -1])
        is_remote: BoolArray = nodes[round_.sender] != nodes[round_.receiver]
        return is_remote

    def cpu_cost(self, groups: Sequence[DeviceGroup]) -> CpuCost:
        """Return the host CPU time per byte and per message for sends within `groups`."""
        fit = self.slowest_link_fit(groups)
        return CpuCost(1.0 / fit.core_rate, fit.core_message)

    def mean_hop_latency(self, group: DeviceGroup) -> Seconds:
        """Return the mean hop latency around a group's ring on a non-blocking network."""
        nodes = self.node_indices(group)
        ring_hops = zip(nodes, [*nodes[1:], nodes[0]], strict=True)
        inter_node_fraction = sum(node != successor for node, successor in ring_hops) / len(nodes)
        inter_node_latency = inter_node_fraction * self.network_fit.hop
        return inter_node_latency + (1 - inter_node_fraction) * self.fabric_fit.hop
