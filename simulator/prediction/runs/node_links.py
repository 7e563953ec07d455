"""Links between the nodes of workers and servers, where a plan names a graph of them.

Loaded only for such plans; all of this is NumPy.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.mapping.cables import host_limits
from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.machine_graph import Rates, build_wiring
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.pricing.link_fits import adapter_rate, connection_rate
from rehearsal.topologies.graphs.arrays import Floats, Integers, sums
from rehearsal.topologies.graphs.figures import oversubscription
from rehearsal.topologies.graphs.loads import link_loads
from rehearsal.topologies.graphs.network import CutError
from rehearsal.topologies.graphs.wiring import Wiring
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import BytesPerSecond, Seconds

_PAIRS = 1 << 14  # routed at once, to bound memory
_SAME = 1 + 1e-9  # ratio of rates that rounding leaves


class Messages(NamedTuple):
    """Messages between nodes, in groups that are on their way together.

    Fields:
        group: of each message.
        sender, receiver: its nodes.
        share: of the bytes of its group [1].
    """

    group: Integers
    sender: Integers
    receiver: Integers
    share: Floats

    @property
    def back(self) -> Messages:
        """The same messages from the receivers to the senders."""
        return self._replace(sender=self.receiver, receiver=self.sender)

    def and_back(self, groups: int) -> Messages:
        """These messages, and behind their groups those back."""
        return Messages(
            np.append(self.group, self.group + groups),
            np.append(self.sender, self.receiver),
            np.append(self.receiver, self.sender),
            np.append(self.share, self.share),
        )

    def of_first(self) -> Messages:
        """Messages of the first group only."""
        return Messages(*(values[self.group == 0] for values in self))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class NodeLinks:
    """A plan's network as its nodes see it.

    Fields:
        wiring: links and routes.
        rails: hosts of the network that are one node [1].
        limited: the same links, and the limits of the nodes after them.
        connection: most that one node sends to one other [B/s].
    """

    wiring: Wiring
    rails: int
    limited: Router
    connection: BytesPerSecond

    @classmethod
    def of(
        cls, section: ClusterSection, cluster: Cluster, profile: Profile, seed: int
    ) -> NodeLinks:
        """Links of a cluster, with the rates that were measured."""
        rates = Rates(adapter_rate(cluster.network, profile), adapter_rate(cluster.fabric, profile))
        wiring = build_wiring(section, rates, seed=seed)
        is_railed = section.network and section.network.topology == "rail-optimized"
        rails = section.devices_per_node if is_railed else 1
        return cls(
            wiring=wiring,
            rails=rails,
            limited=host_limits(wiring, cluster, profile, rails).on(wiring),
            connection=connection_rate(cluster.network, profile),
        )

    @property
    def bandwidth(self) -> Floats:
        """Bandwidth of every link, and of the limits of the nodes [B/s]."""
        return self.limited.bandwidth

    @property
    def is_switch(self) -> bool:
        """Whether nothing but the hosts' own cables can ever be full.

        So it is in tiers with as much bandwidth upwards as downwards, evenly used.
        """
        wiring, network = self.wiring, self.wiring.network
        own = network.bandwidth[network.source < network.num_hosts]
        ratio = oversubscription(network)
        return (
            ratio is not None
            and ratio <= _SAME
            and wiring.spread == "split"
            and not wiring.failed
            and float(own.max()) <= float(own.min()) * _SAME
        )

    def routes(self, messages: Messages, groups: int) -> tuple[Flows, list[Seconds]]:
        """Links of each group with the share of its bytes on them, and its latency.

        Args:
            messages: of all groups.
            groups: their number [1].

        Raises:
            Infeasible: failed links cut some way.
        """
        size = len(self.bandwidth)
        keys, shares = [np.zeros(0, np.int64)], [np.zeros(0)]
        latency = np.zeros(groups)
        ends, rows, parts = self._between_hosts(messages)
        for first in range(0, len(ends), _PAIRS):
            try:
                found = self.limited.routes(ends[first : first + _PAIRS])
            except CutError as error:
                raise Infeasible(str(error)) from None
            hops = np.diff(found.start)
            row, part = rows[first : first + _PAIRS], parts[first : first + _PAIRS]
            np.maximum.at(latency, row, found.latency)
            key, of = np.unique(np.repeat(row, hops) * size + found.link, return_inverse=True)
            keys.append(key)
            shares.append(sums(of, found.fraction * np.repeat(part, hops), len(key)))
        key, of = np.unique(np.concatenate(keys), return_inverse=True)
        share = sums(of, np.concatenate(shares), len(key))
        start = np.searchsorted(key, np.arange(groups + 1) * size)
        return Flows(start, key % size, share, np.ones(groups)), latency.tolist()

    def loads(self, messages: Messages, amounts: Floats) -> Floats:
        """Load of every link, given what each group sends."""
        ends, row, part = self._between_hosts(messages)
        return link_loads(self.wiring, ends, part * amounts[row])

    def _between_hosts(self, messages: Messages) -> tuple[Integers, Integers, Floats]:
        """Pairs of hosts, with the group and share of each; a rail keeps to itself."""
        rail = np.tile(np.arange(self.rails), len(messages.group))
        nodes = np.stack([messages.sender, messages.receiver], 1)
        ends = np.repeat(nodes, self.rails, axis=0) * self.rails + rail[:, np.newaxis]
        group = np.repeat(messages.group, self.rails)
        return ends, group, np.repeat(messages.share / self.rails, self.rails)
