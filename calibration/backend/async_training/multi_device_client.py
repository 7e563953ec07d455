"""Parameter-server clients of workers that have several devices or threads.

Under data parallelism, all devices compute the same gradient, so only the first one pushes and
pulls. It broadcasts the pulled parameters to the others.

Under model parallelism, as in DistBelief, every partition (device) of a replica pushes its
gradients directly to the servers that store those parameters, and pulls from them. Only the first
device sends the requests. A replica's transfer to or from one server counts as one message.

Source: Dean et al., Large Scale Distributed Deep Networks, NIPS 2012, section 4.1.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from rehearsal.calibration.backend.async_training.connections import (
    PULL,
    PUSH,
    ServerConnections,
)
from rehearsal.calibration.backend.async_training.parameter_server_client import (
    ParameterServerClient,
)
from rehearsal.calibration.backend.async_training.server_sharding import IndexRange
from rehearsal.calibration.backend.async_training.worker_plans import devices_per_worker
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.measuring.comm_accounting import record_message
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.processes.rank_loop import new_group
from rehearsal.calibration.backend.timelines.activity_log import log_receive, log_send, watch
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import Pattern


def create_intra_worker_group(
    global_plan: ResolvedPlan, groups: ProcessGroups, backend: str | None = "gloo"
) -> dist.ProcessGroup | None:
    """Create the process group of one worker's devices, whose traffic is not recorded.

    All processes must call this together; servers get None. `backend=None` selects the run's
    backend.
    """
    num_devices = devices_per_worker(global_plan)
    group_by_first_rank = {
        first_rank: new_group(list(range(first_rank, first_rank + num_devices)), backend=backend)
        for first_rank in range(0, global_plan.world_size, num_devices)
    }
    group = group_by_first_rank.get(groups.rank - groups.rank % num_devices)
    if group is not None:
        groups.transport_group_names.add(group.group_name)
    return group


class MultiDeviceClient(ParameterServerClient):
    """A parameter-server client on each device of a worker; the first talks to the servers."""

    def __init__(
        self,
        connections: ServerConnections,
        data_group: dist.ProcessGroup,
        control_group: dist.ProcessGroup,
    ) -> None:
        """Store the server connections, which are empty except on the worker's first device.

        Args:
            data_group: The worker's devices, for parameters.
            control_group: The same devices, for traffic that is not counted.
        """
        super().__init__(connections)
        self._is_first_device = bool(connections.peers)
        self._data_group = data_group
        self._control_group = control_group
        self._device = torch.device("cpu")

    @override
    def push_shards(self, shards: Sequence[torch.Tensor], count: int = 1) -> None:
        """Start sending each server its shard, from the first device only."""
        if self._is_first_device:
            super().push_shards(shards, count)

    @override
    def start_pull(self, template: torch.Tensor, min_updates: int = 0) -> None:
        """Request all parameters, or allocate the buffer for their broadcast."""
        self._device = template.device
        if self._is_first_device:
            super().start_pull(template, min_updates)
        else:
            self._pull_buffer = torch.empty_like(template, dtype=self._connections.pull_dtype)

    @override
    def finish_pull(self) -> torch.Tensor:
        """Wait for the requested parameters, and broadcast them within the worker."""
        weights = super().finish_pull().to(self._device)  # so that GPUs broadcast over NCCL
        dist.broadcast(weights, group=self._data_group, group_src=0)
        return weights

    @override
    def gather_from_threads(self, values: torch.Tensor) -> torch.Tensor:
        """All-gather `values` over the worker's threads, one row per thread."""
        gathered = values.new_empty(self._control_group.size() * len(values))
        dist.all_gather_into_tensor(gathered, values, group=self._control_group)
        return gathered.view(-1, len(values))

    @override
    def wait_for_step(self, step: int) -> int:
        """Wait until all workers have pushed `step`; return the slowest one's step."""
        return self._broadcast_reply(super().wait_for_step(step) if self._is_first_device else 0)

    @override
    def _query_coordinator(self, request: int, batch: int, work_item: int) -> int:
        """Query the work-assigning server from the first device, and broadcast its reply."""
        reply = (
            super()._query_coordinator(request, batch, work_item) if self._is_first_device else 0
        )
        return self._broadcast_reply(reply)

    def _broadcast_reply(self, reply: int) -> int:
        buffer = torch.tensor([reply])
        dist.broadcast(buffer, group=self._control_group, group_src=0)
        return int(buffer)

    @override
    def barrier(self) -> None:
        """Wait until all devices of all workers have reached this point."""
        if self._is_first_device:
            super().barrier()
        dist.barrier(self._control_group)


class PartitionLink(NamedTuple):
    """A connection between one device of a model-parallel worker and one parameter server."""

    peer: int
    group: dist.ProcessGroup

    def isend(self, values: Tensor) -> dist.Work | None:
        """Start sending `values` to the peer; return None if the tensor is empty."""
        if not len(values):
            return None
        log_send(self.peer, values.nbytes)
        return dist.isend(values, self.peer, self.group)

    def irecv(self, values: Tensor) -> dist.Work | None:
        """Start receiving into `values` from the peer; return None if the tensor is empty."""
        if not len(values):
            return None
        transfer = log_receive(self.peer, values.nbytes)
        return cast("dist.Work", watch(transfer, dist.irecv(values, self.peer, self.group)))

    def send_indices(self, indices: Tensor) -> None:
        """Tell the server which elements of its shard this device owns."""
        dist.send(torch.tensor([len(indices)]), self.peer, self.group)
        if len(indices):
            dist.send(indices, self.peer, self.group)

    def recv_indices(self) -> Tensor:
        """Receive what the device passed to `send_indices`."""
        length = torch.empty(1, dtype=torch.int64)
        dist.recv(length, self.peer, self.group)
        indices = torch.empty(int(length), dtype=torch.int64)
        if len(indices):
            dist.recv(indices, self.peer, self.group)
        return indices


