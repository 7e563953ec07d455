"""Replicate each server's shard to other servers in the background, as in Project Adam.

After an update, a server sends its current shard. Updates made during the transfer go out with the
next one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Condition
from typing import NamedTuple

import torch

from rehearsal.calibration.backend.async_training.connections import (
    PeerConnection,
    create_connection,
)
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.parameter_servers.process_layout import build_process_layout
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


class ReplicationConnections(NamedTuple):
    """A parameter server's connections for backing up shards.

    Fields:
        secondaries: Connections to the servers that back up this server's shard.
        primaries: Connections to the servers that this one backs up, by server index.
    """

    secondaries: Sequence[PeerConnection] = ()
    primaries: Mapping[int, PeerConnection] = {}


def connect_server_replicas(
    global_plan: ResolvedPlan, groups: ProcessGroups
) -> ReplicationConnections:
    """Connect the servers to each other; all processes must call this together.

    The shard of server s is replicated on servers s + 1, s + 2, ..., wrapping around.
    """
    sync = global_plan.synchronization
    first_server_rank = global_plan.world_size
    num_servers = build_process_layout(global_plan).num_hosts
    secondaries = []
    primaries = {}
    num_copies = sync.copies if "copies" in sync.spec.keys else 1
    for primary in range(num_servers):
        for distance in range(1, num_copies):
            secondary = (primary + distance) % num_servers
            rank_pair = first_server_rank + primary, first_server_rank + secondary
            connection = create_connection(rank_pair, groups)
            if connection is not None and groups.rank == rank_pair[0]:
                secondaries.append(connection)
            elif connection is not None:
                primaries[primary] = connection
    return ReplicationConnections(secondaries, primaries)


class ShardReplicator:
    """Backs up this server's parameter shard on other servers, and holds theirs in turn.

    Fields:
        replicas: Copies of other servers' shards, by server index.
    """

    def __init__(self, connections: ReplicationConnections, shard_sizes: Sequence[int]) -> None:
        """Start the send and receive threads; `shard_sizes` is each server's parameter count."""
        self.replicas = {
            primary: torch.zeros(shard_sizes[primary]) for primary in connections.primaries
        }
        self._secondaries = connections.secondaries
        self._latest_shard: torch.Tensor | None = None
        self._is_closed = False
        self._condition = Condition()  # guards the two fields above
        self._pool = ThreadPoolExecutor(1 + len(self.replicas))
        self._futures = [self._pool.submit(self._send_loop)]
        for primary, connection in connections.primaries.items():
            self._futures.append(self._pool.submit(self._receive_loop, primary, connection))

    def publish(self, shard: torch.Tensor) -> None:
        """Queue a shard for replication, replacing one that has not been sent yet."""
        if self._secondaries:
            with self._condition:
                self._latest_shard = shard.detach().float().clone()
                self._condition.notify()

    def close(self) -> None:
        """Finish the transfers, so that every backup equals the shard that it copies."""
        with self._condition:
            self._is_closed = True
            self._condition.notify()
        for future in self._futures:
            future.result()
        self._pool.shutdown()

    def _send_loop(self) -> None:
        while (shard := self._wait_for_shard()) is not None:
            for connection in self._secondaries:
                connection.send_control(1)
                connection.send(shard)
        for connection in self._secondaries:
            connection.send_control(0)

    def _wait_for_shard(self) -> torch.Tensor | None:
        """Wait for the next published shard; None after `close`."""
        with self._condition:
            self._condition.wait_for(lambda: self._latest_shard is not None or self._is_closed)
            shard = self._latest_shard
            self._latest_shard = None
            return shard

    def _receive_loop(self, primary: int, connection: PeerConnection) -> None:
        while connection.recv_request(1)[0]:
            connection.recv(self.replicas[primary])
