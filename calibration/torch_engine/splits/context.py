"""Context parallelism: ranks divide the tokens of a sample.

Where attention is causal, a balanced rank has a piece from either end of the sample.
Keys and values go around a ring (`ring_attention`), or are gathered here: for forward,
and again for backward, as only a rank's own are kept in between. Their gradients are
summed back to where they came from.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.modules import LayerModule
from rehearsal.calibration.modules.attention import Flash, HeadTensors
from rehearsal.calibration.torch_engine.splits.gathering import begin_scattering, gathered
from rehearsal.calibration.torch_engine.splits.ring_attention import AroundRing, Ring


def places(tokens: int, ranks: int, device: str, *, is_balanced: bool) -> list[Tensor]:
    """Places in a sample of every rank's tokens.

    Args:
        tokens: of a sample [1].
        ranks: that divide them [1].
        device: that computes.
        is_balanced: whether each has a piece from either end.
    """
    if not is_balanced:
        return list(torch.arange(tokens, device=device).chunk(ranks))
    pieces = torch.arange(tokens, device=device).chunk(2 * ranks)
    return [torch.cat((pieces[r], pieces[-1 - r])) for r in range(ranks)]


def divide_tokens(
    layers: list[LayerModule],
    group: dist.ProcessGroup,
    order: list[Tensor],
    *,
    is_ring: bool,
    is_balanced: bool,
) -> None:
    """Have layers work on this rank's tokens, in place.

    Args:
        layers: of this rank.
        group: of the ranks that divide the tokens.
        order: places of every rank's tokens.
        is_ring: whether keys and values go around, or are gathered.
        is_balanced: as given to `places`.
    """
    places = order[group.rank()]
    for layer in layers:
        for module in layer.children():
            if hasattr(module, "positions"):
                module.positions = places
            if isinstance(module, Flash):
                is_causal = module.operator.is_causal
                way = partial(_around, Ring(group, is_causal, is_balanced))
                if not is_ring:
                    mask = places[:, None] >= torch.cat(order) if is_causal else None
                    way = partial(_over_all, group, mask)
                module.forward = partial(_attended, module, way)  # type: ignore[method-assign]


def _attended(module: Flash, way: Callable[[Tensor, Tensor], Tensor], heads: HeadTensors) -> Tensor:
    """Attention of a rank's queries over the keys of all."""
    queries, keys, values = heads
    operator = module.operator
    copies = operator.heads // (operator.kv_heads or operator.heads)
    local = torch.cat((keys[:, ::copies], values[:, ::copies]), dim=-1)
    return way(queries, local)


def _around(ring: Ring, queries: Tensor, local: Tensor) -> Tensor:
    context: Tensor = AroundRing.apply(queries, local, ring)
    return context


def _over_all(
    group: dist.ProcessGroup, mask: Tensor | None, queries: Tensor, local: Tensor
) -> Tensor:
    context: Tensor = _OverAll.apply(queries, local, group, mask)
    return context


def _over_gathered(queries: Tensor, gathered: Tensor, mask: Tensor | None) -> Tensor:
    """Attention over keys and values of all ranks.

    Args:
        queries: samples x heads x tokens x width.
        gathered: ranks x samples x heads x tokens x widths of key and value.
        mask: what each query may see; None for all.
    """
    both = gathered.permute(1, 2, 0, 3, 4).flatten(2, 3)
    both = both.repeat_interleave(queries.shape[1] // both.shape[1], dim=1)
    keys, values = both.tensor_split((queries.shape[-1],), dim=-1)
    return functional.scaled_dot_product_attention(queries, keys, values, mask)


def _gathered(local: Tensor, group: dist.ProcessGroup) -> Tensor:
    return gathered(local, group).unflatten(0, (group.size(), -1))


class _OverAll(torch.autograd.Function):
    """Attention that keeps a rank's own keys and values only."""

    @staticmethod
    @override
    def forward(
        ctx: Any, queries: Tensor, local: Tensor, group: dist.ProcessGroup, mask: Tensor | None
    ) -> Tensor:
        """Context of the queries."""
        ctx.save_for_backward(queries, local)
        ctx.group, ctx.mask = group, mask
        return _over_gathered(queries, _gathered(local, group), mask)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Gradients of queries and of a rank's own keys and values."""
        queries, local = (tensor.detach() for tensor in ctx.saved_tensors)
        of_ranks = _gathered(local, ctx.group)
        with torch.enable_grad():
            inputs = (queries.requires_grad_(), of_ranks.requires_grad_())
            context = _over_gathered(*inputs, ctx.mask)
        of_queries, of_all = torch.autograd.grad(context, inputs, gradient)
        summed, work = begin_scattering(of_all.flatten(0, 1), ctx.group)
        work.wait()
        return of_queries, summed, None, None
