"""Gather a rank's trained parameters, and select those in the gradient norm."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from rehearsal.calibration.modules.initialization import get_window
from rehearsal.calibration.torch_engine.local_model import LocalModel
from rehearsal.calibration.torch_engine.process_groups import ProcessGroups


def grad_norm_parameter_ids(local_model: LocalModel, groups: ProcessGroups) -> set[int]:
    """Return the `id` of each parameter that only this rank adds to the norm."""
    has_embedding_copy = local_model.tied_embedding_name is not None and groups.pp_rank > 0
    # Both halves of the pipeline hold every stage, so only the first half counts.
    if groups.has_group("copies") and 2 * groups.pp_rank >= groups.dims.pipeline:
        return set()
    unsharded_ids = {
        id(parameter) for layer in local_model.unsharded_parameters for parameter in layer
    }
    counts_unsharded = not unsharded_ids or dist.get_rank(groups.group("shard")) == 0
    return {
        id(parameter)
        for name, parameter in local_model.parameters().items()
        if (name in local_model.shard_dims or groups.tp_rank == 0)
        and not (has_embedding_copy and name == local_model.tied_embedding_name)
        and (counts_unsharded or id(parameter) not in unsharded_ids)
    }


def gather_full_parameters(local_model: LocalModel, groups: ProcessGroups) -> dict[str, Any]:
    """Gather the unsharded parameters as NumPy arrays, by name."""
    arrays_by_name = {}
    for name, parameter in local_model.parameters().items():
        full = parameter.detach()
        if isinstance(full, DTensor):
            full = full.full_tensor()
        shard_dims, window = local_model.shard_dims.get(name, ()), get_window(parameter)
        if window.rows is not None:  # a patch of a locally connected layer
            patch, full = full[: len(window.rows)], full.new_zeros(window.shape)
            full[list(window.rows)] = patch
            dist.all_reduce(full, group=groups.group("tensor"))
            shard_dims = ()
        for axis, dim in reversed(shard_dims):
            group = groups.group(axis)
            shards = [torch.empty_like(full) for _ in range(group.size())]
            dist.all_gather(shards, full.contiguous(), group=group)
            full = torch.cat(shards, dim)
        arrays_by_name[name] = full.float().cpu().numpy()
    return arrays_by_name
