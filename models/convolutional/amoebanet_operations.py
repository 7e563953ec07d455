"""What the cells of AmoebaNet-D are made of: paths from one state to another.

A ReLU stands before its convolution and is not in place: the convolution keeps it.

Source: kakaobrain/torchgpipe benchmarks/models/amoebanet/operations.py.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.functions import Concatenation, Shift
from rehearsal.models.operators import Elementwise

IDENTITY = "identity"
MEAN_POOL = "mean 3x3"
MAX_POOL = "maximum 2x2"
CONV_1X1 = "1x1"
CONV_3X3 = "3x3"
CONV_1X7_7X1 = "1x7 and 7x1"
# Kernel sizes inside the bottleneck operations, which use a quarter of the channels.
_BOTTLENECK_KERNELS: dict[str, tuple[tuple[int, int], ...]] = {
    CONV_3X3: ((3, 3),),
    CONV_1X7_7X1: ((1, 7), (7, 1)),
}


POOLS = (MEAN_POOL, MAX_POOL)


def _build_operation(
    name: str, feature_map: FeatureMapShape, kind: str, stride: int, *, saves_input: bool
) -> LayerBuilder:
    """Build one operation of a cell, which preserves the number of channels.

    `saves_input` applies to poolings. PyTorch saves the input even of an average pooling, which
    needs only its size.
    """
    builder = LayerBuilder(feature_map)
    if kind == IDENTITY:
        assert stride == 1
        return builder
    if kind == MEAN_POOL:
        return builder.average_pool(name, 3, stride=stride, padding=1, saves_input=saves_input)
    if kind == MAX_POOL:
        return builder.max_pool(name, 2, stride=stride, saves_input=saves_input)
    if kind == CONV_1X1:
        return _relu_conv_norm(builder, name, feature_map.channels, stride=stride)
    bottleneck_channels = feature_map.channels // 4
    builder = _relu_conv_norm(builder, f"{name} narrow", bottleneck_channels)
    for kernel_size in _BOTTLENECK_KERNELS[kind]:
        builder = _relu_conv_norm(builder, name, bottleneck_channels, kernel_size, stride=stride)
    return _relu_conv_norm(builder, f"{name} wide", feature_map.channels)


def _relu_conv_norm(
    builder: LayerBuilder,
    name: str,
    channels: int,
    kernel_size: tuple[int, int] = (1, 1),
    *,
    stride: int = 1,
) -> LayerBuilder:
    """Append a ReLU, a convolution and a batch norm."""
    padding = (kernel_size[0] // 2, kernel_size[1] // 2)
    builder = builder.relu(f"{name} relu")
    builder = builder.conv(name, channels, kernel_size, stride=stride, padding=padding)
    return builder.batch_norm(f"{name} norm")


def _factorized_reduce(builder: LayerBuilder, name: str, channels: int) -> LayerBuilder:
    """Halve the height and width with two 1x1 convolutions of stride 2.

    One reads the even pixels, and the other a copy that is shifted by one and padded.
    """
    builder = builder.relu(f"{name} relu")
    feature_map = builder.shape
    even = LayerBuilder(feature_map).conv(f"{name} even", channels // 2, 1, stride=2)
    odd = LayerBuilder(feature_map, (_build_shift(name, feature_map),))
    odd = odd.conv(f"{name} odd", channels // 2, 1, stride=2)
    output_shape = replace(even.shape, channels=channels)
    # Forward copies both halves. Backward takes views.
    concatenation = Elementwise(
        f"{name} concatenation",
        4.0 * output_shape.elements,
        0.0,
        launches=(1, 0),
        function=Concatenation(),
    )
    input_name = builder.output_name
    builder = builder.append_branch(even, input_name).append_branch(odd, input_name)
    builder = builder.append(concatenation, output_shape, (even.output_name, odd.output_name))
    return builder.batch_norm(f"{name} norm")


def _build_shift(name: str, feature_map: FeatureMapShape) -> Elementwise:
    """Build a padded shift by one pixel, which reads and writes once.

    Per element, backward copies the gradient without padding (4 bytes), scatters it into zeros once
    per dimension (6 each), and adds the even pixels' gradient (6).
    """
    elements = feature_map.elements
    return Elementwise(
        f"{name} shift", 4.0 * elements, 22.0 * elements, launches=(1, 6), function=Shift()
    )
