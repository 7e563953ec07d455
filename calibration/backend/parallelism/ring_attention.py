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
from typing_extensions import override

from rehearsal.calibration.backend.parallelism.blockwise_attention import (
    AttentionTile,
    BlockwiseBackward,
    BlockwiseForward,
)


class AttentionRing(NamedTuple):
    """The context-parallel ranks that pass key-value blocks around.

    Fields:
        is_balanced: Whether each rank has one chunk from either end of the sequence.
    """

    group: dist.ProcessGroup
    is_causal: bool
    is_balanced: bool

    def get_tile(self, step: int, local_seq_len: int) -> AttentionTile | None:
        """Return what to compute of the block of the rank `step` before this; None if nothing."""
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
        group = self.group
        rank = self.group.rank()
        cp_size = self.group.size()
        send_buffer = values.contiguous()
        recv_buffer = torch.empty_like(send_buffer)
        dst_rank = (rank + direction) % cp_size
        src_rank = (rank - direction) % cp_size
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
        attention = BlockwiseForward(queries)
        last_step = ring.group.size() - 1
        ctx.ring = ring
        ctx.states = {}
        for step in range(last_step + 1):
            wait_for_block = ring.shift(kv_block, 1) if step < last_step else None
            if tile := ring.get_tile(step, queries.shape[2]):
                ctx.states[step] = attention.attend(kv_block, tile)
            if wait_for_block:
                kv_block = wait_for_block()
        output, total_lse = attention.finish()
        ctx.save_for_backward(queries, kv_block, output, total_lse)
        return output

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Return the gradients of the queries and of the local key-value block."""
        queries, kv_block, output, total_lse = ctx.saved_tensors
        ring: AttentionRing = ctx.ring
        attention = BlockwiseBackward(queries, output, total_lse, grad_output)
        previous_grads: list[Tensor] = []  # at most one: the previous step's
        for step in reversed(range(ring.group.size())):
            outgoing = [kv_block, *previous_grads] if step else previous_grads
            wait_for_block = ring.shift(torch.stack(outgoing), -1)
            grad_kv = torch.zeros_like(kv_block)
            if tile := ring.get_tile(step, queries.shape[2]):
                attention.write_kv_gradient(grad_kv, kv_block, tile, ctx.states[step])
            received = wait_for_block()
            if previous_grads:
                grad_kv += received[-1]
            kv_block = received[0]
            previous_grads = [grad_kv]
        return attention.finish(), previous_grads[0], None
