"""All-gather and reduce-scatter along dimension 0.

Newer releases of torch have renamed both collectives.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from typing_extensions import override


def all_gather_first_dim(local: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Concatenate the shards of all ranks along dimension 0, in rank order."""
    gathered, work = start_all_gather(local, group)
    work.wait()
    return gathered


def start_all_gather(local: Tensor, group: dist.ProcessGroup) -> tuple[Tensor, dist.Work]:
    """Start an all-gather; return the output buffer and the work handle."""
    gathered = local.new_empty((group.size() * len(local), *local.shape[1:]))
    gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
    return gathered, gather(gathered, local.contiguous(), group=group, async_op=True)


def start_reduce_scatter(full: Tensor, group: dist.ProcessGroup) -> tuple[Tensor, dist.Work]:
    """Start a reduce-scatter; return the output buffer and the work handle."""
    shard = full.new_empty((len(full) // group.size(), *full.shape[1:]))
    reduce_scatter = getattr(dist, "reduce_scatter_single", None)
    reduce_scatter = reduce_scatter or dist.reduce_scatter_tensor
    return shard, reduce_scatter(shard, full.contiguous(), group=group, async_op=True)


def reduce_scatter_first_dim(full: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Sum a tensor over all ranks, and return this rank's shard along dimension 0."""
    shard, work = start_reduce_scatter(full, group)
    work.wait()
    return shard


class GatherSecondDim(torch.autograd.Function):
    """All-gathers tokens or features along dimension 1, and reduce-scatters their gradient."""

    @staticmethod
    @override
    def forward(ctx: Any, local: Tensor, group: dist.ProcessGroup) -> Tensor:
        """Concatenate the shards of all ranks, in rank order."""
        ctx.group = group
        return all_gather_first_dim(local.transpose(0, 1), group).transpose(0, 1)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, None]:
        """Return this rank's shard of the summed gradient."""
        local_grad = reduce_scatter_first_dim(grad_output.transpose(0, 1), ctx.group)
        return local_grad.transpose(0, 1), None
