"""The torch module that executes each kind of operator."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch import nn

from rehearsal.calibration.modules import attention, convolutional, matmul, pointwise
from rehearsal.calibration.modules.tensor_options import TensorOptions
from rehearsal.models import functions, moe, operators
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.softmax import MaskedSoftmax


class UnsupportedOperatorError(ValueError):
    """An operator has no torch implementation. The message names it."""


class ModuleOptions(NamedTuple):
    """The device, dtype and dropout probability with which modules are built."""

    tensor_options: TensorOptions
    dropout: float


def _build_pool(function: functions.Pool, options: ModuleOptions) -> nn.Module:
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
    functions.Activation: lambda spec, _: pointwise.ActivationModule(spec),
    functions.Gate: lambda spec, _: pointwise.SwiGluModule(spec.block_size),
    functions.Normalisation: lambda spec, options: _NORM_MODULES[spec.kind](
        spec, options.tensor_options
    ),
    functions.Addition: lambda spec, options: pointwise.AdditionModule(
        options.dropout * spec.has_dropout
    ),
    functions.Dropout: lambda spec, options: pointwise.DropoutModule(
        options.dropout, is_channelwise=spec.is_channelwise
    ),
    functions.Routing: lambda spec, _: pointwise.BalancedRouter(spec),
    functions.Identity: lambda _, __: nn.Identity(),
    functions.Heads: lambda spec, _: attention.QkvLayout(spec),
    functions.HeadNorm: lambda spec, _: attention.QkNorm(spec),
    functions.HeadGains: _with_parameters(attention.QkNormWeights),
    functions.LatentHeads: lambda spec, _: attention.MlaLayout(spec),
    functions.JoinedHeads: lambda _, __: attention.MergeHeads(),
    functions.Pool: _build_pool,
    functions.Contrast: lambda spec, _: convolutional.ContrastNormModule(spec),
    functions.Concatenation: lambda _, __: convolutional.ConcatenateModule(),
    functions.Doubling: lambda _, __: convolutional.UpsampleModule(),
    functions.Shift: lambda _, __: convolutional.ShiftModule(),
    functions.Stack: lambda _, __: convolutional.StackModule(),
    functions.Pairs: lambda _, __: convolutional.LowerTriangleModule(),
    functions.Distances: lambda spec, _: convolutional.RbfOutputModule(spec.num_classes),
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
        spec: object = operator.function
        factories = _FUNCTION_FACTORIES
    else:
        spec, factories = operator, _OPERATOR_FACTORIES
    if type(spec) not in factories:
        raise UnsupportedOperatorError(
            f"operator {operator.name!r} has no PyTorch implementation yet"
        )
    _check_balanced_experts(spec)
    return factories[type(spec)](spec, options)


def _check_balanced_experts(spec: object) -> None:
    """Raise unless a sample's routed tokens split evenly across the experts."""
    if not isinstance(spec, moe.ExpertLinear):
        return
    if spec.capacity_factor != 1:
        raise UnsupportedOperatorError(
            f"operator {spec.name!r}: capacity_factor {spec.capacity_factor} pads or"
            " drops tokens; real runs only support 1"
        )
    if spec.rows_per_sample % spec.num_experts:
        raise UnsupportedOperatorError(
            f"operator {spec.name!r}: the {spec.rows_per_sample} routed tokens of a sample"
            f" do not split evenly across {spec.num_experts} experts"
        )
