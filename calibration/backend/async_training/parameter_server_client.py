"""A worker's client for asynchronous parameter servers, which each hold a shard."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from rehearsal.calibration.backend.async_training.connections import (
    BARRIER,
    CLAIM_RESULT,
    DISCONNECT,
    GET_OPTIMIZER_STATE,
    PULL,
    PUSH,
    PUSH_AND_PULL,
    STOP_COUNTING,
    TAKE_WORK_ITEM,
    WAIT_FOR_STEP,
    ServerConnections,
)
from rehearsal.calibration.backend.async_training.optimizer_state import (
    FlatOptimizerState,
    merge_state_shards,
)
from rehearsal.calibration.backend.compression.codecs import build_gradient_encoder
from rehearsal.calibration.backend.timelines.activity_log import log_blocked, log_lost_step
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.primitives.compression.codecs import Codec


class ParameterServerClient:
    """Sends one worker's pushes, pulls and control requests to all servers."""

    def __init__(self, connections: ServerConnections) -> None:
        self._connections = connections
        self._pending_works: list[dist.Work] = []
        self._pull_buffer = torch.empty(0)
        self._encoders: list[Codec] = []

    def enable_compression(self, sync: SynchronizationSection) -> None:
        """Create a gradient encoder per server, if the plan compresses gradients."""
        if sync.compression is not None:
            connections = self._connections
            # An encoder has state, such as its error feedback, so servers cannot share one.
            self._encoders = [
                build_gradient_encoder(sync, connections.push_dtype) for _ in connections.peers
            ]

    def push(self, values: torch.Tensor, count: int = 1) -> None:
        """Start sending each server its gradient shard, once the previous push has arrived.

        Args:
            values: A flat sum of gradients or deltas over all parameters.
            count: Number of terms in that sum, by which servers average.
        """
        self.push_shards(self._connections.sharding.split_by_server(values.cpu()), count)

    def push_shards(self, shards: Sequence[torch.Tensor], count: int = 1) -> None:
        """Start pushing one tensor, a sum of `count` gradients, to each parameter server."""
        self.wait_pending()
        messages = [shard.to(self._connections.push_dtype) for shard in shards]
        for server, encoder in enumerate(self._encoders):
            messages[server] = encoder.encode(messages[server])
        for server, message in enumerate(messages):
            self._start_push(server, message, PUSH, count)

    def _start_push(
        self, server: int, message: torch.Tensor, request: int, argument: int
    ) -> torch.Tensor:
        """Start sending a request and its tensor, and return the buffer of the server's reply."""
        connection = self._connections.peers[server]
        self._pending_works.append(connection.isend_control(request, argument, 0))
        self._pending_works.append(connection.isend(message))
        # Wait for an acknowledgement, because a Gloo send may complete early.
        reply, work = connection.irecv_control(1)
        self._pending_works.append(work)
        return reply

    def exchange_bucket(
        self, bucket: int, gradients: torch.Tensor, needed_step: int | None
    ) -> list[torch.Tensor]:
        """Start pushing one bucket of the flat `gradients`, and pulling it once it is updated.

        Args:
            needed_step: Steps of all workers that the parameters must include; None pulls nothing.

        Returns:
            For each server, a buffer that `finish_pull` fills with the slowest worker's step.
        """
        peers, _, sharding, push_dtype, pull_dtype = self._connections
        if bucket == 0:
            self.wait_pending()
            self._pull_buffer = torch.empty(len(gradients), dtype=pull_dtype)
        pulled_shards = self._pull_buffer.split(sharding.shard_sizes)
        steps = []
        for server, connection in enumerate(peers):
            if connection.tag != bucket:
                continue
            message = sharding.get_shard(gradients, server).to(push_dtype, copy=True)
            if self._encoders:
                message = self._encoders[server].encode(message)
            if needed_step is None:
                self._start_push(server, message, PUSH, 1)
            else:
                steps.append(self._start_push(server, message, PUSH_AND_PULL, needed_step))
                self._pending_works.append(connection.irecv(pulled_shards[server]))
        return steps

    def pull(self, template: torch.Tensor, min_updates: int = 0) -> torch.Tensor:
        """Wait for the last push, then pull all parameters when servers allow it.

        Args:
            template: A tensor with the result's shape, dtype and device.
            min_updates: Updates that the parameters must include, if servers count them.
        """
        self.wait_pending()
        self.start_pull(template, min_updates)
        return self.finish_pull().to(template)

    def start_pull(self, template: torch.Tensor, min_updates: int = 0) -> None:
        """Request all parameters from the servers without blocking; `finish_pull` waits."""
        self._pull_buffer = torch.empty(template.shape, dtype=self._connections.pull_dtype)
        shards = self._pull_buffer.split(self._connections.sharding.shard_sizes)
        for connection, shard in zip(self._connections.peers, shards, strict=True):
            self._pending_works.append(connection.isend_control(PULL, min_updates, 0))
            self._pending_works.append(connection.irecv(shard))

    def finish_pull(self) -> torch.Tensor:
        """Wait for the last requested parameters and return them."""
        self.wait_pending()
        return self._connections.sharding.to_model_order(self._pull_buffer)

    def gather_from_threads(self, values: torch.Tensor) -> torch.Tensor:
        """Stack `values` over the worker's threads; with a single thread, add a leading dim."""
        return values[None]

    def wait_for_step(self, step: int) -> int:
        """Wait until all workers have pushed `step`; return the slowest one's step."""
        return min(self._query_all_servers(WAIT_FOR_STEP, step))

    def take_work_item(self, batch: int, *, is_last: bool = False) -> int | None:
        """Ask the first server for a batch's next piece to compute; None if none is left.

        Args:
            is_last: If none is left, block until the batch completes or a piece is reassigned.
        """
        work_item = self._query_coordinator(TAKE_WORK_ITEM, batch, is_last)
        return None if work_item < 0 else work_item

    def claim_result(self, batch: int, work_item: int) -> bool:
        """Report a computed piece of a batch; return whether this worker finished it first."""
        is_first = bool(self._query_coordinator(CLAIM_RESULT, batch, work_item))
        if not is_first:
            log_lost_step()
        return is_first

    def barrier(self) -> None:
        """Wait until all surviving workers have reached this point."""
        self.wait_pending()
        self._query_all_servers(BARRIER, 0)

    def stop_counting(self) -> None:
        """Tell the servers that this worker's further pushes are not timed."""
        for connection in self._connections.peers:
            self._pending_works.append(connection.isend_control(STOP_COUNTING, 0, 0))

    def fetch_optimizer_state(self) -> FlatOptimizerState:
        """Return the servers' optimizer state for the full model."""
        self.wait_pending()
        states = []
        for connection in self._connections.peers:
            connection.send_control(GET_OPTIMIZER_STATE, 0, 0)
            states.append(connection.recv_value())
        return merge_state_shards(states, self._connections.sharding)

    def wait_pending(self) -> None:
        """Wait until all transfers have arrived and the servers have applied them."""
        with log_blocked():
            for work in self._pending_works:
                work.wait()
        self._pending_works = []

    def close(self) -> None:
        """Tell the servers that this worker has finished."""
        self.wait_pending()
        for connection in self._connections.peers:
            connection.send_control(DISCONNECT, 0, 0)

    def _query_all_servers(self, request: int, value: int) -> list[int]:
        # Send all requests before reading any reply, so that the servers wait concurrently.
        for connection in self._connections.peers:
            connection.send_control(request, value, 0)
        return [connection.recv_control(1)[0] for connection in self._connections.peers]

    def _query_coordinator(self, request: int, batch: int, work_item: int) -> int:
        """Send a request to the first server, which assigns the work, and return its reply."""
        connection = self._connections.peers[0]
        connection.send_control(request, batch, work_item)
        return connection.recv_control(1)[0]
