"""The parameter server of asynchronous schemes.

A server stores one shard of the parameters and serves each worker in a thread. The scheme's
`UpdatePolicy` decides which pushes it accepts and when it answers pulls.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from math import sqrt
from threading import Condition
from typing import NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn

from rehearsal.calibration.backend.async_training.connections import (
    BARRIER,
    CLAIM_RESULT,
    DISCONNECT,
    GET_OPTIMIZER_STATE,
    PULL,
    PUSH,
    PUSH_AND_PULL,
    STOP_COUNTING,
    WAIT_FOR_STEP,
    PeerConnection,
    ServerConnections,
)
from rehearsal.calibration.backend.async_training.flat_parameters import (
    flatten_parameters,
    restore_parameters,
)
from rehearsal.calibration.backend.async_training.gradient_factors import (
    assign_operators_to_servers,
    factor_payload_size,
    gradient_from_factors,
)
from rehearsal.calibration.backend.async_training.local_sgd import build_outer_optimizer
from rehearsal.calibration.backend.async_training.multi_device_client import (
    PartitionChannel,
    PartitionLink,
)
from rehearsal.calibration.backend.async_training.optimizer_state import (
    flatten_optimizer_state,
    get_state_shard,
    load_optimizer_state,
)
from rehearsal.calibration.backend.async_training.scheme_registry import SERVER_SCHEMES
from rehearsal.calibration.backend.async_training.server_replication import (
    ReplicationConnections,
    ShardReplicator,
)
from rehearsal.calibration.backend.async_training.sharded_lbfgs import ShardedLbfgs
from rehearsal.calibration.backend.compression.codecs import build_gradient_codec
from rehearsal.calibration.backend.models import build_module
from rehearsal.calibration.backend.processes.failures import is_peer_disconnect
from rehearsal.calibration.backend.timelines.activity_log import (
    AppliedPush,
    log_hold,
    log_push,
    log_update,
)
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.backend.training.optimizers import (
    get_optimizer_class_and_kwargs,
    make_optimizer,
)
from rehearsal.calibration.backend.training.training_task import RankReport, TrainingTask
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.primitives.compression.codecs import Codec


class SandblasterCoordinator:
    """Assigns pieces of a batch (work items) to workers, and tracks which are finished.

    A work item is reassigned if its worker dies before its gradients arrive.

    Limits: a worker that dies while pushing to several servers leaves them inconsistent.

    Fields:
        batch: Index of the current batch.
    """

    def __init__(self, num_items: int, num_backups: int) -> None:
        """Start the first batch; `num_backups` extra workers may compute each item."""
        self.batch = 0
        self._num_items = num_items
        self._max_assignments = num_items * (1 + num_backups)
        self._num_assignments = 0
        self._finished_items: set[int] = set()
        self._retry_items: list[int] = []
        self._items_by_worker: defaultdict[int, set[int]] = defaultdict(set)

    def start_next_batch(self) -> None:
        """Advance to the next batch, and forget the assignments of the current one."""
        self.batch += 1
        self._num_assignments = 0
        self._finished_items.clear()
        self._retry_items.clear()
        self._items_by_worker.clear()

    def assign_work_item(self, batch: int, worker: int) -> int | None:
        """Assign `worker` the next unfinished piece of the batch; None if there is none."""
        while batch == self.batch and (
            self._retry_items or self._num_assignments < self._max_assignments
        ):
            if self._retry_items:
                work_item = self._retry_items.pop()
            else:
                work_item = self._num_assignments % self._num_items
                self._num_assignments += 1
            if work_item not in self._finished_items:
                self._items_by_worker[worker].add(work_item)
                return work_item
        return None

    def claim_result(self, batch: int, work_item: int, worker: int) -> bool:
        """Mark a piece of the batch as finished; return whether `worker` finished it first."""
        if batch != self.batch:
            return False
        if work_item in self._finished_items:
            self._items_by_worker[worker].discard(work_item)
            return False
        self._finished_items.add(work_item)
        return True

    def confirm_push(self, worker: int) -> None:
        """Record that the gradients of all batch pieces assigned to `worker` have arrived."""
        self._items_by_worker[worker].clear()

    def remove_worker(self, worker: int) -> None:
        """Reassign the batch pieces whose gradients a disconnected worker has not pushed."""
        lost_items = self._items_by_worker.pop(worker, set())
        self._finished_items -= lost_items
        self._retry_items += sorted(lost_items)


class WorkerChannel(Protocol):
    """A server's blocking connection to one worker: gradients in, parameters out."""

    def recv(self) -> Tensor:
        """Receive the gradients that the worker pushes for this server's shard."""

    def send(self, values: Tensor) -> None:
        """Send the server's parameter shard in response to the worker's pull."""


