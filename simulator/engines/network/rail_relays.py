"""Keep traffic on its rail: a message to another rail leaves by the NIC of a neighbouring GPU.

The message first crosses the node's own fabric to the *relay*, which is the local GPU on the
receiver's rail. NCCL's rings have this effect on any hardware, because a channel leaves one node
and enters the next by the same NIC. Other messages need PXN.

Source: NVIDIA/nccl v2.30.7 (5067397c), `graph/search.cc` and `graph/connect.cc`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.closed_form_routing import find_rail_relay
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.route_table import Routes


@dataclass(frozen=True, slots=True)
class RelayRouter:
    """A router on rails whose messages change rails inside the sender's node.

    Fields:
        gpus_per_domain: Consecutive GPUs that reach each other without a NIC.
        communicators: For each GPU, the number of its communicator, outside which no GPU relays for
            it. Empty if any GPU may relay. It is bytes because routers are keys of caches.
    """

    graph: Router
    num_rails: int
    gpus_per_domain: int
    communicators: bytes = b""

    def within_groups(self, groups: Sequence[Sequence[int]]) -> Router:
        """Return the router of process groups, each of which relays only through its own GPUs."""
        gpus = np.array(groups)
        rail = gpus % self.num_rails
        if (rail == rail[:, :1]).all():  # no message changes rails
            return self.graph
        communicators = np.full(self.num_endpoints, -1, np.int64)
        communicators[gpus] = gpus.min(1, keepdims=True)
        return replace(self, communicators=communicators.tobytes())

    @property
    def num_endpoints(self) -> int:
        """The number of GPUs."""
        return self.graph.num_endpoints

    @property
    def bandwidth(self) -> FloatArray:
        """The bandwidth of every link [B/s]."""
        return self.graph.bandwidth

    @property
    def representative(self) -> IntArray:
        """For each link, the link that is simulated in its place."""
        return self.graph.representative

    def find_relays(self, sender: IntArray, receiver: IntArray) -> IntArray:
        """Return the GPU by whose NIC each message leaves, which may be its sender."""
        relay = find_rail_relay(sender, receiver, self.num_rails)
        is_relayed = sender // self.gpus_per_domain != receiver // self.gpus_per_domain
        if self.communicators:
            communicators = np.frombuffer(self.communicators, np.int64)
            is_relayed &= communicators[relay] == communicators[sender]
        return np.where(is_relayed, relay, sender)

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return each pair's route to its relay, followed by the relay's route to the receiver."""
        sender, receiver = np.asarray(pairs, np.int64).reshape(-1, 2).T
        relay = self.find_relays(sender, receiver)
        if np.array_equal(relay, sender):
            return self.graph.routes(pairs, bundled=bundled)

        # In an all-to-all, many messages share each leg.
        num_gpus = self.num_endpoints
        leg_ids = np.stack([sender * num_gpus + relay, relay * num_gpus + receiver], 1)
        distinct_ids, leg = np.unique(leg_ids.ravel(), return_inverse=True)
        ends = np.stack(np.divmod(distinct_ids, num_gpus), 1)
        legs = self.graph.routes(ends, bundled=bundled).select(leg)
        latency = legs.latency.reshape(-1, 2).sum(1)
        return Routes(legs.offsets[::2], legs.link, legs.fraction, latency)

    def describe(self) -> str:
        """Return a description of the network."""
        return self.graph.describe()

    def link_name(self, link: int) -> str:
        """Return the name of a link."""
        return self.graph.link_name(link)
