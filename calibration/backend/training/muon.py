"""Muon for the matrices of a model's blocks, and Adam for all other parameters.

Each expert is a matrix, and a convolution's filters are the rows of one. A rank that holds whole
matrices updates them with torch's Muon. If FSDP or ZeRO buckets shard them, each rank updates the
momentum of its shards and orthogonalizes some matrices of each shape: one all-to-all collects them,
and another returns the updates.

Limits: a TP rank orthogonalizes its shard as if it were a whole matrix, so the updates depend on
the TP size.

Source: microsoft/dion 0a059a4, dion/megabatch_base.py, for the all-to-alls; NVIDIA/Megatron-LM
d98e8a64, `muon_tp_mode = "blockwise"`, for TP.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from math import ceil, prod
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.tensor import DTensor, Shard
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.backend.models.initialization import is_block_matrix
from rehearsal.calibration.backend.parallelism.gradient_reduction import to_local_tensor
from rehearsal.calibration.backend.private_api.torch_api import (
    adjust_muon_lr,
    orthogonalize,
    torch_muon,
)

_MOMENTUM = 0.95  # the default of `torch.optim.Muon`
_LR_ADJUSTMENT = "match_rms_adamw"  # lets Muon share Adam's learning rate
_NEWTON_SCHULZ: dict[str, Any] = {
    "ns_coefficients": (torch_muon.DEFAULT_A, torch_muon.DEFAULT_B, torch_muon.DEFAULT_C),
    "ns_steps": torch_muon.DEFAULT_NS_STEPS,
    "eps": torch_muon.EPS,
}


class MatrixSharding(NamedTuple):
    """How the elements of a matrix are divided among the ranks of a group.

    Fields:
        first_rank: If set, the ranks hold the elements in turn, starting with this rank. Otherwise
            each holds consecutive rows.
    """

    group: dist.ProcessGroup
    shape: tuple[int, int]
    first_rank: int | None = None

    @property
    def shard_length(self) -> int:
        """Number of elements in the largest shard, to which the others are padded."""
        num_rows, num_columns = self.shape
        num_shards: int = self.group.size()
        if self.first_rank is None:
            return ceil(num_rows / num_shards) * num_columns
        return ceil(num_rows * num_columns / num_shards)

    def join(self, shards: Tensor) -> Tensor:
        """Assemble the matrix from its padded shards, of shape (ranks, shard length)."""
        if self.first_rank is not None:
            shards = shards.roll(-self.first_rank, 0).T
        return shards.flatten()[: prod(self.shape)].view(self.shape)

    def split(self, matrix: Tensor) -> Tensor:
        """Return the padded shards of `matrix`, of shape (ranks, shard length)."""
        num_shards = self.group.size()
        padded = _flatten_to_length(matrix, num_shards * self.shard_length)
        if self.first_rank is None:
            return padded.view(num_shards, -1)
        return padded.view(-1, num_shards).T.roll(self.first_rank, 0)


class _LocalMatrix(NamedTuple):
    """Views of this rank's part of one matrix; `sharding` is None if it has all of it."""

    weight: Tensor
    grad: Tensor
    momentum: Tensor
    sharding: MatrixSharding | None


class MuonWithAdam(torch.optim.Optimizer):
    """Updates the parameters for which `is_block_matrix` holds with Muon, and others with Adam."""

    def __init__(self, params: Iterable[Any], **adam_kwargs: Any) -> None:
        self._adam = torch.optim.Adam(params, **adam_kwargs)
        super().__init__(self._adam.param_groups, self._adam.defaults)
        self._adam.state = self.state

    @override
    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Update all parameters that have a gradient; all ranks that shard one must call this."""
        # Callers such as ZeRO edit `param_groups` between steps.
        self._adam.param_groups = [
            {
                **group,
                "params": [tensor for tensor in group["params"] if not is_block_matrix(tensor)],
            }
            for group in self.param_groups
        ]
        loss = self._adam.step(closure)
        for group in self.param_groups:
            batches: dict[Any, list[_LocalMatrix]] = defaultdict(list)
            for matrix in self._iter_matrices(group["params"]):
                if (sharding := matrix.sharding) is None:
                    _update_whole(matrix, group["lr"])
                else:
                    batches[sharding.group, sharding.shape].append(matrix)
            for batch in batches.values():
                _update_sharded(batch, group["lr"])
        return loss

    def _iter_matrices(self, parameters: Iterable[Tensor]) -> Iterator[_LocalMatrix]:
        for parameter in filter(is_block_matrix, parameters):
            if parameter.grad is None:
                continue
            state = self.state[parameter]
            if "momentum_buffer" not in state:
                state["momentum_buffer"] = torch.zeros_like(parameter.grad)
            tensors = parameter, parameter.grad, state["momentum_buffer"]
            sharding, is_transposed = _find_sharding(parameter)
            views = (_view_as_matrices(to_local_tensor(tensor)) for tensor in tensors)
            for parts in zip(*views, strict=True):
                weight, grad, momentum = (part.T if is_transposed else part for part in parts)
                yield _LocalMatrix(weight, grad, momentum, sharding)


def matrix_shape(parameter: Tensor) -> tuple[int, int]:
    """Return the shape of a weight's matrices; a 3D weight is a stack of them."""
    num_rows, *other_dims = parameter.shape[1:] if parameter.dim() == 3 else parameter.shape
    return num_rows, prod(other_dims)


