"""Run single blocks on the full sequence in a context-parallel model.

Tokens are all-gathered before such a block, and each rank keeps its own tokens after it. The
backward pass reduce-scatters their gradients.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from typing_extensions import override

from rehearsal.calibration.modules import LayerModule
from rehearsal.calibration.torch_engine.parallelism.row_collectives import (
    all_gather_rows,
    start_reduce_scatter,
)


def run_on_full_sequence(
    layer: LayerModule, group: dist.ProcessGroup, positions_by_rank: list[Tensor]
) -> None:
    """Make a block with (batch, sequence, features) activations see all tokens."""
    layer.forward = partial(_full_sequence_forward, layer.forward, group, positions_by_rank)  # type: ignore[method-assign]


def _full_sequence_forward(
    forward: Any, group: dist.ProcessGroup, positions_by_rank: list[Tensor], local: Tensor
) -> Tensor:
    positions = torch.cat(positions_by_rank)
    full: Tensor = _GatherSequence.apply(local, group)
    full = full.index_select(1, positions.argsort())
    local_output: Tensor = forward(full).index_select(1, positions_by_rank[group.rank()])
    return local_output


class _GatherSequence(torch.autograd.Function):
    """All-gathers tokens in rank order, and reduce-scatters their gradient."""

    @staticmethod
    @override
    def forward(ctx: Any, local: Tensor, group: dist.ProcessGroup) -> Tensor:
        ctx.group = group
        return all_gather_rows(local.transpose(0, 1), group).transpose(0, 1)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, None]:
        local_grad, work = start_reduce_scatter(grad_output.transpose(0, 1), ctx.group)
        work.wait()
        return local_grad.transpose(0, 1), None
