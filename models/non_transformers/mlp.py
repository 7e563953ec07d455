"""Multilayer perceptrons with ReLU activations.

For tensor parallelism, pairs of layers are column- and row-parallel, as in Megatron's MLP. The last
of an odd number of layers is replicated.

Limits: a pipeline can be split inside a pair. `output_elements` is then the unsharded activation,
although a TP rank holds only its shard.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from rehearsal.models.elementwise.elementwise_functions import Activation
from rehearsal.models.model import Layer, Model
from rehearsal.models.non_transformers.cross_entropy import build_cross_entropy
from rehearsal.models.operators import Elementwise, Linear, Operator, Split


def build_mlp(widths: Sequence[int] = (784, 512, 10), name: str = "mlp") -> Model:
    """Build an MLP from `widths[0]` inputs to `widths[-1]` classes."""
    _check_widths(widths)
    num_matrices = len(widths) - 1
    layers: list[Layer] = []
    for layer_number, (in_features, out_features) in enumerate(pairwise(widths), start=1):
        layer_name = f"fc{layer_number}"
        split = _tensor_parallel_split(layer_number, num_matrices)
        linear = Linear(
            layer_name,
            1,
            in_features,
            out_features,
            split=split,
            needs_input_gradient=layer_number > 1,
        )
        is_last = layer_number == num_matrices
        activation_or_loss = (
            build_cross_entropy("cross entropy", out_features)
            if is_last
            else _build_relu(f"{layer_name} relu", out_features, split)
        )
        operators: tuple[Operator, ...] = (linear, activation_or_loss)
        layers.append(Layer(layer_name, operators, out_features))
    return Model(name, tuple(layers), 1, family="mlp")


def _check_widths(widths: Sequence[int]) -> None:
    if len(widths) < 2:
        raise ValueError(f"widths: {list(widths)} needs at least an input and an output width")
    for position, width in enumerate(widths):
        if width < 1:
            raise ValueError(f"widths: {width} at position {position} is below 1")


def _tensor_parallel_split(layer_number: int, num_matrices: int) -> Split:
    """Return whether an MLP layer (from 1) is column-parallel, row-parallel or replicated."""
    if layer_number == num_matrices and num_matrices % 2:
        return Split.NONE
    return Split.COLUMN if layer_number % 2 else Split.ROW


def _build_relu(name: str, elements: int, split: Split) -> Elementwise:
    """Build an in-place ReLU, whose output the next linear layer saves."""
    return Elementwise(
        name,
        forward_bytes=4.0 * elements,
        backward_bytes=6.0 * elements,
        split=Split.INNER if split is Split.COLUMN else Split.NONE,
        function=Activation("relu"),
    )