def _view_as_matrices(tensor: Tensor) -> Iterable[Tensor]:
    if tensor.dim() == 3:
        return tuple(tensor.unbind())
    return (tensor.flatten(1) if tensor.dim() > 3 else tensor,)


def _find_sharding(parameter: Tensor) -> tuple[MatrixSharding | None, bool]:
    """Return how a weight's matrices are sharded, and whether that applies to their transposes."""
    if not isinstance(parameter, DTensor):
        return getattr(parameter, "matrix_sharding", None), False
    mesh = parameter.device_mesh
    placement = parameter.placements[-1]
    assert isinstance(placement, Shard), "FSDP shards along the mesh's last dimension"
    group = mesh.get_group(mesh.ndim - 1)
    is_stack = parameter.dim() == 3
    if group.size() == 1 or (is_stack and placement.dim == 0):
        return None, False
    shape = matrix_shape(parameter)
    is_transposed = placement.dim == 2
    return MatrixSharding(group, shape[::-1] if is_transposed else shape), is_transposed


def _update_whole(matrix: _LocalMatrix, lr: float) -> None:
    torch_muon.muon(
        [matrix.weight],
        [matrix.grad],
        [matrix.momentum],
        lr=lr,
        weight_decay=0.0,
        momentum=_MOMENTUM,
        nesterov=True,
        adjust_lr_fn=_LR_ADJUSTMENT,
        has_complex=False,
        **_NEWTON_SCHULZ,
    )


def _update_sharded(matrices: list[_LocalMatrix], lr: float) -> None:
    """Update sharded matrices of one shape; each rank orthogonalizes an equal share of them."""
    shardings = [matrix.sharding for matrix in matrices if matrix.sharding is not None]
    group = shardings[0].group
    length = shardings[0].shard_length
    share = ceil(len(matrices) / group.size())
    # Zeros fill the last shares, so that all messages have the same size.
    shards = matrices[0].grad.new_zeros(group.size() * share, length, dtype=torch.bfloat16)
    for shard, (_, grad, momentum, _) in zip(shards, matrices, strict=False):
        momentum.lerp_(grad, 1 - _MOMENTUM)
        shard[: grad.numel()] = grad.lerp(momentum, _MOMENTUM).flatten()
    owned = torch.empty_like(shards).view(group.size(), share, length)
    dist.all_to_all_single(owned.flatten(0, 1), shards, group=group)
    for index, sharding in enumerate(shardings[group.rank() * share :][:share]):
        # `torch.optim.Muon` has no public way to orthogonalize without updating.
        update = orthogonalize(sharding.join(owned[:, index]), **_NEWTON_SCHULZ)
        owned[:, index] = sharding.split(update)
    dist.all_to_all_single(shards, owned.flatten(0, 1), group=group)
    step_size = adjust_muon_lr(lr, _LR_ADJUSTMENT, torch.Size(shardings[0].shape))
    for shard, (weight, *_) in zip(shards, matrices, strict=False):
        weight.add_(shard[: weight.numel()].view(weight.shape), alpha=-step_size)


def _flatten_to_length(tensor: Tensor, length: int) -> Tensor:
    return functional.pad(tensor.flatten(), (0, length - tensor.numel()))
