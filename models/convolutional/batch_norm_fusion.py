"""Fusion of batch norms with their neighbouring operators.

By default, each batch norm, ReLU and residual addition is a kernel. `model.kernels` selects a
fusion:

* `fused-norm`: cuDNN's batch norm also adds the shortcut and applies the ReLU.
* `fused-statistics`: in addition, the preceding convolution computes the statistics.
* `compiled` (torch.compile, XLA): as `fused-norm`, and gradient sums and convolution biases are
  fused into their consumers. A norm computes its statistics one after the other, which takes one
  more pass in each direction.

Fused operators stay in the layer, so that it can be executed, but launch nothing. The norm takes
over their remaining memory traffic.

Source: cuDNN's `cudnnBatchNormOps_t` and `cudnnFusedOps_t`, from memory; NVIDIA's MXNet models
`resnet-v1b-fl` and `resnet-v1b-stats-fl` for MLPerf use them (mlcommons/training_results_v4.0 and
others' configurations). Bytes are counted here. The two extra passes match ResNet-50 and
ResNeXt-101 under XLA on V100 and A100, which take nearly as long as under PyTorch.

Limits: the one-bit ReLU mask is free.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Literal, cast, get_args

from rehearsal.models.dataflow import PREVIOUS_OUTPUT
from rehearsal.models.elementwise.elementwise_functions import Pool, function_label
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Convolution, Elementwise, Operator

NormKernels = Literal["eager", "fused-norm", "fused-statistics", "compiled"]
NORM_KERNELS: tuple[NormKernels, ...] = get_args(NormKernels)
_NORM = "batch normalisation"
_RELU = "relu activation"
_ADDITION = "addition"
_EXTRA_NORM_PASSES = {"fused-statistics": (-1, 0), "compiled": (1, 1)}  # forward, backward


def fuse_batch_norms(model: Model, kernels: NormKernels) -> Model:
    """Return the model with batch norms fused with adjacent operators, per backend `kernels`."""
    if kernels == "eager":
        return model
    return model.map_layers(lambda layer: _fuse_layer(layer, kernels))


def fuse_norms_into_convolutions(model: Model) -> Model:
    """Return the model with batch norms fused into convolutions, as XLA does on a TPU.

    XLA fuses elementwise operators into the adjacent convolutions. A norm then needs no pass of its
    own in forward. Backward needs one pass for the reductions, and one read of the input for each
    convolution that consumes its gradient.

    Source: the performance guide of tensorflow/tpu, from memory; the passes are counted here.
    """
    return model.map_layers(_fuse_layer_into_convolutions)


def _fuse_layer_into_convolutions(layer: Layer) -> Layer:
    operators = (
        _add_memory_passes(op, forward=-4, backward=-3) if _has_function(op, _NORM) else op
        for op in layer.operators
    )
    return replace(layer, operators=tuple(operators))


def _fuse_layer(layer: Layer, kernels: NormKernels) -> Layer:
    """Return the layer with each ReLU fused into the batch norm before it."""
    operators = list(layer.operators)
    producers = _find_producers(layer)
    num_readers = Counter(index for input_indices in producers for index in input_indices)

    def fusable_producers(index: int, function: str) -> list[int]:
        """Return the operators computing `function` whose output only operator `index` reads."""
        return [
            producer
            for producer in producers[index]
            if num_readers[producer] == 1 and _has_function(operators[producer], function)
        ]

    for index, operator in enumerate(layer.operators):
        if isinstance(operator, Convolution) and kernels == "compiled":
            operators[index] = replace(operator, fuses_bias=True)
        if _has_function(operator, _NORM):
            forward, backward = _EXTRA_NORM_PASSES.get(kernels, (0, 0))
            operators[index] = _add_memory_passes(
                _as_streaming(operator), forward=forward, backward=backward
            )
        if not _has_function(operator, _RELU):
            continue
        norms = fusable_producers(index, _NORM)
        for addition in fusable_producers(index, _ADDITION):
            norms = fusable_producers(addition, _NORM)[:1]
            for norm in norms:  # it also reads the shortcut and writes its gradient
                operators[norm] = _add_memory_passes(operators[norm], forward=1, backward=1)
                operators[addition] = _keep_gradient_sum(operators[addition], kernels)
        if norms:
            operators[index] = replace(cast("Elementwise", operator), launches=(0, 0))
    return replace(layer, operators=tuple(operators))


def _find_producers(layer: Layer) -> list[tuple[int, ...]]:
    """Return for each operator the indices of the operators that it reads."""
    index_by_name: dict[str, int] = {}
    producers = []
    for index, operator in enumerate(layer.operators):
        input_names = layer.operator_inputs.get(operator.name, (PREVIOUS_OUTPUT,))
        known_names = (name for name in input_names if name in index_by_name)
        producers.append(tuple(index_by_name[name] for name in known_names))
        # Updated after the lookup, so that PREVIOUS_OUTPUT still means the predecessor.
        index_by_name[operator.name] = index_by_name[PREVIOUS_OUTPUT] = index
    return producers


def use_library_pooling(model: Model) -> Model:
    """Return the model with pooling kernels that stream, in place of PyTorch's own.

    Assumes: cuDNN's and the compilers' pooling kernels are limited only by memory bandwidth.
    """

    def adapt(operator: Operator) -> Operator:
        is_pool = isinstance(operator, Elementwise) and isinstance(operator.function, Pool)
        return _as_streaming(operator) if is_pool else operator

    return model.map_layers(
        lambda layer: replace(layer, operators=tuple(map(adapt, layer.operators)))
    )


def _as_streaming(operator: Operator) -> Operator:
    """Return an operator without the slower passes that were measured in eager PyTorch."""
    return replace(cast("Elementwise", operator), passes=((), ()))


def _has_function(operator: Operator, function: str) -> bool:
    return isinstance(operator, Elementwise) and function_label(operator.function, "") == function


def _add_memory_passes(norm: Operator, *, forward: int = 0, backward: int = 0) -> Operator:
    """Return the batch norm with more, or fewer, memory passes over its input tensor."""
    assert isinstance(norm, Elementwise)
    pass_bytes = norm.activation_bytes  # a norm saves exactly its input
    return replace(
        norm,
        forward_bytes=norm.forward_bytes + forward * pass_bytes,
        backward_bytes=norm.backward_bytes + backward * pass_bytes,
    )


def _keep_gradient_sum(addition: Operator, kernels: NormKernels) -> Operator:
    """Reduce a fused residual addition to its sum of gradients in backward."""
    assert isinstance(addition, Elementwise)
    is_fused_with_consumer = kernels == "compiled"
    # A fused gradient sum still reads two tensors, but no longer writes the third.
    backward_bytes = addition.backward_bytes * (2 / 3 if is_fused_with_consumer else 1)
    return replace(addition, backward_bytes=backward_bytes, launches=(0, 1))
