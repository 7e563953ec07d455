"""Dense layers whose neurons the replicas divide: Krizhevsky's hybrid.

A replica has some rows of every weight, which are its neurons. Before every product but
the first the replicas gather its input, and they sum and scatter its gradient; the
logits they gather, and each takes its own part of their gradient, which all have.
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
from rehearsal.calibration.modules.initial import keep_chunk
from rehearsal.calibration.modules.products import Matrix
from rehearsal.calibration.torch_engine.splits.gathering import begin_scattering, gathered


def divide_neurons(layers: list[LayerModule], group: dist.ProcessGroup) -> None:
    """Keep a replica's own neurons of dense layers, in place.

    Args:
        layers: the last of a network, with whole parameters.
        group: of the replicas.
    """
    products = [
        module for layer in layers for module in layer.children() if isinstance(module, Matrix)
    ]
    for product in products:
        for parameter in product.parameters():
            keep_chunk(parameter, 0, group.size(), group.rank())
        product.forward = partial(  # type: ignore[method-assign]
            _forward,
            product,
            group,
            is_first=product is products[0],
            is_last=product is products[-1],
        )


def _forward(
    product: Matrix, group: dist.ProcessGroup, inputs: Tensor, *, is_first: bool, is_last: bool
) -> Tensor:
    """Outputs of a replica's neurons; of the last product, those of all."""
    full: Tensor = inputs if is_first else _Exchanged.apply(inputs, group)
    outputs = functional.linear(full, product.weight, product.bias)
    if not is_last:
        return outputs
    logits: Tensor = _Gathered.apply(outputs, group)
    return logits


def _columns_of_all(local: Tensor, group: dist.ProcessGroup) -> Tensor:
    return gathered(local.t(), group).t()


class _Exchanged(torch.autograd.Function):
    """All neurons' activations; what follows of them is divided over the ranks.

    So the gradient is the sum of all ranks'.
    """

    @staticmethod
    @override
    def forward(ctx: Any, local: Tensor, group: dist.ProcessGroup) -> Tensor:
        """Samples x neurons of all ranks."""
        ctx.group = group
        return _columns_of_all(local, group)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Gradient of a rank's own neurons."""
        local, work = begin_scattering(gradient.t(), ctx.group)
        work.wait()
        return local.t(), None


class _Gathered(torch.autograd.Function):
    """All logits, of which every rank computes the same loss.

    So every rank has the whole gradient already.
    """

    @staticmethod
    @override
    def forward(ctx: Any, local: Tensor, group: dist.ProcessGroup) -> Tensor:
        """Samples x logits."""
        ctx.group = group
        return _columns_of_all(local, group)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Gradient of a rank's own logits."""
        group = ctx.group
        return gradient.chunk(group.size(), dim=1)[group.rank()], None
