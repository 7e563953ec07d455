"""The inter-node network that workers and parameter servers share, and routes over it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.network_table import NETWORK_TABLE
from rehearsal.simulator.engines.routing.node_bandwidth import compute_host_limits
from rehearsal.simulator.engines.routing.typical_ecmp_hash import HostTraffic
from rehearsal.simulator.engines.routing.workload_routing import calibrate_bandwidths
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.network.inter_node_graph import count_hosts_per_node
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.placement.node_placement import place_nodes
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.connection_and_host_limits import span_limit
from rehearsal.topologies.graphs.network import PartitionError
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray, segment_sum
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.topology_metrics import compute_oversubscription
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import BytesPerSecond, Seconds

_MAX_PAIRS_PER_BATCH = 1 << 14  # bounds memory
_EQUAL_RATE_TOLERANCE = 1 + 1e-9  # allows for rounding


class NodeMessages(NamedTuple):
    """Inter-node messages as parallel arrays, in groups that are transferred together.

    Each message carries a `fraction` of its `group`'s bytes.
    """

    group: IntArray
    sender: IntArray
    receiver: IntArray
    fraction: FloatArray

    @property
    def replies(self) -> NodeMessages:
        """The same messages from the receivers to the senders."""
        return self._replace(sender=self.receiver, receiver=self.sender)

    def with_replies(self) -> NodeMessages:
        """Append the reverse messages to their groups."""
        return self.concatenate([self, self.replies])

    @classmethod
    def concatenate(cls, parts: Sequence[NodeMessages]) -> NodeMessages:
        """Return the messages of all parts, of which there is at least one."""
        return cls(*map(np.concatenate, zip(*parts, strict=True)))

    def sum_equal(self) -> NodeMessages:
        """Return one message for all those of a group between the same two nodes."""
        keys, inverse = np.unique(np.stack(self[:3]), axis=1, return_inverse=True)
        group, sender, receiver = keys
        fraction = segment_sum(inverse.ravel(), self.fraction, len(group))
        return NodeMessages(group, sender, receiver, fraction)

    def select(self, is_kept: BoolArray) -> NodeMessages:
        """Return some of the messages."""
        group, sender, receiver, fraction = self
        return NodeMessages(group[is_kept], sender[is_kept], receiver[is_kept], fraction[is_kept])


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class NodeLinks:
    """The plan's inter-node topology with per-node rate limits, addressed by node index.

    Fields:
        rails: Network endpoints per node: one per GPU if rail-optimized, otherwise 1.
        router: The links of `routed_network`, then virtual links for the per-node rate limits.
    """

    routed_network: RoutedNetwork
    rails: int
    router: Router

    @classmethod
    def from_plan(
        cls,
        plan: ResolvedPlan,
        cluster: Cluster,
        profile: Profile,
        seed: int,
        *,
        one_process: bool = False,
    ) -> NodeLinks:
        """Build a cluster's inter-node links with the calibration profile's achieved bandwidths."""
        cluster_section = plan.cluster
        placement = place_nodes(plan, profile)
        link_bandwidths = calibrate_bandwidths(cluster.network, cluster.fabric, profile)
        routed_network = build_routed_network(
            cluster_section, link_bandwidths, seed=seed, placement=placement
        )
        rails = count_hosts_per_node(cluster_section)
        host_limits = compute_host_limits(routed_network, cluster, profile, rails)
        site_limit = span_limit(cluster, profile, cluster.num_nodes)
        host_limits = host_limits._replace(total=min(host_limits.total, site_limit))
        return cls(
            routed_network=routed_network,
            rails=rails,
            router=host_limits.apply_to(routed_network, one_process=one_process),
        )

    @property
    def bandwidth(self) -> FloatArray:
        """The bandwidth of every link, including the per-node limits [B/s]."""
        return self.router.bandwidth

    @property
    def is_non_blocking(self) -> bool:
        """Whether only the hosts' own cables can saturate.

        This holds for a tiered network without oversubscription, failures or uneven routing.
        """
        routed_network = self.routed_network
        network = self.routed_network.network
        host_bandwidths = network.bandwidth[network.source < network.num_hosts]
        oversubscription = compute_oversubscription(network)
        return (
            oversubscription is not None
            and oversubscription <= _EQUAL_RATE_TOLERANCE
            and routed_network.spread == "split"
            and not routed_network.failed
            and float(host_bandwidths.max()) <= float(host_bandwidths.min()) * _EQUAL_RATE_TOLERANCE
        )

    def routes(self, messages: NodeMessages, num_groups: int) -> tuple[Flows, list[Seconds]]:
        """Return the fraction of each message group's bytes on each link, and its latency.

        Raises:
            Infeasible: Failed links separate a sender from its receiver.
        """
        digest = blake2b()
        for column in messages:
            digest.update(np.ascontiguousarray(column).data)
        key = self.router, self.rails, digest.digest(), num_groups
        route = partial(self._route, messages, num_groups)
        return NETWORK_TABLE.look_up(key, route, lambda routes: 2 * routes[0].link.nbytes)

    def _route(self, messages: NodeMessages, num_groups: int) -> tuple[Flows, list[Seconds]]:
        num_links = len(self.bandwidth)
        batch_ids = [np.zeros(0, np.int64)]
        batch_fractions = [np.zeros(0)]
        latency = np.zeros(num_groups)
        endpoints, groups, message_fractions = self._to_host_pairs(messages)
        for batch_start in range(0, len(endpoints), _MAX_PAIRS_PER_BATCH):
            batch = slice(batch_start, batch_start + _MAX_PAIRS_PER_BATCH)
            try:
                batch_routes = self.router.routes(endpoints[batch])
            except PartitionError as error:
                raise Infeasible(str(error)) from None
            hops = np.diff(batch_routes.offsets)
            group = groups[batch]
            message_fraction = message_fractions[batch]
            np.maximum.at(latency, group, batch_routes.latency)
            hop_ids = np.repeat(group, hops) * num_links + batch_routes.link
            hop_fractions = batch_routes.fraction * np.repeat(message_fraction, hops)
            ids, fractions = _sum_by_id(hop_ids, hop_fractions)
            batch_ids.append(ids)
            batch_fractions.append(fractions)
        ids = np.concatenate(batch_ids)
        fractions = np.concatenate(batch_fractions)
        return _build_flows(ids, fractions, num_groups, num_links), latency.tolist()

    def list_host_traffic(self, messages: NodeMessages, amounts: FloatArray) -> HostTraffic:
        """Return the traffic between hosts, given the amount that each group sends."""
        endpoints, group, byte_fraction = self._to_host_pairs(messages)
        return HostTraffic(endpoints, byte_fraction * amounts[group])

    def _to_host_pairs(self, messages: NodeMessages) -> tuple[IntArray, IntArray, FloatArray]:
        """Split each node-to-node message evenly over the rails, as host pairs with fractions."""
        rail = np.tile(np.arange(self.rails), len(messages.group))
        nodes = np.stack([messages.sender, messages.receiver], 1)
        endpoints = np.repeat(nodes, self.rails, axis=0) * self.rails + rail[:, np.newaxis]
        group = np.repeat(messages.group, self.rails)
        return endpoints, group, np.repeat(messages.fraction / self.rails, self.rails)


class NodePorts(NamedTuple):
    """Nodes with one full-duplex port of the same `rate` each, on a non-blocking switch."""

    num_nodes: int
    rate: BytesPerSecond

    @property
    def bandwidth(self) -> FloatArray:
        """The bandwidth of all egress ports, followed by all ingress ports."""
        return np.full(2 * self.num_nodes, self.rate)

    def routes(self, messages: NodeMessages, num_groups: int) -> tuple[Flows, list[Seconds]]:
        """Return the fraction of each group's bytes on each port, and zero latencies."""
        num_ports = 2 * self.num_nodes
        is_remote = messages.sender != messages.receiver
        group, sender, receiver, fraction = messages.select(is_remote)
        hop_ids = np.tile(group, 2) * num_ports + np.append(sender, self.num_nodes + receiver)
        flows = _build_flows(hop_ids, np.tile(fraction, 2), num_groups, num_ports)
        return flows, [0.0] * num_groups


def _build_flows(
    hop_ids: IntArray, fractions: FloatArray, num_groups: int, num_links: int
) -> Flows:
    """Return one flow per message group, given the fraction of its bytes on each hop.

    A hop's id is group · `num_links` + link, so that sorting the ids merges equal hops.
    """
    ids, link_fractions = _sum_by_id(hop_ids, fractions)
    offsets = np.searchsorted(ids, np.arange(num_groups + 1) * num_links)
    return Flows(offsets, ids % num_links, link_fractions, np.ones(num_groups))


def _sum_by_id(ids: IntArray, values: FloatArray) -> tuple[IntArray, FloatArray]:
    """Return the sorted distinct ids and the sum of the values of each."""
    distinct_ids, inverse = np.unique(ids, return_inverse=True)
    return distinct_ids, segment_sum(inverse, values, len(distinct_ids))
