"""Weight matrices and products of activations as torch modules.

Each is torch's own class where there is one, so that whatever splits those (DTensor)
splits these, and carries its row of the layer table as `operator`.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.modules.tensor_options import TensorOptions
from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.operators import BatchedProduct, Embedding, EmbeddingBag, Linear


class Matrix(nn.Linear):
    """A weight matrix; one that sees a single row a sample flattens its input."""

    def __init__(self, operator: Linear, place: TensorOptions) -> None:
        super().__init__(operator.inner, operator.columns, bias=operator.bias, **place._asdict())
        self.operator = operator

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        """X A + b."""
        rows = inputs.flatten(1) if self.operator.rows == 1 else inputs
        # Cast in this order, the bias gets its gradient first, as without autocast.
        weight = _cast(self.weight)
        bias = _cast(self.bias) if self.operator.bias else None
        return functional.linear(rows, weight, bias)


class Table(nn.Embedding):
    """A table of tokens; rows of `position embedding` and `token types` go by place.

    `positions` are the places of the tokens in their sample, None for all in order.
    """

    def __init__(self, operator: Embedding, place: TensorOptions) -> None:
        super().__init__(operator.entries, operator.width, **place._asdict())
        self.operator = operator
        self.positions: Tensor | None = None

    @override
    def forward(self, tokens: Tensor) -> Tensor:
        """Rows looked up."""
        if self.operator.name == "token types":
            tokens = torch.zeros_like(tokens)
        elif self.operator.name == "position embedding":
            tokens = places_of(tokens, self.positions).expand_as(tokens)
        # Autocast has no rule for lookups, and TP would reduce the rows in fp32.
        return functional.embedding(tokens, _cast(self.weight))


def _cast(parameter: Tensor) -> Tensor:
    """A parameter in the dtype of autocast, if that is enabled."""
    device = parameter.device.type
    if device == "meta" or not torch.is_autocast_enabled(device):
        return parameter
    return parameter.to(torch.get_autocast_dtype(device))


def places_of(tokens: Tensor, positions: Tensor | None) -> Tensor:
    """Places of tokens along dimension 1: as given, or in order."""
    if positions is not None:
        return positions
    return torch.arange(tokens.shape[1], device=tokens.device)


class Bag(nn.EmbeddingBag):
    """A table of which a sample reads a few rows and adds them up."""

    def __init__(self, operator: EmbeddingBag, place: TensorOptions) -> None:
        super().__init__(operator.entries, operator.width, mode="sum", **place._asdict())
        self.operator = operator


class Scores(nn.Module):
    """Q Kᵀ / sqrt(width) of every head."""

    def __init__(self, operator: BatchedProduct) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, heads: tuple[Tensor, Tensor, Tensor]) -> Tensor:
        """Scores, samples x heads x queries x keys."""
        queries, keys, _ = heads
        scale = 1 / math.sqrt(self.operator.inner)
        return torch.matmul(queries * scale, keys.transpose(-1, -2))


class Context(nn.Module):
    """P V of every head."""

    def __init__(self, operator: BatchedProduct) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, probabilities: Tensor, heads: tuple[Tensor, Tensor, Tensor]) -> Tensor:
        """Context, samples x heads x queries x width."""
        return torch.matmul(probabilities, heads[2])


class Square(nn.Module):
    """The products of all pairs of a sample's vectors."""

    def __init__(self, operator: BatchedProduct) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, vectors: Tensor) -> Tensor:
        """V Vᵀ."""
        return torch.bmm(vectors, vectors.transpose(1, 2))


class Routes(NamedTuple):
    """Where the rows of a batch go.

    Fields:
        order: copies of tokens, k in a row each, ordered by expert.
        weights: of every copy in that order.
        samples: of the batch [1].
    """

    order: Tensor
    weights: Tensor
    samples: int


class Experts(nn.Module):
    """One matrix an expert, over equal parts of the rows."""

    def __init__(self, operator: ExpertLinear, place: TensorOptions) -> None:
        super().__init__()
        shape = operator.experts, operator.inner, operator.columns
        self.weight = nn.Parameter(torch.empty(shape, **place._asdict()))
        self.operator = operator

    @override
    def forward(self, rows: Tensor) -> Tensor:
        """Rows of all experts, in their order, multiplied."""
        experts, inner, _ = self.weight.shape
        return torch.bmm(rows.view(experts, -1, inner), self.weight).flatten(0, 1)
