"""Ring attention: keys and values pass from rank to rank, and no rank holds them all.

Each ring step runs a fused attention kernel on one rank's keys and values (a block) while the next
block is in flight, and merges the result by its log-sum-exp. The backward pass visits the blocks in
reverse. A block's gradient follows it one step behind, and reaches its owner in the last step.
Forward makes `cp_size - 1` exchanges, and backward `cp_size`.

Source: Liu et al., Ring Attention, arXiv:2310.01889, section 3 (from memory).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.devices import AttentionOutput, get_device

_HEAD_DIM_ALIGNMENT = 8  # required by fused kernels
_ALL = slice(None)


class AttentionTile(NamedTuple):
    """The query and key ranges of one ring step that the causal mask does not fully hide."""

    queries: slice = _ALL
    keys: slice = _ALL
    is_causal: bool = False


class AttentionRing(NamedTuple):
    """The context-parallel ranks that pass key-value blocks around.

    Fields:
        is_balanced: Whether each rank has one chunk from either end of the sequence.
    """

    group: dist.ProcessGroup
    is_causal: bool
    is_balanced: bool

    def get_tile(self, step: int, local_seq_len: int) -> AttentionTile | None:
        """Return the query and key ranges that a ring step computes; None if all are masked."""
        if not self.is_causal or not step:
            return AttentionTile(is_causal=self.is_causal)
        is_from_lower_rank = step <= self.group.rank()
        if not self.is_balanced:
            return AttentionTile() if is_from_lower_rank else None
        if is_from_lower_rank:
            return AttentionTile(keys=slice(local_seq_len // 2))
        return AttentionTile(queries=slice(local_seq_len // 2, None))

    def shift(self, values: Tensor, direction: int) -> Callable[[], Tensor]:
        """Start sending `values` to a ring neighbor; return a function that awaits the receive."""
        group, rank, cp_size = self.group, self.group.rank(), self.group.size()
        send_buffer = values.contiguous()
        recv_buffer = torch.empty_like(send_buffer)
        dst_rank, src_rank = (rank + direction) % cp_size, (rank - direction) % cp_size
        # One batch: under NCCL, ranks that all send first would wait for each other.
        works = dist.batch_isend_irecv(
            [
                dist.P2POp(dist.isend, send_buffer, group=group, group_peer=dst_rank),
                dist.P2POp(dist.irecv, recv_buffer, group=group, group_peer=src_rank),
            ]
        )

        def wait() -> Tensor:
            for work in works:
                work.wait()
            return recv_buffer

        return wait


class RingAttention(torch.autograd.Function):
    """Attention over the key-value blocks of all ranks, one block per step."""

    @staticmethod
    @override
    def forward(ctx: Any, queries: Tensor, kv_block: Tensor, ring: AttentionRing) -> Tensor:
        """Compute the attention output; `kv_block` concatenates keys and values."""
        device, last_step = get_device(queries.device), ring.group.size() - 1
        ctx.ring, ctx.states = ring, {}
        for step in range(last_step + 1):
            wait_for_block = ring.shift(kv_block, 1) if step < last_step else None
            if tile := ring.get_tile(step, queries.shape[2]):
                block_output, lse, ctx.states[step] = device.attention(
                    _prepare_qkv(queries, kv_block, tile),
                    is_causal=tile.is_causal,
                    # The kernel's default would use the padded head dimension.
                    scale=queries.shape[-1] ** -0.5,
                )
                if step == 0:
                    output, total_lse = block_output.to(lse.dtype), lse.contiguous()
                else:
                    _merge_block_output(
                        output[:, :, tile.queries], total_lse[:, :, tile.queries], block_output, lse
                    )
            if wait_for_block:
                kv_block = wait_for_block()
        output = output[..., : kv_block.shape[-1] - queries.shape[-1]].to(queries.dtype)
        ctx.save_for_backward(queries, kv_block, output, total_lse)
        return output

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradients of the queries and of the local key-value block."""
        queries, kv_block, output, total_lse = ctx.saved_tensors
        ring: AttentionRing = ctx.ring
        device, head_dim = get_device(queries.device), queries.shape[-1]
        grad_queries = torch.zeros_like(queries, dtype=total_lse.dtype)
        previous_grads: list[Tensor] = []  # at most one: the previous step's
        for step in reversed(range(ring.group.size())):
            outgoing = [kv_block, *previous_grads] if step else previous_grads
            wait_for_block = ring.shift(torch.stack(outgoing), -1)
            grad_kv = torch.zeros_like(kv_block)
            if tile := ring.get_tile(step, queries.shape[2]):
                qkv, query_slice = _prepare_qkv(queries, kv_block, tile), tile.queries
                padded_dim = qkv[0].shape[-1]
                tile_output = _pad_head_dim(output[:, :, query_slice], padded_dim)
                grads = device.attention_backward(
                    _pad_head_dim(grad_output[:, :, query_slice], padded_dim),
                    qkv,
                    AttentionOutput(
                        tile_output, total_lse[:, :, query_slice].contiguous(), ctx.states[step]
                    ),
                    is_causal=tile.is_causal,
                    scale=head_dim**-0.5,
                )
                grad_queries[:, :, query_slice] += grads[0][..., :head_dim]
                grad_key_value = grads[1][..., :head_dim], grads[2][..., : output.shape[-1]]
                # Sum over the query heads that share a key-value head (GQA).
                grad_by_kv_head = torch.unflatten(
                    torch.cat(grad_key_value, -1), 1, (kv_block.shape[1], -1)
                )
                grad_kv[:, :, tile.keys] = grad_by_kv_head.sum(2)
            received = wait_for_block()
            if previous_grads:
                grad_kv += received[-1]
            kv_block, previous_grads = received[0], [grad_kv]
        return grad_queries.to(queries.dtype), previous_grads[0], None


def _merge_block_output(
    output: Tensor, total_lse: Tensor, block_output: Tensor, lse: Tensor
) -> None:
    """Add the attention over one more block to `output` and its log-sum-exp."""
    # sigmoid(lse - total) is the share of the new block in the merged softmax.
    output += (lse - total_lse).sigmoid()[..., None] * (block_output - output)
    total_lse.copy_(total_lse.logaddexp(lse))


def _prepare_qkv(
    queries: Tensor, kv_block: Tensor, tile: AttentionTile
) -> tuple[Tensor, Tensor, Tensor]:
    """Slice Q, K and V for one ring step, repeating KV heads and padding the head dimension."""
    queries_per_kv = queries.shape[1] // kv_block.shape[1]
    kv = kv_block[:, :, tile.keys].repeat_interleave(queries_per_kv, dim=1)
    keys, values = kv.tensor_split((queries.shape[-1],), dim=-1)
    padded_dim = (
        -(-max(keys.shape[-1], values.shape[-1]) // _HEAD_DIM_ALIGNMENT) * _HEAD_DIM_ALIGNMENT
    )
    tile_queries = queries[:, :, tile.queries]
    return (
        _pad_head_dim(tile_queries, padded_dim),
        _pad_head_dim(keys, padded_dim),
        _pad_head_dim(values, padded_dim),
    )


def _pad_head_dim(heads: Tensor, head_dim: int) -> Tensor:
    padding = head_dim - heads.shape[-1]
    return (functional.pad(heads, (0, padding)) if padding else heads).contiguous()
