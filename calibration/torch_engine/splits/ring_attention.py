"""Ring attention: keys and values pass from rank to rank, and no rank holds them all.

Each step runs a fused attention kernel on one block while the next block is in flight,
and merges the result by its log-sum-exp. No score matrix is stored. The backward pass
starts from the last block of the forward pass and turns the ring the other way. A
block's gradient follows it one step behind, and so arrives at its owner in the last
step. Of c ranks, forward makes c - 1 exchanges and backward c.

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

from rehearsal.calibration.devices import Attended, device_of

_ALIGNMENT = 8  # of the head dimension in fused kernels
_ALL = slice(None)


class Tile(NamedTuple):
    """The queries and keys of one step that the causal mask does not hide entirely."""

    queries: slice = _ALL
    keys: slice = _ALL
    is_causal: bool = False


class Ring(NamedTuple):
    """A rank's position among those that split the sequence.

    Fields:
        group: of these ranks.
        is_causal: whether a query sees no later key.
        is_balanced: whether each rank has one chunk from either end of the sequence.
    """

    group: dist.ProcessGroup
    is_causal: bool
    is_balanced: bool

    def tile(self, step: int, tokens: int) -> Tile | None:
        """What to compute in a forward step, of `tokens` per rank; None for nothing."""
        if not self.is_causal or not step:
            return Tile(is_causal=self.is_causal)
        is_from_lower_rank = step <= self.group.rank()
        if not self.is_balanced:
            return Tile() if is_from_lower_rank else None
        if is_from_lower_rank:
            return Tile(keys=slice(tokens // 2))
        return Tile(queries=slice(tokens // 2, None))

    def shift(self, values: Tensor, direction: int) -> Callable[[], Tensor]:
        """Start passing `values` on; the result waits for what arrives instead."""
        group, rank, size = self.group, self.group.rank(), self.group.size()
        sent = values.contiguous()
        received = torch.empty_like(sent)
        target, source = (rank + direction) % size, (rank - direction) % size
        # One batch: under NCCL, ranks that all send first would wait for each other.
        works = dist.batch_isend_irecv(
            [
                dist.P2POp(dist.isend, sent, group=group, group_peer=target),
                dist.P2POp(dist.irecv, received, group=group, group_peer=source),
            ]
        )

        def wait() -> Tensor:
            for work in works:
                work.wait()
            return received

        return wait


class AroundRing(torch.autograd.Function):
    """Attention over the blocks of all ranks, one after the other."""

    @staticmethod
    @override
    def forward(ctx: Any, queries: Tensor, block: Tensor, ring: Ring) -> Tensor:
        """Attention output; `block` has this rank's keys and values side by side."""
        device, last = device_of(queries.device), ring.group.size() - 1
        ctx.ring, ctx.states = ring, {}
        for step in range(last + 1):
            arriving = ring.shift(block, 1) if step < last else None
            if tile := ring.tile(step, queries.shape[2]):
                part, lse, ctx.states[step] = device.attention(
                    _heads(queries, block, tile),
                    is_causal=tile.is_causal,
                    scale=queries.shape[-1] ** -0.5,
                )
                if step == 0:
                    output, total = part.to(lse.dtype), lse.contiguous()
                else:
                    _merge(output[:, :, tile.queries], total[:, :, tile.queries], part, lse)
            if arriving:
                block = arriving()
        output = output[..., : block.shape[-1] - queries.shape[-1]].to(queries.dtype)
        ctx.save_for_backward(queries, block, output, total)
        return output

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Gradients of the queries and of this rank's own block."""
        queries, block, output, total = ctx.saved_tensors
        ring: Ring = ctx.ring
        device, width = device_of(queries.device), queries.shape[-1]
        of_queries = torch.zeros_like(queries, dtype=total.dtype)
        of_blocks: list[Tensor] = []  # that of the previous step's block, if any
        for step in reversed(range(ring.group.size())):
            leaving = [block, *of_blocks] if step else of_blocks
            arriving = ring.shift(torch.stack(leaving), -1)
            of_block = torch.zeros_like(block)
            if tile := ring.tile(step, queries.shape[2]):
                heads, rows = _heads(queries, block, tile), tile.queries
                padded = heads[0].shape[-1]
                merged = _padded(output[:, :, rows], padded)
                parts = device.attention_backward(
                    _padded(gradient[:, :, rows], padded),
                    heads,
                    Attended(merged, total[:, :, rows].contiguous(), ctx.states[step]),
                    is_causal=tile.is_causal,
                    scale=width**-0.5,
                )
                of_queries[:, :, rows] += parts[0][..., :width]
                both = parts[1][..., :width], parts[2][..., : output.shape[-1]]
                shared = torch.unflatten(torch.cat(both, -1), 1, (block.shape[1], -1))
                of_block[:, :, tile.keys] = shared.sum(2)
            arrived = arriving()
            if of_blocks:
                of_block += arrived[-1]
            block, of_blocks = arrived[0], [of_block]
        return of_queries.to(queries.dtype), of_blocks[0], None


def _merge(output: Tensor, total: Tensor, part: Tensor, lse: Tensor) -> None:
    """Add the attention over one more block to `output` and its log-sum-exp."""
    output += (lse - total).sigmoid()[..., None] * (part - output)
    total.copy_(total.logaddexp(lse))


def _heads(queries: Tensor, block: Tensor, tile: Tile) -> tuple[Tensor, Tensor, Tensor]:
    """Queries, keys and values of a tile, with equal head counts and dimensions."""
    copies = queries.shape[1] // block.shape[1]
    both = block[:, :, tile.keys].repeat_interleave(copies, dim=1)
    keys, values = both.tensor_split((queries.shape[-1],), dim=-1)
    width = -(-max(keys.shape[-1], values.shape[-1]) // _ALIGNMENT) * _ALIGNMENT
    own = queries[:, :, tile.queries]
    return _padded(own, width), _padded(keys, width), _padded(values, width)


def _padded(heads: Tensor, width: int) -> Tensor:
    missing = width - heads.shape[-1]
    return (functional.pad(heads, (0, missing)) if missing else heads).contiguous()
