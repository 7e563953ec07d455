"""Context parallelism: shard each sequence across ranks.

With load balancing for causal attention, a rank holds one chunk from each end of the sequence. Keys
and values pass around a ring (`ring_attention`), or are all-gathered here. The all-gather is
repeated in the backward pass, because only the local keys and values are saved. Their gradients are
reduce-scattered.

Single blocks may run on the full sequence instead. Tokens are all-gathered before such a block, and
each rank keeps its own tokens after it. The backward pass reduce-scatters their gradients.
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
from rehearsal.calibration.modules.attention import FlashAttentionModule, QkvTensors
from rehearsal.calibration.torch_engine.parallelism.first_dim_collectives import (
    all_gather_first_dim,
    start_reduce_scatter,
)
from rehearsal.calibration.torch_engine.parallelism.ring_attention import (
    AttentionRing,
    RingAttention,
)


def run_on_full_sequence(
    layer: LayerModule, group: dist.ProcessGroup, positions_by_rank: list[Tensor]
) -> None:
    """Make a block all-gather the sequence, run on all tokens, and keep this rank's outputs."""
    layer.forward = partial(_full_sequence_forward, layer.forward, group, positions_by_rank)  # type: ignore[method-assign]


def _full_sequence_forward(
    forward: Any, group: dist.ProcessGroup, positions_by_rank: list[Tensor], local_hidden: Tensor
) -> Tensor:
    positions = torch.cat(positions_by_rank)
    full_hidden: Tensor = _GatherSequence.apply(local_hidden, group)
    full_hidden = full_hidden.index_select(1, positions.argsort())
    local_output: Tensor = forward(full_hidden).index_select(1, positions_by_rank[group.rank()])
    return local_output


class _GatherSequence(torch.autograd.Function):
    """All-gathers tokens in rank order, and reduce-scatters their gradient."""

    @staticmethod
    @override
    def forward(ctx: Any, local: Tensor, group: dist.ProcessGroup) -> Tensor:
        ctx.group = group
        return all_gather_first_dim(local.transpose(0, 1), group).transpose(0, 1)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, None]:
        local_grad, work = start_reduce_scatter(grad_output.transpose(0, 1), ctx.group)
        work.wait()
        return local_grad.transpose(0, 1), None


def shard_sequence_positions(
    seq_len: int, cp_size: int, device: str, *, is_balanced: bool
) -> list[Tensor]:
    """Return the sequence positions of every context-parallel rank.

    Args:
        is_balanced: Give each rank one chunk from each end of the sequence.
    """
    if not is_balanced:
        return list(torch.arange(seq_len, device=device).chunk(cp_size))
    chunks = torch.arange(seq_len, device=device).chunk(2 * cp_size)
    return [torch.cat((chunks[rank], chunks[-1 - rank])) for rank in range(cp_size)]


def apply_context_parallel(
    layers: list[LayerModule],
    group: dist.ProcessGroup,
    positions_by_rank: list[Tensor],
    *,
    is_ring: bool,
    is_balanced: bool,
) -> None:
    """Patch `layers` to run on this rank's tokens and attend to the keys of all CP ranks.

    Args:
        is_ring: Use ring attention instead of all-gathering keys and values.
        is_balanced: As passed to `shard_sequence_positions`.
    """
    positions = positions_by_rank[group.rank()]
    for layer in layers:
        for module in layer.children():
            if hasattr(module, "positions"):
                module.positions = positions
            if isinstance(module, FlashAttentionModule):
                is_causal = module.operator.is_causal
                attention_fn: Any = RingAttention.apply
                extra_args: tuple[Any, ...] = (AttentionRing(group, is_causal, is_balanced),)
                if not is_ring:
                    # Gathered keys are in rank order, so `is_causal` would mask the wrong ones.
                    mask = positions[:, None] >= torch.cat(positions_by_rank) if is_causal else None
                    attention_fn, extra_args = _AllGatherAttention.apply, (group, mask)
                module.forward = partial(_attention_forward, module, attention_fn, extra_args)  # type: ignore[method-assign]


def _attention_forward(
    module: FlashAttentionModule,
    attention_fn: Callable[..., Tensor],
    extra_args: tuple[Any, ...],
    heads: QkvTensors,
) -> Tensor:
    """Attend from this rank's queries to the keys of all ranks."""
    queries, keys, values = heads
    operator = module.operator
    queries_per_kv = operator.heads // (operator.kv_heads or operator.heads)
    # GQA heads arrive repeated; send each key and value head only once.
    local_kv = torch.cat((keys[:, ::queries_per_kv], values[:, ::queries_per_kv]), dim=-1)
    return attention_fn(queries, local_kv, *extra_args)


def _attend_to_gathered(queries: Tensor, gathered_kv: Tensor, mask: Tensor | None) -> Tensor:
    """Attend to the keys and values of all ranks.

    Args:
        queries: Shape (batch, heads, tokens, head dim).
        gathered_kv: Shape (ranks, batch, heads, tokens, key dim + value dim).
        mask: The keys that each query may attend to; None for all.
    """
    kv = gathered_kv.permute(1, 2, 0, 3, 4).flatten(2, 3)
    kv = kv.repeat_interleave(queries.shape[1] // kv.shape[1], dim=1)
    keys, values = kv.tensor_split((queries.shape[-1],), dim=-1)
    return functional.scaled_dot_product_attention(queries, keys, values, mask)


def _gather_kv(local_kv: Tensor, group: dist.ProcessGroup) -> Tensor:
    return all_gather_first_dim(local_kv, group).unflatten(0, (group.size(), -1))


class _AllGatherAttention(torch.autograd.Function):
    """All-gather attention that saves only the local keys and values."""

    @staticmethod
    @override
    def forward(
        ctx: Any, queries: Tensor, local_kv: Tensor, group: dist.ProcessGroup, mask: Tensor | None
    ) -> Tensor:
        ctx.save_for_backward(queries, local_kv)
        ctx.group, ctx.mask = group, mask
        return _attend_to_gathered(queries, _gather_kv(local_kv, group), mask)

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradients of the queries and of the local keys and values."""
        queries, local_kv = (tensor.detach() for tensor in ctx.saved_tensors)
        gathered_kv = _gather_kv(local_kv, ctx.group)
        with torch.enable_grad():
            inputs = (queries.requires_grad_(), gathered_kv.requires_grad_())
            output = _attend_to_gathered(*inputs, ctx.mask)
        grad_queries, grad_gathered_kv = torch.autograd.grad(output, inputs, grad_output)
        grad_kv, work = start_reduce_scatter(grad_gathered_kv.flatten(0, 1), ctx.group)
        work.wait()
        return grad_queries, grad_kv, None, None
