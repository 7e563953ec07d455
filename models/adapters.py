"""Adapters that learn instead of the network (LoRA).

Beside each matrix of a block, or that of queries, keys and values alone, of n x m
numbers, two narrow ones add to its result:
x A B, with r (n + m) numbers that learn. All else is frozen: it has no gradient, no
state of an optimizer and sends nothing; gradients still go back through it.

A tensor split divides A or B as it divides the matrix.

x A B is scaled, then added, and back at the input the gradients of both ways are added:
three passes of their own, unless torch.compile joins them with others.

Limits: experts and routers have no adapters; norms between products keep their cost.

Source: Hu et al., LoRA, arXiv:2106.09685, section 4.1, from memory; for passes,
huggingface/peft, `src/peft/tuners/lora/layer.py`, `Linear.forward`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Literal

from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import (
    Elementwise,
    Embedding,
    Linear,
    Operator,
    Split,
)

Matrices = Literal["all", "qkv"]
"""Of a block, those that adapters stand beside."""


def with_adapters(
    model: Model, rank: int, matrices: Matrices = "all", *, is_compiled: bool = False
) -> Model:
    """The network with adapters of a rank in all blocks, frozen but for them.

    Args:
        model: that is frozen.
        rank: of each adapter [1].
        matrices: that have one.
        is_compiled: whether torch.compile joins what is between products.

    Raises:
        ValueError: it has no matrices in blocks; the message begins with the key.
    """
    kinds = dict.fromkeys(model.layers)
    layers = {
        layer: _adapted(layer, rank, matrices, is_compiled=is_compiled)
        for layer in kinds
    }
    adapted = replace(model, layers=tuple(layers[layer] for layer in model.layers))
    if model.attention == "none" or not adapted.parameters:
        raise ValueError(
            (f"adapter_rank: LoRA is supported only for transformers, not {model.name}")
            if matrices == "all"
            else (
                f"adapter_matrices: {model.name} has no such linear layer for LoRA to"
                " target"
            )
        )
    return adapted


def _adapted(
    layer: Layer, rank: int, matrices: Matrices, *, is_compiled: bool
) -> Layer:
    operators: list[Operator] = []
    for operator in layer.operators:
        operators.append(_frozen(operator))
        if (
            isinstance(operator, Linear)
            and layer.role == "block"
            and operator.split in {Split.COLUMN, Split.ROW}
            and matrices in {"all", operator.name}
        ):
            operators += _adapter(operator, rank)
            operators += _sums(operator, is_compiled=is_compiled)
    held = tuple(operator for operator in layer.operators if operator.parameters)
    return replace(layer, operators=tuple(operators), frozen=held, tied_to=None)


def _frozen(operator: Operator) -> Operator:
    match operator:
        case Linear() | ExpertLinear() | Embedding():
            return replace(operator, is_frozen=True)
        case Elementwise():
            return replace(operator, parameters=0)
    return operator


def _adapter(matrix: Linear, rank: int) -> Iterator[Operator]:
    """Both narrow matrices beside a wide one."""
    rows, is_column = matrix.rows, matrix.split is Split.COLUMN
    down = Linear(f"{matrix.name} adapter down", rows, matrix.inner, rank, bias=False)
    up = Linear(f"{matrix.name} adapter up", rows, rank, matrix.columns, bias=False)
    yield down if is_column else replace(down, split=Split.ROW)
    yield replace(up, split=Split.COLUMN) if is_column else up


def _sums(matrix: Linear, *, is_compiled: bool) -> Iterator[Operator]:
    """What joins the two ways through a wide matrix: their results, their gradients."""
    rows, is_column = matrix.rows, matrix.split is Split.COLUMN
    result, source = (Split.INNER, Split.NONE)[:: 1 if is_column else -1]
    scaled = 0.0 if is_compiled else 4.0 * rows * matrix.columns
    yield Elementwise(
        f"{matrix.name} adapter sum",
        forward_bytes=6.0 * rows * matrix.columns + scaled,
        backward_bytes=scaled,
        split=result,
        launches=(1, 0) if is_compiled else (2, 1),
    )
    if not is_compiled:
        yield Elementwise(
            f"{matrix.name} adapter gradient",
            forward_bytes=0.0,
            backward_bytes=6.0 * rows * matrix.inner,
            split=source,
            launches=(0, 1),
        )
