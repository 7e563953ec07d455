"""Pairwise connections between workers and parameter servers, or between neighbours.

Each pair has its own process groups, so a process that dies breaks only its own connections.
Gloo does not report a dead member of a larger group.

Tensors travel on `data_group`. Requests (three integers before each push or pull) and
acknowledgements travel on `control_group`, and are not counted as communication.
"""

from __future__ import annotations

from itertools import product
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist

from rehearsal.calibration.torch_engine.async_training.server_sharding import (
    ServerSharding,
    build_server_sharding,
)
from rehearsal.calibration.torch_engine.async_training.worker_plans import devices_per_worker
from rehearsal.calibration.torch_engine.local_model import TORCH_DTYPES
from rehearsal.calibration.torch_engine.parameter_servers.process_layout import build_process_layout
from rehearsal.calibration.torch_engine.process_groups import ProcessGroups
from rehearsal.calibration.torch_engine.processes.rank_loop import new_group
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

# The requests of a worker; `ParameterServerClient` has a method for each.
(
    PUSH,
    PULL,
    WAIT_FOR_STEP,
    BARRIER,
    TAKE_WORK_ITEM,
    CLAIM_RESULT,
    GET_OPTIMIZER_STATE,
    DISCONNECT,
) = range(8)


class PeerConnection(NamedTuple):
    """Process groups that connect one worker to one server or neighbour.

    Fields:
        peer: Global rank of the other end.
    """

    peer: int
    control_group: dist.ProcessGroup
    data_group: dist.ProcessGroup

    def send(self, values: torch.Tensor) -> None:
        """Send a tensor on the data group."""
        dist.send(values, self.peer, group=self.data_group)

    def recv(self, buffer: torch.Tensor) -> None:
        """Receive a tensor on the data group."""
        dist.recv(buffer, self.peer, group=self.data_group)

    def isend(self, values: torch.Tensor) -> dist.Work:
        """Start sending a tensor on the data group."""
        return cast("dist.Work", dist.isend(values, self.peer, group=self.data_group))

    def irecv(self, buffer: torch.Tensor) -> dist.Work:
        """Start receiving a tensor on the data group."""
        return cast("dist.Work", dist.irecv(buffer, self.peer, group=self.data_group))

    def send_control(self, *values: int) -> None:
        """Send integers, such as a request code and its arguments, on the control group."""
        self.isend_control(*values).wait()

    def isend_control(self, *values: int) -> dist.Work:
        """Start sending integers on the control group."""
        message = torch.tensor(values, dtype=torch.int64)
        work = dist.isend(message, self.peer, group=self.control_group)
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
        work = dist.irecv(values, self.peer, group=self.control_group)
        assert work is not None, "this rank is in the group"
        return values, work

    def send_object(self, value: Any) -> None:
        """Send a picklable object."""
        dist.broadcast_object_list([value], dist.get_rank(), self.control_group)

    def recv_object(self) -> Any:
        """Receive the object that the peer passed to `send_object`."""
        objects = [None]
        dist.broadcast_object_list(objects, self.peer, self.control_group)
        return objects[0]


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


def create_connection(rank_pair: tuple[int, int], groups: ProcessGroups) -> PeerConnection | None:
    """Connect a pair of ranks; all ranks must call this, and those outside it get None."""
    # `new_group` is collective, so ranks outside the pair must call it before they return.
    control_group, data_group = (new_group(rank_pair, backend="gloo") for _ in range(2))
    if groups.rank not in rank_pair:
        return None
    groups.transport_group_names.add(control_group.group_name)
    groups.server_group_names.add(data_group.group_name)
    return PeerConnection(rank_pair[groups.rank == rank_pair[0]], control_group, data_group)


def connect_workers_and_servers(
    global_plan: ResolvedPlan, local_plan: ResolvedPlan, groups: ProcessGroups
) -> ServerConnections:
    """Connect each worker's first device to every server; all processes call this."""
    world_size = global_plan.world_size
    param_dtype = TORCH_DTYPES[local_plan.param_precision]
    grad_dtype = TORCH_DTYPES[global_plan.training.gradient_precision]
    server_ranks = range(world_size, world_size + build_process_layout(global_plan).num_hosts)
    worker_ranks = range(0, world_size, devices_per_worker(global_plan))
    connections = [
        create_connection(rank_pair, groups) for rank_pair in product(worker_ranks, server_ranks)
    ]
    return ServerConnections(
        tuple(connection for connection in connections if connection is not None),
        max(groups.rank - world_size, 0),
        build_server_sharding(global_plan, len(server_ranks)),
        param_dtype if global_plan.synchronization.spec.pushes_deltas else grad_dtype,
        param_dtype,
    )
