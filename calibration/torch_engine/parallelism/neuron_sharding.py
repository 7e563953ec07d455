"""Krizhevsky's hybrid: dense layers sharded by neuron across data-parallel ranks.

Each rank holds some rows of every weight. Before every GEMM but the first, the ranks all-gather its
input, and in the backward pass reduce-scatter its gradient. They all-gather the logits, and each
rank slices its part from their gradient.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.modules import LayerModule
from rehearsal.calibration.modules.initialization import keep_chunk
from rehearsal.calibration.modules.matmul import LinearModule
from rehearsal.calibration.torch_engine.parallelism.row_collectives import (
    all_gather_rows,
    start_reduce_scatter,
)


def apply_neuron_sharding(layers: list[LayerModule], group: dist.ProcessGroup) -> None:
    """Keep only this rank's neurons of the final dense `layers`, in place."""
    linears = [
        module
        for layer in layers
        for module in layer.children()
        if isinstance(module, LinearModule)
    ]
    for linear in linears:
        for parameter in linear.parameters():
            keep_chunk(parameter, 0, group.size(), group.rank())
        linear.forward = partial(  # type: ignore[method-assign]
            _sharded_linear_forward,
            linear,
            group,
            is_first=linear is linears[0],
            is_last=linear is linears[-1],
        )


def _sharded_linear_forward(
    linear: LinearModule, group: dist.ProcessGroup, inputs: Tensor, *, is_first: bool, is_last: bool
) -> Tensor:
    """Compute this rank's output features; the last layer gathers all of them."""
    full_inputs: Tensor = inputs if is_first else _GatherActivations.apply(inputs, group)
    outputs = functional.linear(full_inputs, linear.weight, linear.bias)
    if not is_last:
        return outputs
    logits: Tensor = _GatherLogits.apply(outputs, group)
    return logits


def _all_gather_columns(shard: Tensor, group: dist.ProcessGroup) -> Tensor:
    return all_gather_rows(shard.t(), group).t()


class _GatherActivations(torch.autograd.Function):
    """All-gathers a layer's input, and reduce-scatters its gradient."""

    @staticmethod
    @override
    def forward(ctx: Any, shard: Tensor, group: dist.ProcessGroup) -> Tensor:
        ctx.group = group
        return _all_gather_columns(shard, group)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        grad_shard, work = start_reduce_scatter(grad_output.t(), ctx.group)
        work.wait()
        return grad_shard.t(), None


class _GatherLogits(torch.autograd.Function):
    """All-gathers the logits.

    Every rank computes the same loss, so the backward pass needs no reduction.
    """

    @staticmethod
    @override
    def forward(ctx: Any, shard: Tensor, group: dist.ProcessGroup) -> Tensor:
        ctx.group = group
        return _all_gather_columns(shard, group)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        group = ctx.group
        return grad_output.chunk(group.size(), dim=1)[group.rank()], None