class SingleDeviceChannel:
    """A server's connection to a worker that pushes and pulls through a single device."""

    def __init__(self, connection: PeerConnection, template: Tensor, codec: Codec | None) -> None:
        """Expect pushes shaped like `template`, encoded if there is a codec."""
        self._connection = connection
        self._template = template
        self._codec = codec

    def recv(self) -> Tensor:
        """Receive the worker's pushed gradients, and decompress them if there is a codec."""
        codec = self._codec
        # Encoding gives the message's size, and keeps random-k in step with the worker.
        message = codec.encode(self._template) if codec else torch.empty_like(self._template)
        self._connection.recv(message)
        return codec.decode(message, len(self._template)) if codec else message

    def send(self, values: Tensor) -> None:
        """Send the server's parameter shard in response to the worker's pull."""
        self._connection.send(values)


class AsyncParameterServer:
    """Stores and updates one shard of the parameters until all workers have finished.

    Fields:
        on_update: Optional callback that receives the shard after every update.
    """

    def __init__(  # noqa: PLR0913 - one argument per kind of connection
        self,
        task: TrainingTask,
        global_plan: ResolvedPlan,
        connections: ServerConnections,
        replication: ReplicationConnections,
        *,
        initial_weights: Tensor,
        partition_links: Sequence[PartitionLink] = (),
        server_group: dist.ProcessGroup | None = None,
    ) -> None:
        """Initialize this server's shard.

        Args:
            task: The task of one worker.
            initial_weights: All parameters, flattened.
            partition_links: Links to all devices, if workers are model parallel.
            server_group: Group of all servers, if they shard L-BFGS.
        """
        self.on_update: Callable[[torch.Tensor], None] | None = None
        sharding = connections.sharding
        shard_index = connections.shard_index
        self._shard = nn.Parameter(sharding.get_shard(initial_weights, shard_index).clone())
        self._connections = connections
        sync = global_plan.synchronization
        self._is_elastic_center = "centre" in sync.spec.keys
        self._is_lockstep = "bound" in sync.spec.keys and not sync.bound
        self._update_weight = 1 / len(connections.peers) if sync.spec.averages_updates else 1.0
        self._has_outer_step = sync.spec.has_outer_step
        self._optimizer = (
            build_outer_optimizer(sync, self._shard)
            if self._has_outer_step
            else _build_optimizer(global_plan, self._shard, server_group)
        )
        self._optimizer_entries = [(self._optimizer, [self._shard])]
        if task.resume_checkpoint is not None:
            optimizer_name = server_optimizer_name(global_plan)
            states = task.resume_checkpoint.optimizer_states.get(optimizer_name, {})
            state_shard = get_state_shard(states, sharding, shard_index)
            load_optimizer_state(self._optimizer_entries, state_shard)
        self._push_sum = torch.zeros_like(self._shard)
        self._num_pushes = 0
        self._policy = SERVER_SCHEMES[sync.scheme].build_policy(sync, len(connections.peers))
        push_size = self._shard.numel()
        self._to_gradient: Callable[[Tensor], Tensor] = lambda values: values
        if sync.spec.servers_run_gemms:
            slices = assign_operators_to_servers(
                global_plan.built_model, len(sharding.shard_sizes), is_greedy=sync.whole_variables
            )[shard_index]
            samples_per_push = sync.n_push * global_plan.batch.global_ // len(connections.peers)
            push_size = factor_payload_size(slices, samples_per_push)
            self._to_gradient = partial(
                gradient_from_factors, slices=slices, num_samples=samples_per_push
            )
        template = torch.zeros(push_size, dtype=connections.push_dtype)
        self._channels = list(_build_channels(sync, connections, partition_links, template))
        num_work_items = sync.portions or len(connections.peers)
        self._coordinator = SandblasterCoordinator(num_work_items, sync.backup_portions)
        self._condition = Condition()  # guards all mutable state
        self._connected_workers = set(self._policy.active_workers)
        self._replicator = ShardReplicator(replication, connections.sharding.shard_sizes)
        self._num_barriers = 0
        self._pulled_versions = [0] * len(connections.peers)
        self._staleness: Counter[int] = Counter()
        self._num_dropped = 0
        self._num_accepted = 0
        self._finished_workers: set[int] = set()  # those whose timed periods are over

    def serve(self) -> RankReport:
        """Serve requests until the last worker has finished."""
        num_workers = len(self._connections.peers)
        # One thread per worker, because a request may block until another worker acts.
        with ThreadPoolExecutor(num_workers) as pool:
            list(pool.map(self._serve_worker, range(num_workers), self._connections.peers))
        self._replicator.close()
        return RankReport(
            comm_stats=(),
            flop=0,
            parameters=self._shard.numel(),
            memory_peak=0,
            times=(),
            staleness=self._staleness,
            dropped_fraction=self._num_dropped / max(self._num_dropped + self._num_accepted, 1),
        )

    def _serve_worker(self, worker: int, connection: PeerConnection) -> None:
        """Serve one worker until it disconnects or dies."""
        try:
            self._request_loop(worker, connection)
        except RuntimeError as error:
            if not is_peer_disconnect(error):
                raise
        finally:
            self._remove_worker(worker)

    def _request_loop(self, worker: int, connection: PeerConnection) -> None:
        channel = self._channels[worker]
        while (message := connection.recv_request(3))[0] != DISCONNECT:
            request, argument, work_item = message
            if request == PUSH:
                self._handle_push(worker, self._to_gradient(channel.recv()), argument)
                connection.send_control(0)
            elif request == PULL:
                channel.send(self._handle_pull(worker, argument))
            elif request == PUSH_AND_PULL:
                self._handle_push(worker, channel.recv(), 1)
                connection.send_control(self._wait_for_step(worker, argument))
                channel.send(self._handle_pull(worker, 0))
            elif request == WAIT_FOR_STEP:
                connection.send_control(self._wait_for_step(worker, argument))
            elif request == GET_OPTIMIZER_STATE:
                with self._condition:
                    states = flatten_optimizer_state(self._optimizer_entries)
                connection.send_value(states)
            elif request == STOP_COUNTING:
                self._finished_workers.add(worker)
            elif request == BARRIER:
                self._barrier(worker)
                connection.send_control(0)
            else:
                reply = self._handle_coordinator_request(worker, request, argument, work_item)
                connection.send_control(reply)
        self._finished_workers.add(worker)

    @torch.no_grad()
    def _handle_push(self, worker: int, values: torch.Tensor, count: int) -> None:
        """Accumulate a worker's pushed gradient or weight change, and update the shard if due."""
        with self._condition:
            with log_hold(worker):
                self._condition.wait_for(lambda: self._have_others_pulled(worker))
            self._coordinator.confirm_push(worker)
            staleness = self._policy.version_at_push(worker) - self._pulled_versions[worker]
            is_accepted = self._policy.accept_push(worker)
            self._count_push(worker, staleness if is_accepted else None, count)
            if is_accepted:
                with log_update():
                    self._push_sum += values
                    self._num_pushes += count
                    self._maybe_update()

    def _count_push(self, worker: int, staleness: int | None, count: int) -> None:
        """Add a push to the statistics if it is timed; without a staleness, it was dropped."""
        num_counted = 0
        # Timing starts at the first barrier.
        is_timed = self._num_barriers and worker not in self._finished_workers
        if is_timed and staleness is None:
            self._num_dropped += count
        elif is_timed and staleness is not None:
            self._num_accepted += count
            # Once the fast workers have finished, a slow one would no longer seem stale.
            if not self._finished_workers:
                self._staleness[staleness] += count
                num_counted = count
        log_push(AppliedPush(worker, self._connections.peers[worker].tag, staleness, num_counted))

    def _have_others_pulled(self, worker: int) -> bool:
        """Return whether all other workers have pulled the parameters that a push would change.

        With a staleness bound of 0, a late pull must not see updates of a later step.
        """
        version = self._policy.version_at_push(worker)
        other_workers = self._connected_workers - {worker}
        return not self._is_lockstep or all(
            self._pulled_versions[other_worker] >= version for other_worker in other_workers
        )

    def _maybe_update(self) -> None:
        """Update the parameter shard with the accumulated pushes, if the policy says it is due."""
        if self._num_pushes and self._policy.is_update_due(self._num_pushes):
            with torch.no_grad():
                if self._is_elastic_center:
                    self._shard += self._push_sum
                else:
                    old_weights = self._shard.detach().clone()
                    self._shard.grad = self._push_sum / self._num_pushes
                    self._optimizer.step()
                    update_weight = self._update_weight
                    if self._has_outer_step:  # smaller step with fewer participants
                        update_weight = sqrt(self._num_pushes / len(self._connections.peers))
                    # Scale the finished update, since adaptive optimizers ignore the gradient
                    # scale.
                    self._shard.lerp_(old_weights, 1 - update_weight)
                self._push_sum.zero_()
            self._num_pushes = 0
            self._policy.on_update()
            self._coordinator.start_next_batch()
            self._replicator.publish(self._shard)
            if self.on_update is not None:
                self.on_update(self._shard)
        self._condition.notify_all()

    def _handle_pull(self, worker: int, min_updates: int) -> torch.Tensor:
        """Return a copy of the shard, once the policy allows the worker to pull."""
        with self._condition:
            with log_hold(worker):
                while not self._policy.allow_pull(worker, min_updates):
                    # No push announces the end of a grace period, so wake up and check.
                    self._condition.wait(self._policy.time_until_update())
                    self._maybe_update()
            self._pulled_versions[worker] = self._policy.version_at_pull(worker)
            self._condition.notify_all()
            # Copy under the lock: other threads may update the shard while it is being sent.
            return self._shard.detach().to(self._connections.pull_dtype, copy=True)

    def _handle_coordinator_request(
        self, worker: int, request: int, batch: int, argument: int
    ) -> int:
        """Answer a request for a batch piece (-1 if none), or a report that one is finished."""
        coordinator = self._coordinator
        with self._condition, log_hold(worker):
            if request == CLAIM_RESULT:
                return coordinator.claim_result(batch, argument, worker)
            while (work_item := coordinator.assign_work_item(batch, worker)) is None:
                if not argument or coordinator.batch != batch:
                    return -1
                self._condition.wait()
            return work_item

    def _wait_for_step(self, worker: int, step: int) -> int:
        """Hold a worker until all have pushed `step`; return the slowest one's step."""
        with self._condition, log_hold(worker):
            self._condition.wait_for(lambda: self._policy.min_worker_step() >= step)
            return self._policy.min_worker_step()

    def _barrier(self, worker: int) -> None:
        """Wait for all connected workers."""
        with self._condition:
            generation = self._num_barriers
            self._deactivate_worker(worker)
            self._condition.wait_for(lambda: self._num_barriers > generation)

    def _remove_worker(self, worker: int) -> None:
        with self._condition:
            self._connected_workers.discard(worker)
            self._coordinator.remove_worker(worker)
            self._deactivate_worker(worker)

    def _deactivate_worker(self, worker: int) -> None:
        """Stop waiting for a worker's pushes; release the barrier if no worker is active."""
        self._policy.active_workers.discard(worker)
        # With one worker fewer, the accumulated pushes may now complete an update.
        self._maybe_update()
        if not self._policy.active_workers:
            self._policy.active_workers |= self._connected_workers
            self._num_barriers += 1


