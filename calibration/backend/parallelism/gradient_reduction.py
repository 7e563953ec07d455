"""All-reduce gradients after the backward passes, and compute their global norm."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor
from torch.futures import Future

from rehearsal.calibration.backend.communication.flat_tensors import copy_from_flat
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup, start_all_reduce
from rehearsal.calibration.backend.private_api.torch_api import foreach_norm


def to_local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Return a DTensor's local shard, or a plain tensor unchanged."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


class PendingGradientSum(NamedTuple):
    """An all-reduce of flattened gradients that is in flight.

    Fields:
        work: None if the group has no other rank.
    """

    gradients: list[torch.Tensor]
    flat_sum: torch.Tensor
    work: Future[Any] | None

    def finish(self) -> None:
        """Wait for the all-reduce, and copy the result into the gradients."""
        if self.work is not None:
            self.work.wait()
        copy_from_flat(self.gradients, self.flat_sum)


@torch.no_grad()
def all_reduce_gradients(
    parameters: Iterable[nn.Parameter],
    replica_group: ReplicaGroup | None,
    dtype: torch.dtype,
    divisor: int = 1,
) -> None:
    """Sum gradients across ranks as one message, and divide them by `divisor`.

    Args:
        replica_group: None if there is no other rank; gradients are then only divided.
        dtype: The dtype in which gradients are sent.
    """
    gradients = [to_local_tensor(tensor.grad) for tensor in parameters if tensor.grad is not None]
    flat_grads = torch.cat([tensor.flatten().to(dtype) for tensor in gradients]).div_(divisor)
    work = None if replica_group is None else start_all_reduce(flat_grads, replica_group)
    PendingGradientSum(gradients, flat_grads, work).finish()


@torch.no_grad()
def all_reduce_embedding_grad(embedding: nn.Parameter, group: dist.ProcessGroup) -> None:
    """Sum the gradient of a tied embedding between the first and the last stage."""
    dist.all_reduce(to_local_tensor(embedding.grad), group=group)


@torch.no_grad()
def sum_squares(gradients: Iterable[torch.Tensor], device: str) -> torch.Tensor:
    """Return the squared norm of local gradients in fp32, without waiting for the device."""
    tensors = [to_local_tensor(gradient) for gradient in gradients]
    if not tensors:
        return torch.zeros((), device=device)
    # As in `clip_grad_norm_`: one read of each gradient, and few launches.
    dtype = torch.promote_types(tensors[0].dtype, torch.float32)
    norms = foreach_norm(tensors, 2, dtype=dtype)  # the public function rounds to 16 bits
    return torch.stack(norms).float().square().sum()


def compute_gradient_norm(
    gradients: Iterable[torch.Tensor], groups: Sequence[dist.ProcessGroup], device: str
) -> float:
    """Compute the gradient norm of the full model.

    Args:
        gradients: The local gradients that no other rank of `groups` counts.
        groups: The groups across which one model replica is sharded.
        device: Device of the zero that is all-reduced if `gradients` is empty.
    """
    squared_norm_sum = sum_squares(gradients, device)
    # A rank without gradients still takes part, or the others would hang.
    for group in groups:
        dist.all_reduce(squared_norm_sum, group=group)
    return float(squared_norm_sum.sqrt())
