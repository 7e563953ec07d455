"""The parameter tensors of each operator, in torch's registration order.

Gradient buckets are cut between tensors, not between layers, so the individual tensor sizes matter.
"""

from __future__ import annotations

from math import prod
from typing import NamedTuple

from rehearsal.models.captured.operators import CapturedWithWeights
from rehearsal.models.elementwise.elementwise_functions import HeadGains, Normalisation
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.operators import (
    Convolution,
    Elementwise,
    Embedding,
    EmbeddingBag,
    Linear,
    LocallyConnected,
    Lstm,
    Operator,
)


class ParameterShape(NamedTuple):
    """The name and unsharded shape of a trainable tensor."""

    name: str
    shape: tuple[int, ...]

    @property
    def elements(self) -> int:
        """Number of elements in the unsharded tensor."""
        return prod(self.shape)


def operator_parameter_shapes(operator: Operator) -> tuple[ParameterShape, ...]:
    """Return the name and shape of an operator's trainable tensors, in registration order."""
    if not operator.parameters:  # frozen, or its weights are another operator's
        return ()
    if isinstance(operator, CapturedWithWeights):
        return tuple(ParameterShape("weight", shape) for shape in operator.shapes)
    match operator:
        case Linear():
            return _linear_parameters(operator)
        case ExpertLinear():
            shape = operator.num_experts, operator.in_features, operator.out_features
            bias = ParameterShape("bias", (operator.num_experts, operator.out_features))
            weight = ParameterShape("weight", shape)
            return (weight, bias) if operator.has_bias else (weight,)
        case Embedding() | EmbeddingBag():
            return (ParameterShape("weight", (operator.num_embeddings, operator.embedding_dim)),)
        case Convolution():
            return _convolution_parameters(operator)
        case LocallyConnected():
            fan_in = operator.channels_in * operator.window.size**2
            shape = operator.num_positions, fan_in, operator.channels_out
            return (ParameterShape("weight", shape),)
        case Lstm():
            return _lstm_parameters(operator)
        case Elementwise():
            return _elementwise_parameters(operator)
    return ()


def _linear_parameters(operator: Linear) -> tuple[ParameterShape, ...]:
    weight = ParameterShape("weight", (operator.out_features, operator.in_features))
    bias = ParameterShape("bias", (operator.out_features,))
    owned = (weight,) if operator.owns_weight else ()
    return (*owned, bias) if operator.bias else owned


def _convolution_parameters(operator: Convolution) -> tuple[ParameterShape, ...]:
    channels_per_group = operator.channels_in // operator.groups
    weight = ParameterShape(
        "weight", (operator.channels_out, channels_per_group, *operator.kernel_size)
    )
    bias = ParameterShape("bias", (operator.channels_out,))
    return (weight, bias) if operator.bias else (weight,)


def _lstm_parameters(operator: Lstm) -> tuple[ParameterShape, ...]:
    gate_features = 4 * operator.hidden_size
    return (
        ParameterShape("weight_ih_l0", (gate_features, operator.input_size)),
        ParameterShape("weight_hh_l0", (gate_features, operator.hidden_size)),
        ParameterShape("bias_ih_l0", (gate_features,)),
        ParameterShape("bias_hh_l0", (gate_features,)),
    )


def _elementwise_parameters(operator: Elementwise) -> tuple[ParameterShape, ...]:
    """Return the weight of an elementwise operator, and its bias if it has one."""
    match operator.function:
        case Normalisation(kind="rms", width=width):
            return (ParameterShape("weight", (width,)),)
        case HeadGains(head_dim=width):
            return ParameterShape("queries", (width,)), ParameterShape("keys", (width,))
        case None:
            return (ParameterShape("weight", (operator.parameters,)),)
    num_features = operator.parameters // 2
    return ParameterShape("weight", (num_features,)), ParameterShape("bias", (num_features,))
