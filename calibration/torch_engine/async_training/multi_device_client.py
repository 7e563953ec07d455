"""The parameter-server client of a worker that has several devices or threads.

All devices compute the same gradient, so only the first one pushes and pulls. It broadcasts the
pulled parameters to the others.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from typing_extensions import override

from rehearsal.calibration.torch_engine.async_training.client import ParameterServerClient
from rehearsal.calibration.torch_engine.async_training.connections import ServerConnections
from rehearsal.calibration.torch_engine.async_training.worker_plans import devices_per_worker
from rehearsal.calibration.torch_engine.process_groups import ProcessGroups
from rehearsal.calibration.torch_engine.processes.rank import new_group
from rehearsal.simulator.planning.plan import Plan


def create_intra_worker_group(
    global_plan: Plan, groups: ProcessGroups, backend: str | None = "gloo"
) -> dist.ProcessGroup | None:
    """Create the group of a worker's devices, whose traffic is not counted.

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
    """A client on each device of a worker, of which only the first is connected."""

    def __init__(
        self,
        connections: ServerConnections,
        data_group: dist.ProcessGroup,
        control_group: dist.ProcessGroup,
    ) -> None:
        """Store the connections, which are empty except on the first device.

        Args:
            data_group: The worker's devices, for parameters.
            control_group: The same devices, for traffic that is not counted.
        """
        super().__init__(connections)
        self._is_first_device = bool(connections.peers)
        self._data_group, self._control_group = data_group, control_group

    @override
    def push_shards(self, shards: Sequence[torch.Tensor], count: int = 1) -> None:
        """Start sending each server its shard, from the first device only."""
        if self._is_first_device:
            super().push_shards(shards, count)

    @override
    def start_pull(self, template: torch.Tensor, min_updates: int = 0) -> None:
        """Request all parameters, or allocate the buffer for their broadcast."""
        if self._is_first_device:
            super().start_pull(template, min_updates)
        else:
            self._pull_buffer = torch.empty(template.shape, dtype=self._connections.pull_dtype)

    @override
    def finish_pull(self) -> torch.Tensor:
        """Wait for the requested parameters, and broadcast them within the worker."""
        weights = super().finish_pull()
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
        """Return the coordinator's reply on all devices."""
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
