"""The torch module that executes each kind of operator."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch import nn

from rehearsal.calibration.backend.models import attention, convolutional, matmul, pointwise
from rehearsal.calibration.backend.models.tensor_options import TensorOptions
from rehearsal.models import operators
from rehearsal.models.attention_layers.attention_softmax import MaskedSoftmax
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.elementwise import elementwise_functions
from rehearsal.models.experts import moe


class UnsupportedOperatorError(ValueError):
    """An operator has no torch implementation. The message names it."""


class ModuleOptions(NamedTuple):
    """The device, dtype and dropout probability with which modules are built."""

    tensor_options: TensorOptions
    dropout: float


def _build_pool(function: elementwise_functions.Pool, options: ModuleOptions) -> nn.Module:
    if function.kind == "scaled":
        return convolutional.ScaledPoolModule(function, options.tensor_options)
    return convolutional.PoolModule(function)


ModuleFactory = Callable[[Any, ModuleOptions], nn.Module]
"""Builds the torch module for an operator or an elementwise function."""


def _with_parameters(module_class: Callable[[Any, TensorOptions], nn.Module]) -> ModuleFactory:
    return lambda spec, options: module_class(spec, options.tensor_options)


_OPERATOR_FACTORIES: Mapping[type, ModuleFactory] = {
    operators.Linear: _with_parameters(matmul.LinearModule),
    operators.Embedding: _with_parameters(matmul.EmbeddingModule),
    operators.EmbeddingBag: _with_parameters(matmul.EmbeddingBagModule),
    operators.BatchedMatmul: lambda spec, _: _MATMUL_MODULES[spec.name](spec),
    operators.Convolution: _with_parameters(convolutional.ConvolutionModule),
    operators.LocallyConnected: _with_parameters(convolutional.LocallyConnectedModule),
    operators.Lstm: _with_parameters(convolutional.LstmModule),
    moe.ExpertLinear: _with_parameters(matmul.ExpertLinearModule),
    moe.TokenExchange: lambda spec, _: _EXCHANGE_MODULES[spec.direction](spec),
    MaskedSoftmax: lambda spec, _: attention.MaskedSoftmaxModule(spec),
    FlashAttention: lambda spec, _: attention.FlashAttentionModule(spec),
}
_MATMUL_MODULES: Mapping[str, Callable[..., nn.Module]] = {
    "scores": matmul.AttentionScoresModule,
    "context": matmul.AttentionContextModule,
    "pairs": matmul.PairwiseDotModule,
}
"""Modules for matmuls of two activations, by operator name."""
_EXCHANGE_MODULES: Mapping[str, Callable[..., nn.Module]] = {
    "dispatch": pointwise.DispatchModule,
    "combine": pointwise.CombineModule,
}

_FUNCTION_FACTORIES: Mapping[type, ModuleFactory] = {
    elementwise_functions.Activation: lambda spec, _: pointwise.ActivationModule(spec),
    elementwise_functions.Gate: lambda spec, _: pointwise.SwiGluModule(spec.block_size),
    elementwise_functions.Normalisation: lambda spec, options: _NORM_MODULES[spec.kind](
        spec, options.tensor_options
    ),
    elementwise_functions.Addition: lambda spec, options: pointwise.AdditionModule(
        options.dropout if spec.has_dropout else 0.0
    ),
    elementwise_functions.Dropout: lambda spec, options: pointwise.DropoutModule(
        options.dropout, is_channelwise=spec.is_channelwise
    ),
    elementwise_functions.Routing: lambda spec, _: pointwise.BalancedRouter(spec),
    elementwise_functions.Identity: lambda _, __: nn.Identity(),
    elementwise_functions.Heads: lambda spec, _: attention.QkvLayout(spec),
    elementwise_functions.HeadNorm: lambda spec, _: attention.QkNorm(spec),
    elementwise_functions.HeadGains: _with_parameters(attention.QkNormWeights),
    elementwise_functions.LatentHeads: lambda spec, _: attention.MlaLayout(spec),
    elementwise_functions.JoinedHeads: lambda _, __: attention.MergeHeads(),
    elementwise_functions.Pool: _build_pool,
    elementwise_functions.Contrast: lambda spec, _: convolutional.ContrastNormModule(spec),
    elementwise_functions.Concatenation: lambda _, __: convolutional.ConcatenateModule(),
    elementwise_functions.Doubling: lambda _, __: convolutional.UpsampleModule(),
    elementwise_functions.Shift: lambda _, __: convolutional.ShiftModule(),
    elementwise_functions.Stack: lambda _, __: convolutional.StackModule(),
    elementwise_functions.Pairs: lambda _, __: convolutional.LowerTriangleModule(),
    elementwise_functions.Distances: lambda spec, _: convolutional.RbfOutputModule(
        spec.num_classes
    ),
}
_NORM_MODULES: Mapping[str, Callable[..., nn.Module]] = {
    "layer": pointwise.LayerNormModule,
    "rms": pointwise.RmsNormModule,
    "batch": convolutional.BatchNormModule,
    "instance": lambda _, __: convolutional.InstanceNormModule(),
}


def build_operator_module(operator: operators.Operator, options: ModuleOptions) -> nn.Module:
    """Build the torch module that executes `operator`."""
    if isinstance(operator, operators.Elementwise):
        operator_or_function: object = operator.function
        factories = _FUNCTION_FACTORIES
    else:
        operator_or_function = operator
        factories = _OPERATOR_FACTORIES
    if type(operator_or_function) not in factories:
        raise UnsupportedOperatorError(
            f"operator {operator.name!r} has no PyTorch implementation yet"
        )
    _check_balanced_experts(operator_or_function)
    return factories[type(operator_or_function)](operator_or_function, options)


def _check_balanced_experts(operator: object) -> None:
    """Raise unless a sample's routed tokens split evenly across the experts."""
    if not isinstance(operator, moe.ExpertLinear):
        return
    if operator.capacity_factor != 1:
        raise UnsupportedOperatorError(
            f"operator {operator.name!r}: capacity_factor {operator.capacity_factor} pads or"
            " drops tokens; real runs only support 1"
        )
    if operator.rows_per_sample % operator.num_experts:
        raise UnsupportedOperatorError(
            f"operator {operator.name!r}: the {operator.rows_per_sample} routed tokens of a sample"
            f" do not split evenly across {operator.num_experts} experts"
        )
