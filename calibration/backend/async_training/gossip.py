"""Synchronous gossip averaging with neighbours.

After each step, a worker sends its parameters to some neighbours, receives theirs and continues
from a weighted mean. SGP mixes a push-sum state x and a weight w, and its parameters are x / w, as
in `analyses/learning/schemes/gossip.py`.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.backend.async_training.flat_parameters import (
    flatten_parameters,
    load_flat_parameters,
)
from rehearsal.calibration.backend.communication.p2p_collectives import P2PCommunicator
from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.prediction.workers.gossip_graphs import (
    gossip_rounds,
    metropolis_weight,
    reverse_graph,
)


class GossipExchange:
    """Averages one worker's parameters with those of its neighbors after every step."""

    def __init__(
        self,
        sync: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        group: dist.ProcessGroup,
        neighbors: NeighborLists,
    ) -> None:
        """Compute each round's gossip peers."""
        self._parameters = parameters
        self._peers = P2PCommunicator(
            group_ranks=range(group.size()),
            rank=group.rank(),
            group=group,
            timeout=None,
            logged_as="send",
        )
        self._is_push_sum = sync.exchange == "sgp"
        self._rounds = gossip_rounds(sync.exchange, neighbors)
        self._weights = [1.0] * len(neighbors)  # of all workers, so that none has to be sent
        self._bias: torch.Tensor | None = None  # x - x / w, unless w is 1

    def __call__(self, steps: int) -> None:
        """Average the parameters with the neighbours scheduled for step number `steps`."""
        graph = self._rounds[(steps - 1) % len(self._rounds)]
        rank = self._peers.rank
        state = flatten_parameters(self._parameters)
        if self._bias is not None:
            state = state.add_(self._bias)
            self._bias = None
        self._mix(state, graph)
        if self._is_push_sum:
            old = self._weights
            self._weights = [sum(old[k] for k in (n, *peers)) / 2 for n, peers in enumerate(graph)]
        weight = self._weights[rank]
        load_flat_parameters(self._parameters, state if weight == 1 else state / weight)
        self._bias = None if weight == 1 else state.mul_(1 - 1 / weight)

    def _mix(self, state: torch.Tensor, senders: NeighborLists) -> None:
        """Send `state` to this round's receivers, and mix in place with what arrives."""
        peers = self._peers
        rank = peers.rank
        received = {peer: torch.empty_like(state) for peer in senders[rank]}
        sends = [(peer, state) for peer in reverse_graph(senders)[rank]]
        # One batch: under NCCL, ranks that all receive first would wait for each other.
        peers.wait(peers.batch_isend_irecv(list(received.items()), sends))
        shares = [
            0.5 if self._is_push_sum else metropolis_weight(senders, rank, k) for k in received
        ]
        state *= 0.5 if self._is_push_sum else 1 - sum(shares)
        for share, buffer in zip(shares, received.values(), strict=True):
            state.add_(buffer, alpha=share)
