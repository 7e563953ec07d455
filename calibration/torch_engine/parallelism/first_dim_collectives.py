"""All-gather and reduce-scatter along dimension 0.

Newer releases of torch have renamed both collectives.
"""

from __future__ import annotations

import torch.distributed as dist
from torch import Tensor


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
