"""Pairwise connections between workers and parameter servers, or between neighbours.

Each pair has its own process groups, so a process that dies breaks only its own connections.
Gloo does not report a dead member of a larger group.

Tensors travel on a data group. Requests (three integers before each push or pull) and
acknowledgements travel on `control_group`, and are not counted as communication.
"""

from __future__ import annotations

from itertools import product
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist

from rehearsal.calibration.backend.async_training.server_sharding import (
    ServerSharding,
    build_server_sharding,
)
from rehearsal.calibration.backend.async_training.worker_plans import devices_per_worker
from rehearsal.calibration.backend.communication.plain_messages import recv_value, send_value
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.parameter_servers.process_layout import build_process_layout
from rehearsal.calibration.backend.processes.rank_loop import new_group
from rehearsal.calibration.backend.timelines.activity_log import (
    log_done,
    log_receive,
    log_send,
    watch,
)
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

# The requests of a worker; `ParameterServerClient` has a method for each.
(
    PUSH,
    PULL,
    PUSH_AND_PULL,
    WAIT_FOR_STEP,
    BARRIER,
    TAKE_WORK_ITEM,
    CLAIM_RESULT,
    GET_OPTIMIZER_STATE,
    STOP_COUNTING,
    DISCONNECT,
) = range(10)


class PeerConnection(NamedTuple):
    """Process groups that connect one worker to one server or neighbour.

    Fields:
        peer: Global rank of the other end.
        tag: Separates the messages of several gradient buckets.
    """

    peer: int
    control_group: dist.ProcessGroup
    send_group: dist.ProcessGroup
    recv_group: dist.ProcessGroup
    tag: int = 0

    def send(self, values: torch.Tensor) -> None:
        """Send a tensor on the data group."""
        log_send(self.peer, values.nbytes, self.tag)
        dist.send(values, self.peer, group=self.send_group, tag=self.tag)

    def recv(self, buffer: torch.Tensor) -> None:
        """Receive a tensor on the data group."""
        transfer = log_receive(self.peer, buffer.nbytes, self.tag)
        dist.recv(buffer, self.peer, group=self.recv_group, tag=self.tag)
        log_done(transfer)

    def isend(self, values: torch.Tensor) -> dist.Work:
        """Start sending a tensor on the data group."""
        log_send(self.peer, values.nbytes, self.tag)
        return cast("dist.Work", dist.isend(values, self.peer, group=self.send_group, tag=self.tag))

    def irecv(self, buffer: torch.Tensor) -> dist.Work:
        """Start receiving a tensor on the data group."""
        transfer = log_receive(self.peer, buffer.nbytes, self.tag)
        work = dist.irecv(buffer, self.peer, group=self.recv_group, tag=self.tag)
        return cast("dist.Work", watch(transfer, work))

    def send_control(self, *values: int) -> None:
        """Send integers, such as a request code and its arguments, on the control group."""
        self.isend_control(*values).wait()

    def isend_control(self, *values: int) -> dist.Work:
        """Start sending integers on the control group."""
        message = torch.tensor(values, dtype=torch.int64)
        work = dist.isend(message, self.peer, group=self.control_group, tag=self.tag)
        assert work is not None, "this rank is in the group"
        return work

    def recv_control(self, num_values: int) -> list[int]:
        """Receive integers on the control group."""
        values, work = self.irecv_control(num_values)
        work.wait()
        return [int(value) for value in values]

    def recv_request(self, num_values: int) -> list[int]:
        """Receive the next request, ignoring --timeout: an idle peer is not a hang."""
        values, work = self.irecv_control(num_values)
        work.wait(dist.default_pg_timeout)
        return [int(value) for value in values]

    def irecv_control(self, num_values: int) -> tuple[torch.Tensor, dist.Work]:
        """Start receiving integers; return the buffer and the work handle."""
        values = torch.empty(num_values, dtype=torch.int64)
        work = dist.irecv(values, self.peer, group=self.control_group, tag=self.tag)
        assert work is not None, "this rank is in the group"
        return values, work

    def send_value(self, value: object) -> None:
        """Send plain data."""
        send_value(value, self.peer, self.control_group, self.tag)

    def recv_value(self) -> Any:
        """Receive what the peer passed to `send_value`."""
        return recv_value(self.peer, self.control_group, self.tag)


class ServerConnections(NamedTuple):
    """The worker-server connections of one process.

    Fields:
        peers: A worker's connections to every server, or a server's to every worker.
        shard_index: The parameter shard that a server stores; 0 on workers.
    """

    peers: tuple[PeerConnection, ...]
    shard_index: int
    sharding: ServerSharding
    push_dtype: torch.dtype
    pull_dtype: torch.dtype

    def split_by_bucket(self, sharding: ServerSharding) -> list[ServerConnections]:
        """Return the connections of each bucket, given the shards of all buckets in turn."""
        num_servers = len(self.sharding.ranges_by_server)
        return [
            self._replace(
                peers=tuple(peer._replace(tag=bucket) for peer in self.peers),
                shard_index=bucket * num_servers + self.shard_index,
                sharding=sharding,
            )
            for bucket in range(len(sharding.ranges_by_server) // num_servers)
        ]


def create_connection(
    rank_pair: tuple[int, int], groups: ProcessGroups, *, is_duplex: bool = False
) -> PeerConnection | None:
    """Connect a pair of ranks; all ranks must call this, and those outside it get None.

    With `is_duplex`, each direction has its own data group, for the reason given in `ServerGroups`.
    """
    num_data_groups = 2 if is_duplex else 1
    # `new_group` is collective, so ranks outside the pair must call it before they return.
    control_group = new_group(rank_pair, backend="gloo")
    data_groups = [new_group(rank_pair, backend="gloo") for _ in range(num_data_groups)]
    if groups.rank not in rank_pair:
        return None
    groups.transport_group_names.add(control_group.group_name)
    groups.server_group_names.update(group.group_name for group in data_groups)
    if groups.rank == rank_pair[0]:
        return PeerConnection(rank_pair[1], control_group, data_groups[0], data_groups[-1])
    return PeerConnection(rank_pair[0], control_group, data_groups[-1], data_groups[0])


def connect_workers_and_servers(
    global_plan: ResolvedPlan, task: TrainingTask, groups: ProcessGroups
) -> ServerConnections:
    """Connect each worker's first device to every server; all processes call this."""
    world_size = global_plan.world_size
    param_dtype = TORCH_DTYPES[task.plan.param_precision]
    grad_dtype = TORCH_DTYPES[global_plan.training.gradient_precision]
    server_ranks = range(world_size, world_size + build_process_layout(global_plan).num_hosts)
    worker_ranks = range(0, world_size, devices_per_worker(global_plan))
    connections = [
        create_connection(rank_pair, groups, is_duplex=len(task.push_buckets) > 1)
        for rank_pair in product(worker_ranks, server_ranks)
    ]
    return ServerConnections(
        tuple(connection for connection in connections if connection is not None),
        max(groups.rank - world_size, 0),
        build_server_sharding(global_plan, len(server_ranks)),
        param_dtype if global_plan.synchronization.spec.pushes_deltas else grad_dtype,
        param_dtype,
    )
