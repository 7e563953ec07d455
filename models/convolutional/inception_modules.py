"""Inception modules: parallel branches of convolutions, concatenated.

The modules A to E are those of Inception-v3.

Source: Szegedy et al., arXiv:1512.00567; dimensions from pytorch/vision inception.py.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.convolutional.elementwise_ops import (
    FeatureMapShape,
    build_concatenation,
    to_pair,
)
from rehearsal.models.convolutional.layer_builder import IntOrPair, LayerBuilder
from rehearsal.models.dataflow import LAYER_INPUT
from rehearsal.models.model import Layer


class ConvSpec(NamedTuple):
    """A convolution that is followed by a batch norm and a ReLU.

    By default, stride 1 uses "same" padding and stride 2 uses none.
    """

    channels: int
    kernel_size: IntOrPair = 1
    stride: int = 1
    padding: IntOrPair | None = None


# A branch is a chain of convolutions. It may start with a pooling that preserves the size, consist
# only of a strided pooling, or end in `PARALLEL_CONVS`.
Branch = tuple[ConvSpec | str, ...]
PARALLEL_CONVS = "1x3 and 3x1"
AVERAGE_POOL = "average"
STRIDED_MAX_POOL = "maximum"
SAME_SIZE_MAX_POOL = "maximum of the same size"


def module_a(pool_channels: int) -> tuple[Branch, ...]:
    """Return the branches of a 35x35 module."""
    return (
        (ConvSpec(64),),
        (ConvSpec(48), ConvSpec(64, 5)),
        (ConvSpec(64), ConvSpec(96, 3), ConvSpec(96, 3)),
        (AVERAGE_POOL, ConvSpec(pool_channels)),
    )


def module_c(inner_channels: int) -> tuple[Branch, ...]:
    """Return the branches of a 17x17 module with factorised 7x7 filters."""
    kernel_1x7, kernel_7x1 = (1, 7), (7, 1)
    return (
        (ConvSpec(192),),
        (ConvSpec(inner_channels), ConvSpec(inner_channels, kernel_1x7), ConvSpec(192, kernel_7x1)),
        (
            ConvSpec(inner_channels),
            ConvSpec(inner_channels, kernel_7x1),
            ConvSpec(inner_channels, kernel_1x7),
            ConvSpec(inner_channels, kernel_7x1),
            ConvSpec(192, kernel_1x7),
        ),
        (AVERAGE_POOL, ConvSpec(192)),
    )


MODULE_B: tuple[Branch, ...] = (
    (ConvSpec(384, 3, 2),),
    (ConvSpec(64), ConvSpec(96, 3), ConvSpec(96, 3, 2)),
    (STRIDED_MAX_POOL,),
)
MODULE_D: tuple[Branch, ...] = (
    (ConvSpec(192), ConvSpec(320, 3, 2)),
    (ConvSpec(192), ConvSpec(192, (1, 7)), ConvSpec(192, (7, 1)), ConvSpec(192, 3, 2)),
    (STRIDED_MAX_POOL,),
)
MODULE_E: tuple[Branch, ...] = (
    (ConvSpec(320),),
    (ConvSpec(384), PARALLEL_CONVS),
    (ConvSpec(448), ConvSpec(384, 3), PARALLEL_CONVS),
    (AVERAGE_POOL, ConvSpec(192)),
)


def build_googlenet_stem(image: FeatureMapShape) -> tuple[list[Layer], FeatureMapShape]:
    """Build three convolutions and two poolings, with one layer per convolution."""
    layers: list[Layer] = []
    builder = LayerBuilder(image)
    # The last column says whether a pooling follows.
    stem_convs = (
        ("conv1", ConvSpec(64, 7, stride=2, padding=3), True),
        ("conv2", ConvSpec(64), False),
        ("conv3", ConvSpec(192, 3), True),
    )
    for name, conv, is_pooled in stem_convs:
        is_first = builder.shape == image
        builder = conv_norm_relu(
            builder.start_next(), name, conv, needs_input_gradient=not is_first
        )
        if is_pooled:
            builder = builder.max_pool(f"{name} pool", 3, stride=2, ceil_mode=True)
        layers.append(builder.to_layer(name))
    return layers, builder.shape


def build_inception_module(
    feature_map: FeatureMapShape, branches: tuple[Branch, ...]
) -> LayerBuilder:
    """Build the branches and their concatenation.

    All branches read the same input, which the first operator of the first one saves.
    """
    module_builder = LayerBuilder(feature_map)
    branch_shapes: list[FeatureMapShape] = []
    branch_outputs: list[str] = []
    saved_elements = 0
    for branch_number, branch in enumerate(branches, start=1):
        branch_builder = _append_branch(
            LayerBuilder(feature_map),
            f"branch {branch_number}",
            branch,
            is_first=branch_number == 1,
        )
        module_builder = module_builder.append_branch(branch_builder, LAYER_INPUT)
        branch_shapes.append(branch_builder.shape)
        branch_outputs.append(branch_builder.output_name)
        if branch[-1] not in {PARALLEL_CONVS, STRIDED_MAX_POOL}:
            saved_elements += branch_builder.shape.elements
    output_shape = _concatenate_shapes(branch_shapes)
    concatenation = build_concatenation(
        "concatenation",
        output_shape,
        saved_elements=saved_elements,
        branch_input=feature_map,
        num_readers=len(branches),
    )
    return module_builder.append(concatenation, output_shape, tuple(branch_outputs))


def _append_branch(
    builder: LayerBuilder, name: str, branch: Branch, *, is_first: bool
) -> LayerBuilder:
    saves_input = is_first
    for step_number, step in enumerate(branch, start=1):
        conv_name = f"{name} conv{step_number}"
        if step == AVERAGE_POOL:
            builder = builder.average_pool(f"{name} average", 3, padding=1)
        elif step == STRIDED_MAX_POOL:
            builder = builder.max_pool(
                f"{name} maximum", 3, stride=2, ceil_mode=True, saves_input=False
            )
        elif step == SAME_SIZE_MAX_POOL:
            builder = builder.max_pool(f"{name} maximum", 3, stride=1, padding=1, saves_input=False)
        elif step == PARALLEL_CONVS:
            builder = _append_parallel_convs(builder, conv_name)
        elif isinstance(step, ConvSpec):
            builder = conv_norm_relu(builder, conv_name, step, saves_input=saves_input)
        saves_input = True
    return builder


def _append_parallel_convs(builder: LayerBuilder, name: str) -> LayerBuilder:
    """Append the parallel 1x3 and 3x1 convolutions that end a branch of module E."""
    channels = builder.shape.channels
    branch_start = builder.start_next()
    conv_1x3 = conv_norm_relu(branch_start, f"{name} 1x3", ConvSpec(channels, (1, 3)))
    conv_3x1 = conv_norm_relu(
        branch_start, f"{name} 3x1", ConvSpec(channels, (3, 1)), saves_input=False
    )
    output_shape = _concatenate_shapes([conv_1x3.shape, conv_3x1.shape])
    concatenation = build_concatenation(
        f"{name} concatenation",
        output_shape,
        saved_elements=output_shape.elements,
        branch_input=builder.shape,
        num_readers=2,
    )
    input_name = builder.output_name
    builder = builder.append_branch(conv_1x3, input_name).append_branch(conv_3x1, input_name)
    return builder.append(concatenation, output_shape, (conv_1x3.output_name, conv_3x1.output_name))


def conv_norm_relu(
    builder: LayerBuilder,
    name: str,
    conv: ConvSpec,
    *,
    saves_input: bool = True,
    needs_input_gradient: bool = True,
) -> LayerBuilder:
    """Append a convolution, a batch norm and a ReLU."""
    padding = conv.padding
    if padding is None:
        height, width = to_pair(conv.kernel_size)
        padding = (height // 2, width // 2) if conv.stride == 1 else 0
    builder = builder.conv(
        name,
        conv.channels,
        conv.kernel_size,
        stride=conv.stride,
        padding=padding,
        saves_input=saves_input,
        needs_input_gradient=needs_input_gradient,
    )
    return builder.batch_norm(f"{name} norm").relu(f"{name} relu")


def _concatenate_shapes(shapes: list[FeatureMapShape]) -> FeatureMapShape:
    return replace(shapes[0], channels=sum(feature_map.channels for feature_map in shapes))
