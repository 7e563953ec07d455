"""Gather the trainer's sharded weights for the generators.

Every trainable element has an index in one flat vector, and one owner among the ranks that gather
it. Ranks all-gather their elements across ZeRO-3 shards, pipeline stages, and EP and TP ranks. The
indices take the same route once, which tells where the gathered values belong.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor, Shard

from rehearsal.calibration.modules import StageModule, build_module
from rehearsal.calibration.torch_engine.comm_accounting import as_transport_group, record_message
from rehearsal.calibration.torch_engine.local_model import TORCH_DTYPES, get_layers
from rehearsal.calibration.torch_engine.parallelism.expert_parallel import iter_expert_weights
from rehearsal.calibration.torch_engine.parallelism.gradient_reduction import to_local_tensor
from rehearsal.calibration.torch_engine.rl.task import sync_axis
from rehearsal.calibration.torch_engine.trainer import Trainer
from rehearsal.simulator.primitives.workload import Axis


def compute_checksums(tensors: Mapping[str, Any], dtype: torch.dtype) -> dict[str, int]:
    """Return the CRC of each tensor or array, after rounding it to `dtype`."""
    return {
        name: zlib.crc32(torch.as_tensor(value).detach().to(dtype).float().cpu().numpy().tobytes())
        for name, value in tensors.items()
    }


class WeightGatherer:
    """Assembles the model's trainable weights as one vector on every rank of the trainer."""

    def __init__(self, trainer: Trainer, num_buckets: int) -> None:
        """Find this rank's elements and exchange their indices; all trainer ranks must call it."""
        self._trainer, self._groups, self._num_buckets = trainer, trainer.groups, num_buckets
        self._dtype = TORCH_DTYPES[trainer.plan.training.precision]
        self._sizes_by_axis: dict[Axis, list[int]] = {}
        module = build_module(trainer.plan.built_model, device="meta")
        full_model = StageModule(module, range(len(module.layers)))
        expert_ids = {id(weight) for weight, _ in iter_expert_weights(get_layers(full_model))}
        self._names: list[str] = []
        indices, expert_flags, offset = [], [], 0
        for name, weight in full_model.named_parameters():
            if not weight.requires_grad:
                continue
            expert_flags.append(torch.full((weight.numel(),), id(weight) in expert_ids))
            if self._owns_layer(int(name.split(".")[1])):
                flat_indices = torch.arange(offset, offset + weight.numel()).view(weight.shape)
                self._names.append(name)
                indices.append(self._deduplicate(name, self._take_shard(name, flat_indices)))
            offset += weight.numel()
        device = trainer.task.device
        stage_indices = self._gather_over_fsdp_and_pp(
            torch.cat([torch.empty(0, dtype=torch.long), *indices]).to(device)
        )
        self._is_expert = torch.cat(expert_flags).to(device)[stage_indices]
        self._order = self._gather_over_ep_and_tp(stage_indices).argsort()

    def gather(self) -> Tensor:
        """Return the current weights in the generators' dtype, in the order of the parameters."""
        values = torch.cat([part.to(self._dtype) for part in self._iter_local_values()])
        return self._gather_over_ep_and_tp(self._gather_over_fsdp_and_pp(values))[self._order]

    def _iter_local_values(self) -> Iterator[Tensor]:
        yield torch.empty(0, device=self._trainer.task.device)  # a stage may train nothing
        for name in self._names:
            yield self._deduplicate(name, to_local_tensor(self._trainer.parameters[name].detach()))

    def _owns_layer(self, layer: int) -> bool:
        ranges = self._trainer.task.stage_layer_ranges
        stage = next(index for index, (_, end) in enumerate(ranges) if layer < end)
        return self._trainer.plan.parallelism.placement[stage][0] == self._groups.pp_rank

    def _take_shard(self, name: str, tensor: Tensor) -> Tensor:
        """Slice an unsharded tensor as TP, EP and FSDP have sliced the parameter."""
        for axis, dim in self._trainer.local_model.shard_dims.get(name, ()):
            group = self._groups.group(axis)
            tensor = tensor.chunk(group.size(), dim)[group.rank()]
        parameter = self._trainer.parameters[name]
        if isinstance(parameter, DTensor) and isinstance(shard := parameter.placements[-1], Shard):
            group = self._groups.group("shard")
            chunks = tensor.chunk(group.size(), shard.dim)
            return chunks[group.rank()] if group.rank() < len(chunks) else tensor[:0]
        return tensor

    def _deduplicate(self, name: str, local: Tensor) -> Tensor:
        """Flatten a local tensor. If all TP ranks hold a copy, return only this rank's part."""
        if "tensor" in dict(self._trainer.local_model.shard_dims.get(name, ())):
            return local.flatten()
        return local.flatten().tensor_split(int(self._groups.dims.tensor))[self._groups.tp_rank]

    def _gather_over_fsdp_and_pp(self, local: Tensor) -> Tensor:
        if self._trainer.plan.parallelism.zero == 3:
            local = self._all_gather(local, "shard")
        return self._all_gather(local, "pipeline")

    def _gather_over_ep_and_tp(self, local: Tensor) -> Tensor:
        if self._groups.has_group("expert"):
            experts = self._all_gather(local[self._is_expert], "expert")
            local = torch.cat((local[~self._is_expert], experts))
        return self._all_gather(local, "tensor")

    def _all_gather(self, local: Tensor, axis: Axis) -> Tensor:
        """Concatenate vectors of unequal sizes, with a broadcast per rank as torch does on NCCL."""
        if not self._groups.has_group(axis) or (group := self._groups.group(axis)).size() == 1:
            return local
        if axis not in self._sizes_by_axis:
            sizes = torch.zeros(group.size(), dtype=torch.long, device=local.device)
            sizes[group.rank()] = len(local)
            dist.all_reduce(sizes, group=group)
            self._sizes_by_axis[axis] = sizes.tolist()
        gathered = local.new_empty(sum(self._sizes_by_axis[axis]))
        parts = gathered.split(self._sizes_by_axis[axis])
        parts[group.rank()].copy_(local)
        for bucket in zip(*(part.tensor_split(self._num_buckets) for part in parts), strict=True):
            with as_transport_group(group):
                for source, piece in enumerate(bucket):
                    if len(piece):
                        dist.broadcast(piece, group=group, group_src=source)
            num_bytes = sum(piece.nbytes for piece in bucket)
            record_message("all-gather", sync_axis(axis), group.size(), num_bytes)
        return gathered
