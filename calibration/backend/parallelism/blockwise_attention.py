"""Attention of local queries to one block of keys and values at a time.

A block is one context-parallel rank's keys and values, concatenated along the head dimension. Each
takes one fused kernel, and the results are merged by their log-sum-exp. No mask is built: the parts
of a block that a causal mask would hide are not computed.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from rehearsal.calibration.devices import AttentionOutput, get_device

_HEAD_DIM_ALIGNMENT = 8  # required by fused kernels
_ALL = slice(None)


class AttentionTile(NamedTuple):
    """The query and key ranges of one block that the causal mask does not fully hide."""

    queries: slice = _ALL
    keys: slice = _ALL
    is_causal: bool = False


class BlockwiseForward:
    """Accumulates the attention output over blocks, of which the first must cover all queries."""

    def __init__(self, queries: Tensor) -> None:
        self._queries = queries
        self._merged: tuple[Tensor, Tensor] | None = None
        self._value_dim = 0

    def attend(self, kv_block: Tensor, tile: AttentionTile) -> tuple[Any, ...]:
        """Merge in the attention to one block; return the kernel's state for the backward pass."""
        queries = self._queries
        block_output, lse, kernel_state = get_device(queries.device).attention(
            _prepare_qkv(queries, kv_block, tile),
            is_causal=tile.is_causal,
            scale=queries.shape[-1] ** -0.5,  # the default would use the padded head dimension
        )
        if self._merged is None:
            self._merged = block_output.to(lse.dtype), lse.contiguous()
            self._value_dim = kv_block.shape[-1] - queries.shape[-1]
        else:
            output, total_lse = (tensor[:, :, tile.queries] for tensor in self._merged)
            merge_block_output(output, total_lse, block_output, lse)
        return kernel_state

    def finish(self) -> tuple[Tensor, Tensor]:
        """Return the output and the log-sum-exp over all blocks."""
        assert self._merged is not None, "every rank attends to its own block"
        output, total_lse = self._merged
        return output[..., : self._value_dim].to(self._queries.dtype), total_lse


class BlockwiseBackward:
    """Computes each block's gradient, and accumulates that of the queries."""

    def __init__(self, queries: Tensor, output: Tensor, lse: Tensor, grad_output: Tensor) -> None:
        """Take the results of `BlockwiseForward.finish`, and the output's gradient."""
        self._queries = queries
        self._output = output
        self._lse = lse
        self._grad_output = grad_output
        self._grad_queries = torch.zeros_like(queries, dtype=lse.dtype)

    def write_kv_gradient(
        self, grad_kv: Tensor, kv_block: Tensor, tile: AttentionTile, kernel_state: tuple[Any, ...]
    ) -> None:
        """Write a block's gradient into the tile's keys of `grad_kv`."""
        queries = self._queries
        rows = tile.queries
        qkv = _prepare_qkv(queries, kv_block, tile)
        head_dim = queries.shape[-1]
        output = _pad_head_dim(self._output[:, :, rows], qkv[0].shape[-1])
        grad_output = _pad_head_dim(self._grad_output[:, :, rows], qkv[0].shape[-1])
        grads = get_device(queries.device).attention_backward(
            grad_output,
            qkv,
            AttentionOutput(output, self._lse[:, :, rows].contiguous(), kernel_state),
            is_causal=tile.is_causal,
            scale=head_dim**-0.5,
        )
        self._grad_queries[:, :, rows] += grads[0][..., :head_dim]
        grad_key_value = grads[1][..., :head_dim], grads[2][..., : self._output.shape[-1]]
        # Sum over the query heads that share a key-value head (GQA).
        grad_by_kv_head = torch.unflatten(torch.cat(grad_key_value, -1), 1, (kv_block.shape[1], -1))
        grad_kv[:, :, tile.keys] = grad_by_kv_head.sum(2)

    def finish(self) -> Tensor:
        """Return the gradient of the queries."""
        return self._grad_queries.to(self._queries.dtype)


def merge_block_output(
    output: Tensor, total_lse: Tensor, block_output: Tensor, lse: Tensor
) -> None:
    """Add the attention over one more block to `output` and its log-sum-exp."""
    # sigmoid(lse - total) is the share of the new block in the merged softmax.
    output += (lse - total_lse).sigmoid()[..., None] * (block_output - output)
    total_lse.copy_(total_lse.logaddexp(lse))


def _prepare_qkv(
    queries: Tensor, kv_block: Tensor, tile: AttentionTile
) -> tuple[Tensor, Tensor, Tensor]:
    """Slice Q, K and V for one tile, repeating KV heads and padding the head dimension."""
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
