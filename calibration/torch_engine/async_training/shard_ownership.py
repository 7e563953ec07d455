"""Assign each parameter shard of a model-parallel worker to one owning device.

Together, the owners hold the model exactly once. Only owners communicate with servers or other
workers. They then forward new values to the devices that have a copy, such as of a norm's weight
under TP or of a shard under DP.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from itertools import chain
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from rehearsal.calibration.modules import build_module
from rehearsal.calibration.modules.initialization import flat_indices, get_local_shard
from rehearsal.calibration.torch_engine.parallelism.gradient_reduction import to_local_tensor
from rehearsal.models.model import Model


class WorkerGroups(NamedTuple):
    """Process groups of one device of a model-parallel worker.

    Fields:
        control: The worker's devices, on Gloo.
        intra_worker: The worker's devices, for parameters.
        inter_worker: The devices that hold the same shards in all workers.
    """

    control: dist.ProcessGroup
    intra_worker: dist.ProcessGroup
    inter_worker: dist.ProcessGroup


def unpadded_shard(parameter: Tensor, grad: Tensor | None = None) -> Tensor:
    """Return this rank's shard of `parameter`, or of its `grad`, without padding."""
    local = to_local_tensor((parameter if grad is None else grad).detach())
    rows = get_local_shard(parameter)[1].rows
    return local if rows is None else local[: len(rows)]


class OwnedParameters(list[nn.Parameter]):
    """The parameters that this device owns within its worker."""

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], model: Model, groups: WorkerGroups
    ) -> None:
        """Agree on the owners with the worker's other devices."""
        self._group, self.num_devices = groups.intra_worker, groups.intra_worker.size()
        self.inter_worker_group = groups.inter_worker
        offsets, rank = _parameter_offsets(model), groups.intra_worker.rank()
        parameter_by_shard = {}
        for name, parameter in parameters.items():
            shape = tuple(unpadded_shard(parameter).shape)
            parameter_by_shard[offsets[name], get_local_shard(parameter)[1], shape] = parameter
        self._send_lists: list[list[nn.Parameter]] = [[] for _ in range(self.num_devices)]
        self._recv_lists: list[list[nn.Parameter]] = [[] for _ in range(self.num_devices)]
        holders = _gather_shard_holders(parameter_by_shard, groups.control)
        self._has_copies = any(len(holder_ranks) > 1 for holder_ranks in holders.values())
        # A device may own nothing, but still takes part in every exchange.
        self._empty = unpadded_shard(next(iter(parameter_by_shard.values()))).new_empty(0)
        super().__init__([nn.Parameter(self._empty)])
        self._offsets = [0]
        for shard_index, (shard_key, holder_devices) in enumerate(holders.items()):
            # Rotate the owner, to spread the traffic across the devices with a copy.
            owner = holder_devices[shard_index % len(holder_devices)]
            if rank == owner:
                self.append(parameter_by_shard[shard_key])
                self._offsets.append(shard_key[0])
                for device in set(holder_devices) - {rank}:
                    self._send_lists[device].append(parameter_by_shard[shard_key])
            elif rank in holder_devices:
                self._recv_lists[owner].append(parameter_by_shard[shard_key])

    def global_indices(self) -> Tensor:
        """Return the positions of the owned elements in the flattened full model."""
        pairs = zip(self._offsets, self, strict=True)
        return torch.cat([offset + flat_indices(parameter) for offset, parameter in pairs])

    @torch.no_grad()
    def sync_copies(self) -> None:
        """Overwrite all copies with their owners' values; all devices call this."""
        if not self._has_copies:
            return
        sources = [
            [unpadded_shard(tensor).flatten() for tensor in per_device]
            for per_device in self._send_lists
        ]
        targets = [
            [unpadded_shard(tensor) for tensor in per_device] for per_device in self._recv_lists
        ]
        recv_sizes, send_sizes = (
            [sum(tensor.numel() for tensor in per_device) for per_device in tensor_lists]
            for tensor_lists in (targets, sources)
        )
        send_buffer = torch.cat([self._empty, *chain(*sources)])
        recv_buffer = self._empty.new_empty(sum(recv_sizes))
        dist.all_to_all_single(recv_buffer, send_buffer, recv_sizes, send_sizes, self._group)
        flat_targets = list(chain(*targets))
        segments = (
            recv_buffer.split([tensor.numel() for tensor in flat_targets]) if flat_targets else ()
        )
        for target, segment in zip(flat_targets, segments, strict=True):
            target.copy_(segment.view_as(target))


def _parameter_offsets(model: Model) -> dict[str, int]:
    """Return each tensor's offset in the flattened model; tied ones share theirs."""
    named_parameters = build_module(model, device="meta").named_parameters(remove_duplicate=False)
    offsets: dict[str, int] = {}
    offset_by_id: dict[int, int] = {}
    end = 0
    for name, parameter in named_parameters:
        if id(parameter) not in offset_by_id:
            offset_by_id[id(parameter)], end = end, end + parameter.numel()
        offsets[name] = offset_by_id[id(parameter)]
    return offsets


def _gather_shard_holders(
    shard_keys: Iterable[Hashable], control: dist.ProcessGroup
) -> dict[Any, list[int]]:
    """Return the devices that hold each shard, in the same order on every device."""
    gathered: list[Any] = [None] * control.size()
    dist.all_gather_object(gathered, list(shard_keys), group=control)
    holders = defaultdict(list)
    for device, device_keys in enumerate(gathered):
        for key in device_keys:
            holders[key].append(device)
    return holders