class BucketServers(NamedTuple):
    """The servers of one process, each of which holds its shard of one gradient bucket."""

    servers: Sequence[AsyncParameterServer]

    def serve(self) -> RankReport:
        """Serve all buckets concurrently. The last one's updates stand for those of all."""
        with ThreadPoolExecutor(len(self.servers)) as pool:
            reports = list(pool.map(AsyncParameterServer.serve, self.servers))
        return replace(reports[-1], parameters=sum(report.parameters for report in reports))


def build_initial_weights(task: TrainingTask, global_plan: ResolvedPlan) -> Tensor:
    """Build the flattened parameters that the workers start from."""
    dtype = TORCH_DTYPES[task.plan.param_precision]
    full_module = build_module(global_plan.built_model, dtype=dtype, seed=task.seed)
    if task.resume_checkpoint is not None:
        restore_parameters(task.resume_checkpoint, dict(full_module.named_parameters()))
    return flatten_parameters(list(full_module.parameters()))


def _build_optimizer(
    global_plan: ResolvedPlan, shard: nn.Parameter, server_group: dist.ProcessGroup | None
) -> torch.optim.Optimizer:
    if server_group is None:
        return make_optimizer(global_plan, [shard])
    shard.data = shard.data.float()  # the shard is its own master copy
    return ShardedLbfgs(shard, server_group, **get_optimizer_class_and_kwargs(global_plan)[1])


def _build_channels(
    sync: SynchronizationSection,
    connections: ServerConnections,
    partition_links: Sequence[PartitionLink],
    template: torch.Tensor,
) -> Iterator[WorkerChannel]:
    """Yield the server's connection to each worker, for pushes shaped like `template`."""
    num_devices = len(partition_links) // len(connections.peers)
    for worker, connection in enumerate(connections.peers):
        if partition_links:
            worker_links = partition_links[worker * num_devices : (worker + 1) * num_devices]
            yield PartitionChannel(worker_links, template.dtype)
        else:
            codec = build_gradient_codec(sync, template.dtype) if sync.compression else None
            yield SingleDeviceChannel(connection, template, codec)


def server_optimizer_name(global_plan: ResolvedPlan) -> str:
    """Return the name of the servers' optimizer in checkpoints."""
    if global_plan.synchronization.spec.has_outer_step:
        return "outer"
    return global_plan.training.optimizer
