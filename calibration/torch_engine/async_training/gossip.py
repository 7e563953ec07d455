"""Synchronous gossip averaging with neighbours.

After each step, a worker sends its parameters to some neighbours, receives theirs and continues
from a weighted mean. The weights preserve the mean over all workers.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.torch_engine.async_training.flat_parameters import (
    flatten_parameters,
    load_flat_parameters,
)
from rehearsal.simulator.planning.neighbor_graphs import NeighborLists
from rehearsal.simulator.planning.tables.section_registry import SynchronizationSection
from rehearsal.simulator.prediction.runs.gossip_graphs import (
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
        self._parameters, self._group = parameters, group
        self._rounds = gossip_rounds(sync.exchange, neighbors)

    def __call__(self, steps: int) -> None:
        """Average the parameters with the neighbours scheduled for step number `steps`."""
        senders = self._rounds[(steps - 1) % len(self._rounds)]
        rank, group = self._group.rank(), self._group
        local_weights = flatten_parameters(self._parameters)
        weights_by_peer = {peer: torch.empty_like(local_weights) for peer in senders[rank]}
        p2p_ops = [
            dist.P2POp(dist.irecv, peer_weights, group=group, group_peer=peer)
            for peer, peer_weights in weights_by_peer.items()
        ]
        p2p_ops += [
            dist.P2POp(dist.isend, local_weights, group=group, group_peer=peer)
            for peer in reverse_graph(senders)[rank]
        ]
        # One batch: under NCCL, ranks that all receive first would wait for each other.
        for work in dist.batch_isend_irecv(p2p_ops) if p2p_ops else ():
            work.wait()
        averaged_weights = local_weights.clone()
        for peer, peer_weights in weights_by_peer.items():
            averaged_weights += metropolis_weight(senders, rank, peer) * (
                peer_weights - local_weights
            )
        load_flat_parameters(self._parameters, averaged_weights)
