"""Core attention and the QKV layout as torch modules.

No module stores the number of heads, so a TP rank runs the same module on its shard.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.backend.models.matmul import get_position_ids
from rehearsal.calibration.backend.models.tensor_options import TensorOptions
from rehearsal.models.attention_layers.attention_softmax import MaskedSoftmax
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.elementwise.elementwise_functions import (
    HeadGains,
    HeadNorm,
    Heads,
    LatentHeads,
)

ROTARY_BASE = 10_000.0
"""RoPE's theta, from Su et al., arXiv:2104.09864 (from memory)."""

QkvTensors = tuple[Tensor, Tensor, Tensor]
"""Queries, keys and values, each of shape (batch, heads, tokens, head_dim)."""


class Rope:
    """Rotates the first `width` features of heads of the shape (batch, tokens, heads, head_dim).

    Queries and keys share the angles, and each takes three kernels per pass, as predicted.
    """

    def __init__(self, positions: Tensor, width: int, dtype: torch.dtype) -> None:
        half = width // 2
        exponents = torch.arange(half, device=positions.device, dtype=torch.float32) / half
        frequencies = ROTARY_BASE**-exponents
        # The sine is odd, so negative angles give the first half its sign.
        angles = positions[:, None, None] * torch.cat((-frequencies, frequencies))
        self._cosine = angles.cos().to(dtype)
        self._sine = angles.sin().to(dtype)

    def rotate(self, heads: Tensor) -> Tensor:
        """Return the heads with each feature of the first half paired with one of the second."""
        width = self._cosine.shape[-1]
        if width < heads.shape[-1]:
            rotated, kept = heads.split([width, heads.shape[-1] - width], dim=-1)
            return torch.cat((self.rotate(rotated), kept), dim=-1)
        return torch.addcmul(heads * self._cosine, heads.roll(width // 2, -1), self._sine)


class QkvLayout(nn.Module):
    """Splits a fused QKV projection into heads, and applies RoPE."""

    def __init__(self, function: Heads) -> None:
        super().__init__()
        self.function = function
        self.positions: Tensor | None = None

    @override
    def forward(self, qkv: Tensor) -> QkvTensors:
        """Split the fused QKV projection into this rank's query, key and value heads."""
        function = self.function
        heads_per_group = function.heads_per_group
        groups = torch.unflatten(qkv, -1, (-1, heads_per_group + 2, function.head_dim))
        # The backward pass of a split is one kernel, and that of three slices eight.
        parts = groups.split([heads_per_group, 1, 1], dim=-2)
        queries, keys, values = (part.flatten(2, 3) for part in parts)
        if function.is_rotary:
            width = 2 * round(function.rotary_fraction * (function.head_dim // 2))
            rope = Rope(get_position_ids(qkv, self.positions), width, qkv.dtype)
            queries = rope.rotate(queries)
            keys = rope.rotate(keys)
        if heads_per_group > 1:
            keys = keys.repeat_interleave(heads_per_group, dim=2)
            values = values.repeat_interleave(heads_per_group, dim=2)
        return queries.transpose(1, 2), keys.transpose(1, 2), values.transpose(1, 2)


class MlaLayout(nn.Module):
    """Assembles the queries, keys and values of multi-head latent attention."""

    def __init__(self, function: LatentHeads) -> None:
        super().__init__()
        self.function = function
        self.positions: Tensor | None = None

    @override
    def forward(self, queries: Tensor, keys_values: Tensor, down_projection: Tensor) -> QkvTensors:
        """Assemble this rank's query, key and value heads from the MLA projections."""
        nope_dim = self.function.qk_nope_head_dim
        rope_dim = self.function.qk_rope_head_dim
        v_dim = self.function.v_head_dim
        rope = Rope(get_position_ids(queries, self.positions), rope_dim, queries.dtype)
        query_heads = torch.unflatten(queries, -1, (-1, nope_dim + rope_dim))
        kv_heads = torch.unflatten(keys_values, -1, (-1, nope_dim + v_dim))
        shared_rope_key = rope.rotate(down_projection[..., None, -rope_dim:])
        shared_rope_key = shared_rope_key.expand(-1, -1, query_heads.shape[2], -1)
        rope_queries = rope.rotate(query_heads[..., nope_dim:])
        q = torch.cat((query_heads[..., :nope_dim], rope_queries), dim=-1)
        k = torch.cat((kv_heads[..., :nope_dim], shared_rope_key), dim=-1)
        v = kv_heads[..., nope_dim:]
        return q.transpose(1, 2), k.transpose(1, 2), v.transpose(1, 2)


class MergeHeads(nn.Module):
    """Concatenates the attention heads of each token."""

    @override
    def forward(self, context: Tensor) -> Tensor:
        """Merge (batch, heads, tokens, head_dim) into (batch, tokens, heads · head_dim)."""
        return context.transpose(1, 2).flatten(2)


class QkNorm(nn.Module):
    """Per-head RMSNorm of queries and keys, which leaves the values unchanged."""

    def __init__(self, function: HeadNorm) -> None:
        super().__init__()
        self.function = function
        self.slots_per_group = function.heads_per_group + 2

    @override
    def forward(self, qkv: Tensor) -> Tensor:
        """Return the fused QKV tensor with normalised queries and keys."""
        head_dim = self.function.head_dim
        groups = torch.unflatten(qkv, -1, (-1, self.slots_per_group, head_dim))
        normalised = functional.rms_norm(groups[..., :-1, :], (head_dim,))
        return torch.cat((normalised, groups[..., -1:, :]), dim=-2).flatten(-3)


class QkNormWeights(nn.Module):
    """The weights of `QkNorm`, which are replicated on all TP ranks."""

    def __init__(self, function: HeadGains, tensor_options: TensorOptions) -> None:
        super().__init__()
        self.slots_per_group = function.heads_per_group + 2
        self.queries = nn.Parameter(torch.empty(function.head_dim, **tensor_options._asdict()))
        self.keys = nn.Parameter(torch.empty(function.head_dim, **tensor_options._asdict()))

    @override
    def forward(self, qkv: Tensor) -> Tensor:
        """Return the fused QKV tensor with scaled queries and keys."""
        head_dim = self.queries.shape[0]
        groups = torch.unflatten(qkv, -1, (-1, self.slots_per_group, head_dim))
        scaled = (
            groups[..., :-2, :] * self.queries,
            groups[..., -2:-1, :] * self.keys,
            groups[..., -1:, :],
        )
        return torch.cat(scaled, dim=-2).flatten(-3)


class MaskedSoftmaxModule(nn.Module):
    """The masked softmax over attention scores."""

    def __init__(self, operator: MaskedSoftmax) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, scores: Tensor) -> Tensor:
        """Return the attention probabilities."""
        if self.operator.is_causal:
            mask_shape = scores.shape[-2:]
            causal_mask = torch.ones(mask_shape, dtype=torch.bool, device=scores.device).triu(1)
            scores = scores.masked_fill(causal_mask, float("-inf"))
        return scores.softmax(-1)


class FlashAttentionModule(nn.Module):
    """Fused attention through `scaled_dot_product_attention`."""

    def __init__(self, operator: FlashAttention) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, qkv: QkvTensors) -> Tensor:
        """Return the attention output, of shape (batch, heads, tokens, head_dim)."""
        queries, keys, values = qkv
        return functional.scaled_dot_product_attention(
            queries, keys, values, is_causal=self.operator.is_causal
        )
