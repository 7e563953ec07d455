"""Elastic averaging without servers, in which neighbours attract each other.

Each worker pulls the parameters of all its neighbours. Background threads answer with a snapshot
from after the last step. Nothing is pushed.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.backend.async_training.connections import (
    PeerConnection,
    create_connection,
)
from rehearsal.calibration.backend.async_training.flat_parameters import (
    flatten_parameters,
    load_flat_parameters,
)
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.processes.failures import is_peer_disconnect
from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.synchronization_schemes import EASGD_MOVING_RATE
from rehearsal.simulator.prediction.workers.gossip_graphs import to_undirected


class DecentralizedElasticAveraging:
    """Moves one worker's weights toward those of its neighbors (EASGD without servers)."""

    def __init__(
        self,
        sync: SynchronizationSection,
        parameters: Sequence[nn.Parameter],
        groups: ProcessGroups,
        neighbors: NeighborLists,
    ) -> None:
        self._period = sync.period
        self._prefetch = sync.prefetch
        self._parameters = parameters
        # Rebound after each step and never mutated, so the responder threads need no lock.
        self._snapshot = flatten_parameters(parameters).cpu()
        num_workers = groups.group_size("data")
        neighbor_graph = to_undirected(neighbors)
        self._outgoing: list[PeerConnection] = []
        incoming_connections: list[PeerConnection] = []
        for requester, responder in permutations(range(num_workers), 2):
            if responder not in neighbor_graph[requester]:
                continue
            connection = create_connection((requester, responder), groups)
            if connection is not None:
                (self._outgoing if groups.rank == requester else incoming_connections).append(
                    connection
                )
        self._pool = ThreadPoolExecutor(max(len(incoming_connections), 1))
        self._responder_futures = [
            self._pool.submit(self._respond_loop, connection) for connection in incoming_connections
        ]
        self._pull_buffers: list[torch.Tensor] = []
        self._pending_works: list[dist.Work] = []
        # The first period's prefetch is due before the first step.
        if self._prefetch == self._period:
            self._start_pulls()

    def __call__(self, steps: int) -> None:
        """After a step, move toward the neighbors' weights or prefetch them, if either is due."""
        if steps % self._period == 0:
            if not self._prefetch:
                self._start_pulls()
            self._move_towards_neighbors()
        self._snapshot = flatten_parameters(self._parameters).cpu()
        if self._prefetch and (steps + self._prefetch) % self._period == 0:
            self._start_pulls()

    def wait_pending(self) -> None:
        """Wait until the requested neighbor weights have arrived."""
        for work in self._pending_works:
            work.wait()
        self._pending_works = []

    def close(self) -> None:
        """Stop pulling, and respond until all neighbours have stopped."""
        self.wait_pending()
        for connection in self._outgoing:
            connection.send_control(0)
        for future in self._responder_futures:
            future.result()
        self._pool.shutdown()

    def _start_pulls(self) -> None:
        for connection in self._outgoing:
            peer_weights = torch.empty_like(self._snapshot)
            work = connection.irecv(peer_weights)
            self._pull_buffers.append(peer_weights)
            self._pending_works += connection.isend_control(1), work

    def _move_towards_neighbors(self) -> None:
        self.wait_pending()
        local_weights = flatten_parameters(self._parameters)
        differences = [local_weights - weights.to(local_weights) for weights in self._pull_buffers]
        self._pull_buffers = []
        if differences:
            moving_rate = EASGD_MOVING_RATE / (len(differences) + 1)
            load_flat_parameters(
                self._parameters, local_weights - moving_rate * torch.stack(differences).sum(0)
            )

    def _respond_loop(self, connection: PeerConnection) -> None:
        """Send this worker's latest weights whenever a neighbor asks, until it disconnects."""
        try:
            while connection.recv_request(1)[0]:
                connection.send(self._snapshot)
        except RuntimeError as error:
            if not is_peer_disconnect(error):
                raise
