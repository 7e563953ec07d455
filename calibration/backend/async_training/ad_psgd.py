"""AD-PSGD: pairwise parameter averaging in background threads.

An initiating worker repeatedly picks a neighbour, and both continue from the mean of their
parameters. The other workers only respond, which rules out deadlock. Exchanges work on copies, so
no training step waits for one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from threading import Event, Lock

import torch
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
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.processes.failures import is_peer_disconnect
from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.prediction.workers.gossip_graphs import list_swap_partners


class AdPsgdExchange:
    """Averages one worker's weights with random neighbors in background threads (AD-PSGD).

    Fields:
        recorder: Counts the sends of one measured step; None at other times.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        groups: ProcessGroups,
        neighbors: NeighborLists,
        seed: int,
    ) -> None:
        """Start the averaging threads; `seed` fixes the peer order."""
        self.recorder: Recorder | None = None
        self._parameters = parameters
        self._step_start_weights = flatten_parameters(parameters).cpu()
        self._weights = self._step_start_weights  # rebound under the lock, never mutated
        self._weights_lock = Lock()
        self._exchange_lock = Lock()  # one exchange at a time
        self._stop_event = Event()
        partners = list_swap_partners(neighbors)
        connections = list(_connect_partners(partners, groups))
        # Responders block on their connections, so each needs its own thread.
        self._pool = ThreadPoolExecutor(max(len(connections), 1))
        if partners[groups.rank]:
            rng = Random(f"{seed} {groups.rank}")  # noqa: S311 - not cryptographic
            self._futures = [self._pool.submit(self._initiate_loop, connections, rng)]
        else:
            self._futures = [
                self._pool.submit(self._respond_loop, connection) for connection in connections
            ]

    def __call__(self, steps: int) -> None:
        """Add the last step's update to the averaged weights, and load them into the model."""
        del steps
        delta = flatten_parameters(self._parameters).cpu() - self._step_start_weights
        self._add_to_weights(delta)
        self._step_start_weights = self._weights
        load_flat_parameters(self._parameters, self._step_start_weights)

    def close(self) -> None:
        """Stop initiating exchanges, and respond until all neighbours have stopped."""
        self._stop_event.set()
        for future in self._futures:
            future.result()
        self._pool.shutdown()
        load_flat_parameters(self._parameters, self._weights)

    def _add_to_weights(self, delta: torch.Tensor) -> None:
        with self._weights_lock:
            self._weights = self._weights + delta

    def _initiate_loop(self, connections: Sequence[PeerConnection], rng: Random) -> None:
        """Average weights with randomly chosen neighbors until `close` is called."""
        live_connections = list(connections)
        while live_connections and not self._stop_event.is_set():
            connection = rng.choice(live_connections)
            with self._exchange_lock, _drop_if_disconnected(connection, live_connections):
                connection.send_control(1)
                self._average_with(connection)
        for connection in connections:
            with _drop_if_disconnected(connection, live_connections):
                # 0 ends the responder loop of the neighbour.
                connection.send_control(0)

    def _respond_loop(self, connection: PeerConnection) -> None:
        """Average weights with one neighbor each time that it asks, until it stops."""
        live_connections = [connection]
        while live_connections:
            with _drop_if_disconnected(connection, live_connections):
                if not connection.recv_request(1)[0]:
                    return
                with self._exchange_lock:
                    self._average_with(connection, is_responder=True)

    def _average_with(self, connection: PeerConnection, *, is_responder: bool = False) -> None:
        """Average weights with a neighbor, keeping the local updates made in the meantime."""
        local_weights = self._weights
        peer_weights = torch.empty_like(local_weights)
        if not is_responder:
            self._send_weights(connection, local_weights)
        connection.recv(peer_weights)
        if is_responder:
            self._send_weights(connection, local_weights)
        # Add a difference instead of assigning the mean: steps may have changed the weights since.
        self._add_to_weights((peer_weights - local_weights) / 2)

    def _send_weights(self, connection: PeerConnection, weights: torch.Tensor) -> None:
        connection.send(weights)
        if self.recorder is not None:
            self.recorder.record_message("send", "data", 1, weights.nbytes)


@contextmanager
def _drop_if_disconnected(
    connection: PeerConnection, live_connections: list[PeerConnection]
) -> Iterator[None]:
    """Remove `connection` from `live_connections` if its peer dies inside the block."""
    try:
        yield
    except RuntimeError as error:
        if not is_peer_disconnect(error):
            raise
        if connection in live_connections:
            live_connections.remove(connection)


def _connect_partners(partners: NeighborLists, groups: ProcessGroups) -> Iterator[PeerConnection]:
    """Yield this worker's connections to its neighbors; all workers must call this."""
    for initiator, responders in enumerate(partners):
        for responder in responders:
            connection = create_connection((initiator, responder), groups)
            if connection is not None:
                yield connection
