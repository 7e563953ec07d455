"""One row an operator of the layer table: the torch module that executes it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch import nn

from rehearsal.calibration.modules import attention, maps, pointwise, products
from rehearsal.calibration.modules.tensor_options import TensorOptions
from rehearsal.models import functions, mixture, operators
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.softmax import MaskedSoftmax


class Uncovered(ValueError):  # noqa: N818 - the builder covers no such model
    """A model with an operator that nothing executes yet; the message names both."""


class Recipe(NamedTuple):
    """How modules are made.

    Fields:
        place: device and format of the parameters.
        dropout: probability where the table has a dropout [1].
    """

    place: TensorOptions
    dropout: float


def _pool(function: functions.Pool, recipe: Recipe) -> nn.Module:
    if function.kind == "scaled":
        return maps.ScaledPool(function, recipe.place)
    return maps.Pooled(function)


Maker = Callable[[Any, Recipe], nn.Module]
"""From a record of `models` to its torch module."""

_OPERATORS: Mapping[type, Maker] = {
    operators.Linear: lambda record, recipe: products.Matrix(record, recipe.place),
    operators.Embedding: lambda record, recipe: products.Table(record, recipe.place),
    operators.EmbeddingBag: lambda record, recipe: products.Bag(record, recipe.place),
    operators.BatchedProduct: lambda record, _: _PRODUCTS[record.name](record),
    operators.Convolution: lambda record, recipe: maps.Filters(record, recipe.place),
    operators.LocallyConnected: lambda record, recipe: maps.LocalFilters(record, recipe.place),
    operators.Lstm: lambda record, recipe: maps.Recurrent(record, recipe.place),
    mixture.ExpertLinear: lambda record, recipe: products.Experts(record, recipe.place),
    mixture.TokenExchange: lambda record, _: _EXCHANGES[record.direction](record),
    MaskedSoftmax: lambda record, _: attention.Softmax(record),
    FlashAttention: lambda record, _: attention.Flash(record),
}
_PRODUCTS: Mapping[str, Callable[..., nn.Module]] = {
    "scores": products.Scores,
    "context": products.Context,
    "pairs": products.Square,
}
"""Products of two activations by their names in the layer table."""
_EXCHANGES: Mapping[str, Callable[..., nn.Module]] = {
    "dispatch": pointwise.Dispatch,
    "combine": pointwise.Combine,
}

_FUNCTIONS: Mapping[type, Maker] = {
    functions.Activation: lambda record, _: pointwise.Activate(record),
    functions.Gate: lambda record, _: pointwise.Gated(record.block),
    functions.Normalisation: lambda record, recipe: _NORMS[record.kind](record, recipe.place),
    functions.Addition: lambda record, recipe: pointwise.Sum(recipe.dropout * record.has_dropout),
    functions.Dropout: lambda record, recipe: pointwise.Dropped(
        recipe.dropout, of_maps=record.of_maps
    ),
    functions.Routing: lambda record, _: pointwise.Route(record),
    functions.Identity: lambda _, __: nn.Identity(),
    functions.Heads: lambda record, _: attention.HeadLayout(record),
    functions.HeadNorm: lambda record, _: attention.HeadNormed(record),
    functions.HeadGains: lambda record, recipe: attention.HeadGained(record, recipe.place),
    functions.LatentHeads: lambda record, _: attention.LatentLayout(record),
    functions.JoinedHeads: lambda _, __: attention.JoinHeads(),
    functions.Pool: _pool,
    functions.Contrast: lambda record, _: maps.Contrasted(record),
    functions.Concatenation: lambda _, __: maps.Joined(),
    functions.Doubling: lambda _, __: maps.Doubled(),
    functions.Shift: lambda _, __: maps.Shifted(),
    functions.Stack: lambda _, __: maps.Stacked(),
    functions.Pairs: lambda _, __: maps.PairsPicked(),
    functions.Distances: lambda record, _: maps.Compared(record.classes),
}
_NORMS: Mapping[str, Callable[..., nn.Module]] = {
    "layer": pointwise.LayerNormed,
    "rms": pointwise.RmsNormed,
    "batch": maps.BatchNormed,
    "instance": lambda _, __: maps.InstanceNormed(),
}


def module_of(operator: operators.Operator, recipe: Recipe) -> nn.Module:
    """Module that executes `operator`."""
    if isinstance(operator, operators.Elementwise):
        record: object = operator.function
        makers = _FUNCTIONS
    else:
        record, makers = operator, _OPERATORS
    if type(record) not in makers:
        raise Uncovered(f"operator {operator.name!r} has no PyTorch implementation yet")
    _refuse_unbalanced(record)
    return makers[type(record)](record, recipe)


def _refuse_unbalanced(record: object) -> None:
    """Refuse experts whose parts of a sample's rows are not equal and whole."""
    if not isinstance(record, mixture.ExpertLinear):
        return
    if record.capacity != 1:
        raise Uncovered(
            f"operator {record.name!r}: capacity_factor {record.capacity} pads or"
            " drops tokens; real runs only support 1"
        )
    if record.rows % record.experts:
        raise Uncovered(
            f"operator {record.name!r}: the {record.rows} routed tokens of a sample"
            f" do not split evenly across {record.experts} experts"
        )
