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
from typing_extensions import override

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.models.attention import FlashAttentionModule, QkvTensors
from rehearsal.calibration.backend.models.model_module import set_token_positions
from rehearsal.calibration.backend.parallelism.blockwise_attention import (
    BlockwiseBackward,
    BlockwiseForward,
)
from rehearsal.calibration.backend.parallelism.first_dim_collectives import (
    GatherSecondDim,
    all_gather_first_dim,
    reduce_scatter_first_dim,
)
from rehearsal.calibration.backend.parallelism.ring_attention import (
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
    full_hidden: Tensor = GatherSecondDim.apply(local_hidden, group)
    full_hidden = full_hidden.index_select(1, positions.argsort())
    local_output: Tensor = forward(full_hidden).index_select(1, positions_by_rank[group.rank()])
    return local_output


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
    layer: LayerModule,
    group: dist.ProcessGroup,
    positions_by_rank: list[Tensor],
    *,
    is_ring: bool,
    is_balanced: bool,
) -> None:
    """Patch `layer` to run on this rank's tokens and attend to the keys of all CP ranks.

    Args:
        is_ring: Use ring attention instead of all-gathering keys and values.
        is_balanced: As passed to `shard_sequence_positions`.
    """
    set_token_positions(layer, positions_by_rank[group.rank()])
    for module in layer.children():
        if isinstance(module, FlashAttentionModule):
            ring = AttentionRing(group, module.operator.is_causal, is_balanced)
            attention_fn = RingAttention.apply if is_ring else AllGatherAttention.apply
            module.forward = partial(_attention_forward, module, attention_fn, ring)  # type: ignore[method-assign]


def _attention_forward(
    module: FlashAttentionModule,
    attention_fn: Callable[..., Tensor],
    ring: AttentionRing,
    heads: QkvTensors,
) -> Tensor:
    """Attend from this rank's queries to the keys of all ranks."""
    queries, keys, values = heads
    operator = module.operator
    queries_per_kv = operator.heads // (operator.kv_heads or operator.heads)
    # GQA heads arrive repeated; send each key and value head only once.
    local_kv = torch.cat((keys[:, ::queries_per_kv], values[:, ::queries_per_kv]), dim=-1)
    return attention_fn(queries, local_kv, ring)


def _gather_kv(local_kv: Tensor, group: dist.ProcessGroup) -> Tensor:
    return all_gather_first_dim(local_kv, group).unflatten(0, (group.size(), -1))


class AllGatherAttention(torch.autograd.Function):
    """Attends to gathered blocks in the ring's order, and saves only the local keys and values."""

    @staticmethod
    @override
    def forward(ctx: Any, queries: Tensor, local_kv: Tensor, ring: AttentionRing) -> Tensor:
        """Compute the attention output; `local_kv` concatenates keys and values."""
        attention = BlockwiseForward(queries)
        blocks = _gather_kv(local_kv, ring.group)
        ctx.ring = ring
        ctx.states = {}
        for step in range(ring.group.size()):
            if tile := ring.get_tile(step, queries.shape[2]):
                ctx.states[step] = attention.attend(blocks[ring.group.rank() - step], tile)
        output, total_lse = attention.finish()
        ctx.save_for_backward(queries, local_kv, output, total_lse)
        return output

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradients of the queries and of the local keys and values."""
        queries, local_kv, output, total_lse = ctx.saved_tensors
        ring: AttentionRing = ctx.ring
        attention = BlockwiseBackward(queries, output, total_lse, grad_output)
        blocks = _gather_kv(local_kv, ring.group)
        grad_blocks = torch.zeros_like(blocks)
        for step in range(ring.group.size()):
            if tile := ring.get_tile(step, queries.shape[2]):
                owner = ring.group.rank() - step
                kernel_state = ctx.states[step]
                attention.write_kv_gradient(grad_blocks[owner], blocks[owner], tile, kernel_state)
        grad_kv = reduce_scatter_first_dim(grad_blocks.flatten(0, 1), ring.group)
        return attention.finish(), grad_kv, None
