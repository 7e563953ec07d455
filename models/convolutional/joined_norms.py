"""Batch normalisations whose kernels also do what stands around them.

As built, a network has one kernel for each normalisation, ReLU and residual addition.
Libraries join them, by the names that a plan's `model.kernels` has:

    fused-norm        cuDNN's normalisation adds the shortcut and applies the ReLU
    fused-statistics  and the convolution before it sums what it needs
    compiled          as fused-norm, and where gradients meet at a fork, the kernel that
                      reads their sum makes it (torch.compile, XLA); but a norm's sums
                      are taken one after the other, with a pass more each way.
                      Biases of convolutions are added by the kernel behind, too

On TPUs, XLA has no kernels between convolutions at all (`with_norms_in_convolutions`).

Joined operators stay in their places, for whoever executes them, but launch nothing;
what they still read or write, the normalisation does.

Source: cuDNN's `cudnnBatchNormOps_t` and `cudnnFusedOps_t`, from memory; who uses them,
    NVIDIA's MXNet networks `resnet-v1b-fl` and `resnet-v1b-stats-fl` for MLPerf
    (mlcommons/training_results_v4.0 and the configurations of others). Bytes are
    counted here; the two passes more suit ResNet-50 and ResNeXt-101 under XLA on V100
    and A100, which take nearly as long as under PyTorch.

Limits: the bit a number that says where a ReLU cut is free.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import lru_cache
from typing import cast

from rehearsal.models.functions import label
from rehearsal.models.kernel_names import NormKernels
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Convolution, Elementwise, Operator
from rehearsal.models.wiring import PREVIOUS

_NORM, _RELU, _ADDITION = "batch normalisation", "relu activation", "addition"


@lru_cache(maxsize=64)
def with_joined_norms(model: Model, kernels: NormKernels) -> Model:
    """A convolutional network whose normalisations run by these kernels."""
    if kernels == "eager":
        return model
    layers = {layer: _joined(layer, kernels) for layer in dict.fromkeys(model.layers)}
    return replace(model, layers=tuple(layers[layer] for layer in model.layers))


@lru_cache(maxsize=64)
def with_norms_in_convolutions(model: Model) -> Model:
    """A network with compiled kernels as TPUs run it.

    XLA joins what is between convolutions to them, behind one and before the next. So a
    norm's sums are taken as its input is made, and what it would write is worked out
    wherever it is read: no pass of its own is left forward, and backward one for the
    sums, and one more of its input for each product that reads its gradient.

    Source: tensorflow/tpu's guide to performance (XLA fuses what is element-wise with
        convolutions), from memory; the passes are counted here.
    """
    layers = {layer: _within(layer) for layer in dict.fromkeys(model.layers)}
    return replace(model, layers=tuple(layers[layer] for layer in model.layers))


def _within(layer: Layer) -> Layer:
    operators = (
        _with_passes(operator, forward=-4, backward=-3) if _computes(operator, _NORM) else operator
        for operator in layer.operators
    )
    return replace(layer, operators=tuple(operators))


def _joined(layer: Layer, kernels: NormKernels) -> Layer:
    """A layer in which a ReLU behind a normalisation is part of it."""
    operators = list(layer.operators)
    sources = _sources(layer)
    num_readers = Counter(place for read in sources for place in read)

    def joinable(place: int, function: str) -> list[int]:
        """What the operator at a place reads, if it is all that reads it."""
        return [
            source
            for source in sources[place]
            if num_readers[source] == 1 and _computes(operators[source], function)
        ]

    for place, operator in enumerate(layer.operators):
        if isinstance(operator, Convolution) and kernels == "compiled":
            operators[place] = replace(operator, joins_bias=True)
        if _computes(operator, _NORM) and kernels == "fused-statistics":
            operators[place] = _with_passes(operator, forward=-1)
        if _computes(operator, _NORM) and kernels == "compiled":
            operators[place] = _with_passes(operator, forward=1, backward=1)
        if not _computes(operator, _RELU):
            continue
        norms = joinable(place, _NORM)
        for addition in joinable(place, _ADDITION):
            norms = joinable(addition, _NORM)[:1]
            for norm in norms:  # it reads the shortcut, and writes that one's gradient
                operators[norm] = _with_passes(operators[norm], forward=1, backward=1)
                operators[addition] = _fork(operators[addition], kernels)
        if norms:
            operators[place] = replace(cast("Elementwise", operator), launches=(0, 0))
    return replace(layer, operators=tuple(operators))


def _sources(layer: Layer) -> list[tuple[int, ...]]:
    """Places of the operators of the same layer that each operator reads."""
    places: dict[str, int] = {}
    sources = []
    for place, operator in enumerate(layer.operators):
        read = layer.reads.get(operator.name, (PREVIOUS,))
        sources.append(tuple(places[name] for name in read if name in places))
        places[operator.name] = places[PREVIOUS] = place
    return sources


def _computes(operator: Operator, function: str) -> bool:
    return isinstance(operator, Elementwise) and label(operator.function, "") == function


def _with_passes(norm: Operator, *, forward: int = 0, backward: int = 0) -> Operator:
    """A normalisation that goes through its numbers more often, or less."""
    assert isinstance(norm, Elementwise)
    once = norm.kept_bytes  # its input
    return replace(
        norm,
        forward_bytes=norm.forward_bytes + forward * once,
        backward_bytes=norm.backward_bytes + backward * once,
    )


def _fork(addition: Operator, kernels: NormKernels) -> Operator:
    """What is left of a residual addition: the sum of gradients where it began."""
    assert isinstance(addition, Elementwise)
    is_read_at_once = kernels == "compiled"
    size = addition.backward_bytes * (2 / 3 if is_read_at_once else 1)
    return replace(addition, backward_bytes=size, launches=(0, 1))
