"""Torch modules for linear layers, embeddings, attention matmuls and experts.

Each subclasses torch's own module where there is one, so that DTensor can shard it. Each stores the
operator that it executes as `operator`.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.backend.models.tensor_options import TensorOptions
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.operators import BatchedMatmul, Embedding, EmbeddingBag, Linear


class LinearModule(nn.Linear):
    """A linear layer, which flattens its input if it has one row per sample."""

    def __init__(self, operator: Linear, tensor_options: TensorOptions) -> None:
        super().__init__(
            operator.in_features,
            operator.out_features,
            bias=operator.bias,
            **tensor_options._asdict(),
        )
        self.operator = operator

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        is_one_token = inputs.shape[1:-1] == (1,)
        is_flattened = self.operator.rows_per_sample == 1 and not is_one_token
        flat_inputs = inputs.flatten(1) if is_flattened else inputs
        # Cast in this order, the bias gets its gradient first, as without autocast.
        weight = _cast_for_autocast(self.weight)
        bias = _cast_for_autocast(self.bias) if self.operator.bias else None
        return functional.linear(flat_inputs, weight, bias)


class EmbeddingModule(nn.Embedding):
    """A token, position or token-type embedding, depending on the operator's name.

    `positions` holds the sequence positions of the tokens; None for the full sequence.
    """

    def __init__(self, operator: Embedding, tensor_options: TensorOptions) -> None:
        super().__init__(
            operator.num_embeddings, operator.embedding_dim, **tensor_options._asdict()
        )
        self.operator = operator
        self.positions: Tensor | None = None

    @override
    def forward(self, tokens: Tensor) -> Tensor:
        if self.operator.name == "token types":
            tokens = torch.zeros_like(tokens)
        elif self.operator.name == "position embedding":
            tokens = get_position_ids(tokens, self.positions).expand_as(tokens)
        # Autocast has no rule for lookups, and TP would reduce the rows in fp32.
        return functional.embedding(tokens, _cast_for_autocast(self.weight))


def _cast_for_autocast(parameter: Tensor) -> Tensor:
    """Return a parameter in the autocast dtype, if autocast is enabled."""
    device = parameter.device.type
    if device == "meta" or not torch.is_autocast_enabled(device):
        return parameter
    return parameter.to(torch.get_autocast_dtype(device))


def get_position_ids(tokens: Tensor, positions: Tensor | None) -> Tensor:
    """Return `positions`, or by default the indices along dimension 1."""
    if positions is not None:
        return positions
    return torch.arange(tokens.shape[1], device=tokens.device)


class EmbeddingBagModule(nn.EmbeddingBag):
    """An embedding table whose lookups are summed per sample."""

    def __init__(self, operator: EmbeddingBag, tensor_options: TensorOptions) -> None:
        super().__init__(
            operator.num_embeddings, operator.embedding_dim, mode="sum", **tensor_options._asdict()
        )
        self.operator = operator


class AttentionScoresModule(nn.Module):
    """Q Kᵀ / sqrt(head_dim) for every head."""

    def __init__(self, operator: BatchedMatmul) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, qkv: tuple[Tensor, Tensor, Tensor]) -> Tensor:
        """Return the scores, of shape (batch, heads, queries, keys)."""
        queries, keys, _ = qkv
        scale = 1 / math.sqrt(self.operator.inner)
        return torch.matmul(queries * scale, keys.transpose(-1, -2))


class AttentionContextModule(nn.Module):
    """The matmul of attention probabilities and values."""

    def __init__(self, operator: BatchedMatmul) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, probabilities: Tensor, qkv: tuple[Tensor, Tensor, Tensor]) -> Tensor:
        """Return the attention output, of shape (batch, heads, queries, head_dim)."""
        return torch.matmul(probabilities, qkv[2])


class PairwiseDotModule(nn.Module):
    """The dot products of all pairs of a sample's vectors."""

    def __init__(self, operator: BatchedMatmul) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, vectors: Tensor) -> Tensor:
        """Return each sample's matrix of pairwise dot products, (batch, vectors, vectors)."""
        return torch.bmm(vectors, vectors.transpose(1, 2))


class TokenRoutes(NamedTuple):
    """The routing of a batch's tokens to experts.

    Fields:
        order: The permutation that sorts the top-k copies of all tokens by expert.
        weights: The routing weights, in sorted order.
    """

    order: Tensor
    weights: Tensor
    batch_size: int


class ExpertLinearModule(nn.Module):
    """The experts' linear layers, each applied to an equal share of the routed tokens."""

    def __init__(self, operator: ExpertLinear, tensor_options: TensorOptions) -> None:
        super().__init__()
        shape = operator.num_experts, operator.in_features, operator.out_features
        self.weight = nn.Parameter(torch.empty(shape, **tensor_options._asdict()))
        self.operator = operator

    @override
    def forward(self, rows: Tensor) -> Tensor:
        """Multiply tokens that are sorted by expert with their experts' weights."""
        num_experts, in_features, _ = self.weight.shape
        return torch.bmm(rows.view(num_experts, -1, in_features), self.weight).flatten(0, 1)
