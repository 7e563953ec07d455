"""Rows that ranks gather from each other, or sum and scatter.

Newer releases of torch have other names for both.
"""

from __future__ import annotations

import torch.distributed as dist
from torch import Tensor


def gathered(local: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Rows of all ranks, in order of ranks."""
    full, work = begin_gathering(local, group)
    work.wait()
    return full


def begin_gathering(local: Tensor, group: dist.ProcessGroup) -> tuple[Tensor, dist.Work]:
    """Room for the rows of all ranks, and what to wait for."""
    full = local.new_empty((group.size() * len(local), *local.shape[1:]))
    gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
    return full, gather(full, local.contiguous(), group=group, async_op=True)


def begin_scattering(full: Tensor, group: dist.ProcessGroup) -> tuple[Tensor, dist.Work]:
    """Room for a rank's own rows of the sum, and what to wait for."""
    local = full.new_empty((len(full) // group.size(), *full.shape[1:]))
    scatter = getattr(dist, "reduce_scatter_single", None)
    scatter = scatter or dist.reduce_scatter_tensor
    return local, scatter(local, full.contiguous(), group=group, async_op=True)