def connect_partitions(global_plan: ResolvedPlan, groups: ProcessGroups) -> list[PartitionLink]:
    """Connect each worker device to each parameter server; all processes must call this."""
    device_ranks = range(global_plan.world_size)
    links = []
    for rank_pair in product(device_ranks, range(len(device_ranks), num_processes(global_plan))):
        group = new_group(rank_pair, backend="gloo")
        if groups.rank in rank_pair:
            groups.transport_group_names.add(group.group_name)
            links.append(PartitionLink(rank_pair[groups.rank == rank_pair[0]], group))
    return links


class ModelParallelClient(MultiDeviceClient):
    """The parameter-server client of one device that owns a part of a worker's model."""

    def __init__(
        self,
        connections: ServerConnections,
        control: dist.ProcessGroup,
        links: Sequence[PartitionLink],
    ) -> None:
        """Store the connections; `control` is the process group of the worker's devices."""
        super().__init__(connections, control, control)
        self._links = links
        self._num_devices = control.size()
        self._indices_by_server: list[Tensor] = []

    def announce_indices(self, indices: Tensor) -> None:
        """Tell each server which elements of its parameter shard this device owns.

        Args:
            indices: Positions of the owned elements in the flattened full model.
        """
        for link, ranges in zip(
            self._links, self._connections.sharding.ranges_by_server, strict=True
        ):
            local_positions, shard_indices = _select_server_indices(indices, ranges)
            self._indices_by_server.append(local_positions)
            link.send_indices(shard_indices)

    @override
    def push(self, values: Tensor, count: int = 1) -> None:
        """Start sending each server this device's gradients for the parameters that it stores."""
        self.wait_pending()
        values = values.to("cpu", self._connections.push_dtype)
        for connection in self._connections.peers:
            self._pending_works += [
                connection.isend_control(PUSH, count, 0),
                connection.irecv_control(1)[1],
            ]
        for link, local_positions in zip(self._links, self._indices_by_server, strict=True):
            shard = values[local_positions]
            self._record_and_track("push", shard, link.isend(shard))

    @override
    def start_pull(self, template: Tensor, min_updates: int = 0) -> None:
        """Start receiving the parameters that this device owns from each server."""
        self._pull_buffer = torch.empty(template.shape, dtype=self._connections.pull_dtype)
        self._pending_works += [
            connection.isend_control(PULL, min_updates, 0) for connection in self._connections.peers
        ]
        shards = self._pull_buffer.split([len(indices) for indices in self._indices_by_server])
        for link, shard in zip(self._links, shards, strict=True):
            self._record_and_track("pull", shard, link.irecv(shard))

    @override
    def finish_pull(self) -> Tensor:
        """Wait for the pulled parameters, and return them in this device's flat order."""
        self.wait_pending()
        ordered_weights = torch.empty_like(self._pull_buffer)
        ordered_weights[torch.cat(self._indices_by_server)] = self._pull_buffer
        return ordered_weights

    def _record_and_track(self, pattern: Pattern, shard: Tensor, work: dist.Work | None) -> None:
        # Each device records its share; the table divides by the group size again.
        record_message(pattern, "data", self._num_devices, self._num_devices * shard.nbytes)
        if work is not None:
            self._pending_works.append(work)


class PartitionChannel:
    """A server's connection to all devices of one model-parallel worker."""

    def __init__(self, links: Sequence[PartitionLink], dtype: torch.dtype) -> None:
        """Receive the parameter indices that each device owns; pushes will arrive in `dtype`."""
        self._links = links
        self._dtype = dtype
        self._indices = [link.recv_indices() for link in links]

    def recv(self) -> Tensor:
        """Receive one gradient push from each of the worker's devices, and merge them."""
        shards = [torch.empty(len(indices), dtype=self._dtype) for indices in self._indices]
        _wait_all(list(map(PartitionLink.irecv, self._links, shards)))
        received = torch.cat(shards)
        return torch.empty_like(received).index_copy_(0, torch.cat(self._indices), received)

    def send(self, values: Tensor) -> None:
        """Send each of the worker's devices the parameters that it owns in the server's shard."""
        shards = [values[indices] for indices in self._indices]
        _wait_all(list(map(PartitionLink.isend, self._links, shards)))


def _select_server_indices(indices: Tensor, ranges: Sequence[IndexRange]) -> tuple[Tensor, Tensor]:
    """Return which `indices` lie in a server's ranges, and where in its shard."""
    local_positions = [indices[:0]]
    shard_indices = [indices[:0]]
    offset = 0
    for start, end in ranges:
        local_positions.append(((indices >= start) & (indices < end)).nonzero().flatten())
        shard_indices.append(indices[local_positions[-1]] - start + offset)
        offset += end - start
    return torch.cat(local_positions), torch.cat(shard_indices)


def _wait_all(works: Sequence[dist.Work | None]) -> None:
    for work in works:
        if work is not None:
            work.wait()
