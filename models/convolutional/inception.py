"""The Inception family: GoogLeNet, BN-Inception and Inception-v3.

A module concatenates parallel branches of convolutions. The modules A to E are those of
Inception-v3. As in torchvision, GoogLeNet has a batch norm after every convolution, and 3x3 filters
instead of the paper's 5x5.

Source: GoogLeNet, Szegedy et al., arXiv:1409.4842, and Inception-v3, arXiv:1512.00567, with the
dimensions of pytorch/vision. BN-Inception, Ioffe and Szegedy, arXiv:1502.03167, figure 5, with the
channels of apache/mxnet, example/image-classification/symbols/inception-bn.py, whose convolutions
also have biases.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.convolutional.elementwise_ops import (
    FeatureMapShape,
    build_auxiliary_gradient_sum,
    build_concatenation,
    to_pair,
)
from rehearsal.models.convolutional.layer_builder import IntOrPair, LayerBuilder
from rehearsal.models.dataflow import LAYER_INPUT
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Operator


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


def inception_a_branches(pool_channels: int) -> tuple[Branch, ...]:
    """Return the branches of Inception-v3's module A, which runs on 35x35 feature maps."""
    return (
        (ConvSpec(64),),
        (ConvSpec(48), ConvSpec(64, 5)),
        (ConvSpec(64), ConvSpec(96, 3), ConvSpec(96, 3)),
        (AVERAGE_POOL, ConvSpec(pool_channels)),
    )


def inception_c_branches(inner_channels: int) -> tuple[Branch, ...]:
    """Return the branches of Inception-v3's module C, with factorised 7x7 filters."""
    kernel_1x7 = (1, 7)
    kernel_7x1 = (7, 1)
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


INCEPTION_B_BRANCHES: tuple[Branch, ...] = (
    (ConvSpec(384, 3, 2),),
    (ConvSpec(64), ConvSpec(96, 3), ConvSpec(96, 3, 2)),
    (STRIDED_MAX_POOL,),
)
INCEPTION_D_BRANCHES: tuple[Branch, ...] = (
    (ConvSpec(192), ConvSpec(320, 3, 2)),
    (ConvSpec(192), ConvSpec(192, (1, 7)), ConvSpec(192, (7, 1)), ConvSpec(192, 3, 2)),
    (STRIDED_MAX_POOL,),
)
INCEPTION_E_BRANCHES: tuple[Branch, ...] = (
    (ConvSpec(320),),
    (ConvSpec(384), PARALLEL_CONVS),
    (ConvSpec(448), ConvSpec(384, 3), PARALLEL_CONVS),
    (AVERAGE_POOL, ConvSpec(192)),
)


# Each convolution of a stem with its name, and the name of the pooling that follows it, if any.
Stem = tuple[tuple[str, ConvSpec, str], ...]

_GOOGLENET_STEM: Stem = (
    ("conv1", ConvSpec(64, 7, stride=2, padding=3), "conv1 pool"),
    ("conv2", ConvSpec(64), ""),
    ("conv3", ConvSpec(192, 3), "conv3 pool"),
)
_V3_STEM: Stem = (
    ("conv 1a", ConvSpec(32, 3, stride=2), ""),
    ("conv 2a", ConvSpec(32, 3, padding=0), ""),
    ("conv 2b", ConvSpec(64, 3), "pool 2b"),
    ("conv 3b", ConvSpec(80), ""),
    ("conv 4a", ConvSpec(192, 3, padding=0), "pool 4a"),
)


def _build_stem(
    image: FeatureMapShape, stem: Stem, *, ceil_mode: bool
) -> tuple[list[Layer], FeatureMapShape]:
    """Build the convolutions and poolings before the first module, a layer per convolution."""
    layers: list[Layer] = []
    builder = LayerBuilder(image)
    for name, conv, pool_name in stem:
        is_first = builder.shape == image
        builder = append_conv_norm_relu(
            builder.start_next(), name, conv, needs_input_gradient=not is_first
        )
        if pool_name:
            builder = builder.max_pool(pool_name, 3, stride=2, ceil_mode=ceil_mode)
        layers.append(builder.to_layer(name))
    return layers, builder.shape


def build_inception_module(
    feature_map: FeatureMapShape, branches: tuple[Branch, ...]
) -> LayerBuilder:
    """Build an Inception module: parallel branches and the concatenation of their outputs.

    All branches read the same input, which the first operator of the first one saves.
    """
    module_builder = LayerBuilder(feature_map)
    branch_shapes: list[FeatureMapShape] = []
    branch_outputs: list[str] = []
    saved_elements = 0
    for branch_number, branch in enumerate(branches, start=1):
        name = f"branch {branch_number}"
        is_first = branch_number == 1
        branch_builder = _append_branch(LayerBuilder(feature_map), name, branch, is_first=is_first)
        module_builder = module_builder.append_branch(branch_builder, LAYER_INPUT)
        branch_shapes.append(branch_builder.shape)
        branch_outputs.append(branch_builder.output_name)
        # Parallel convolutions save their own outputs, and a bare pooling has no ReLU.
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
            builder = append_conv_norm_relu(builder, conv_name, step, saves_input=saves_input)
        saves_input = True
    return builder


def _append_parallel_convs(builder: LayerBuilder, name: str) -> LayerBuilder:
    """Append the parallel 1x3 and 3x1 convolutions that end a branch of module E."""
    channels = builder.shape.channels
    branch_start = builder.start_next()
    conv_1x3 = append_conv_norm_relu(branch_start, f"{name} 1x3", ConvSpec(channels, (1, 3)))
    conv_3x1 = append_conv_norm_relu(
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


def append_conv_norm_relu(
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


_IMAGE_SHAPE = FeatureMapShape(3, 224, 224)


class GoogLeNetModule(NamedTuple):
    """The channels and pooling of one GoogLeNet module, as in table 1 of Szegedy et al.

    Fields:
        channels: Output channels of the six convolutions: 1x1; 1x1 and 3x3; 1x1 and 3x3; 1x1 after
            pooling.
        pool_size: Window of the stride-2 pooling that follows; 0 for none.
        has_auxiliary: Whether an auxiliary classifier reads the output.
    """

    name: str
    channels: tuple[int, int, int, int, int, int]
    pool_size: int = 0
    has_auxiliary: bool = False


_GOOGLENET_MODULES = (
    GoogLeNetModule("3a", (64, 96, 128, 16, 32, 32)),
    GoogLeNetModule("3b", (128, 128, 192, 32, 96, 64), pool_size=3),
    GoogLeNetModule("4a", (192, 96, 208, 16, 48, 64), has_auxiliary=True),
    GoogLeNetModule("4b", (160, 112, 224, 24, 64, 64)),
    GoogLeNetModule("4c", (128, 128, 256, 24, 64, 64)),
    GoogLeNetModule("4d", (112, 144, 288, 32, 64, 64), has_auxiliary=True),
    GoogLeNetModule("4e", (256, 160, 320, 32, 128, 128), pool_size=2),
    GoogLeNetModule("5a", (256, 160, 320, 32, 128, 128)),
    GoogLeNetModule("5b", (384, 192, 384, 48, 128, 128)),
)


def googlenet(*, has_auxiliary: bool = True) -> Model:
    """Build GoogLeNet. An auxiliary head belongs to the module that it reads."""
    layers, feature_map = _build_stem(_IMAGE_SHAPE, _GOOGLENET_STEM, ceil_mode=True)
    for inception in _GOOGLENET_MODULES:
        builder = build_inception_module(feature_map, _googlenet_branches(inception.channels))
        if inception.has_auxiliary and has_auxiliary:
            auxiliary_head = _build_googlenet_auxiliary_head(builder.shape)
            builder = replace(builder, operators=builder.operators + auxiliary_head)
        if inception.pool_size:
            builder = builder.max_pool("pool", inception.pool_size, stride=2, ceil_mode=True)
        layers.append(builder.to_layer(f"inception {inception.name}"))
        feature_map = builder.shape
    pooled = LayerBuilder(feature_map).average_pool("average", feature_map.height)
    head = pooled.dropout("dropout", saves_input=False).linear("fc", 1000).loss()
    layers.append(head.to_layer("head"))
    name = "googlenet" if has_auxiliary else "googlenet-no-aux"
    return Model(name, tuple(layers), 1)


def _googlenet_branches(channels: tuple[int, int, int, int, int, int]) -> tuple[Branch, ...]:
    ch1x1, ch3x3_reduce, ch3x3, ch5x5_reduce, ch5x5, pool_proj = channels
    return (
        (ConvSpec(ch1x1),),
        (ConvSpec(ch3x3_reduce), ConvSpec(ch3x3, 3)),
        (ConvSpec(ch5x5_reduce), ConvSpec(ch5x5, 3)),
        (SAME_SIZE_MAX_POOL, ConvSpec(pool_proj)),
    )


def _build_googlenet_auxiliary_head(feature_map: FeatureMapShape) -> tuple[Operator, ...]:
    builder = LayerBuilder(feature_map).average_pool("auxiliary average", 5, stride=3)
    builder = append_conv_norm_relu(builder, "auxiliary conv", ConvSpec(128))
    builder = builder.linear("auxiliary fc1", 1024).relu("auxiliary relu")
    builder = builder.dropout("auxiliary dropout").linear("auxiliary fc2", 1000)
    builder = builder.loss("auxiliary cross entropy")
    return (*builder.operators, build_auxiliary_gradient_sum(feature_map))


def _same_size_branches(*channels: int, pooling: str = AVERAGE_POOL) -> tuple[Branch, ...]:
    """Return the branches of a module that preserves the height and width."""
    ch1x1, ch3x3_reduce, ch3x3, double_reduce, double_3x3, pool_proj = channels
    return (
        (ConvSpec(ch1x1),),
        (ConvSpec(ch3x3_reduce), ConvSpec(ch3x3, 3)),
        (ConvSpec(double_reduce), ConvSpec(double_3x3, 3), ConvSpec(double_3x3, 3)),
        (pooling, ConvSpec(pool_proj)),
    )


def _downsampling_branches(
    ch3x3_reduce: int, ch3x3: int, double_reduce: int, double_3x3: int
) -> tuple[Branch, ...]:
    """Return the branches of a module that halves the height and width."""
    return (
        (ConvSpec(ch3x3_reduce), ConvSpec(ch3x3, 3, 2, 1)),
        (ConvSpec(double_reduce), ConvSpec(double_3x3, 3), ConvSpec(double_3x3, 3, 2, 1)),
        (STRIDED_MAX_POOL,),
    )


_BN_INCEPTION_MODULES: tuple[tuple[str, tuple[Branch, ...]], ...] = (
    ("3a", _same_size_branches(64, 64, 64, 64, 96, 32)),
    ("3b", _same_size_branches(64, 64, 96, 64, 96, 64)),
    ("3c", _downsampling_branches(128, 160, 64, 96)),
    ("4a", _same_size_branches(224, 64, 96, 96, 128, 128)),
    ("4b", _same_size_branches(192, 96, 128, 96, 128, 128)),
    ("4c", _same_size_branches(160, 128, 160, 128, 160, 128)),
    ("4d", _same_size_branches(96, 128, 192, 160, 192, 128)),
    ("4e", _downsampling_branches(128, 192, 192, 256)),
    ("5a", _same_size_branches(352, 192, 320, 160, 224, 128)),
    ("5b", _same_size_branches(352, 192, 320, 192, 224, 128, pooling=SAME_SIZE_MAX_POOL)),
)


def bn_inception() -> Model:
    """Build BN-Inception without auxiliary classifiers."""
    layers, feature_map = _build_stem(_IMAGE_SHAPE, _GOOGLENET_STEM, ceil_mode=True)
    for name, branches in _BN_INCEPTION_MODULES:
        builder = build_inception_module(feature_map, branches)
        layers.append(builder.to_layer(f"inception {name}"))
        feature_map = builder.shape
    pooled = LayerBuilder(feature_map).average_pool("average", feature_map.height)
    layers.append(pooled.linear("fc", 1000).loss().to_layer("head"))
    return Model("bn-inception", tuple(layers), 1)


_V3_IMAGE_SHAPE = FeatureMapShape(3, 299, 299)
_V3_MODULES: tuple[tuple[str, tuple[Branch, ...]], ...] = (
    ("5b", inception_a_branches(32)),
    ("5c", inception_a_branches(64)),
    ("5d", inception_a_branches(64)),
    ("6a", INCEPTION_B_BRANCHES),
    ("6b", inception_c_branches(128)),
    ("6c", inception_c_branches(160)),
    ("6d", inception_c_branches(160)),
    ("6e", inception_c_branches(192)),
    ("7a", INCEPTION_D_BRANCHES),
    ("7b", INCEPTION_E_BRANCHES),
    ("7c", INCEPTION_E_BRANCHES),
)
_AUXILIARY_INPUT_MODULE = "6e"


def inception_v3(*, has_auxiliary: bool = True) -> Model:
    """Build Inception-v3. The auxiliary head belongs to module 6e, which it reads."""
    layers, feature_map = _build_stem(_V3_IMAGE_SHAPE, _V3_STEM, ceil_mode=False)
    module_cache: dict[object, tuple[Layer, FeatureMapShape]] = {}
    for name, branches in _V3_MODULES:
        module_key = (feature_map, branches)
        if module_key not in module_cache:
            builder = build_inception_module(feature_map, branches)
            if name == _AUXILIARY_INPUT_MODULE and has_auxiliary:
                auxiliary_head = _build_v3_auxiliary_head(builder.shape)
                builder = replace(builder, operators=builder.operators + auxiliary_head)
            module_cache[module_key] = builder.to_layer(f"mixed {name}"), builder.shape
        layer, feature_map = module_cache[module_key]
        layers.append(layer)
    pooled = LayerBuilder(feature_map).average_pool("average", feature_map.height)
    head = pooled.dropout("dropout", saves_input=False).linear("fc", 1000).loss()
    layers.append(head.to_layer("head"))
    name = "inception-v3" if has_auxiliary else "inception-v3-no-aux"
    return Model(name, tuple(layers), 1)


def _build_v3_auxiliary_head(feature_map: FeatureMapShape) -> tuple[Operator, ...]:
    builder = LayerBuilder(feature_map).average_pool("auxiliary average", 5, stride=3)
    builder = append_conv_norm_relu(builder, "auxiliary conv1", ConvSpec(128))
    builder = append_conv_norm_relu(builder, "auxiliary conv2", ConvSpec(768, 5, padding=0))
    builder = builder.linear("auxiliary fc", 1000).loss("auxiliary cross entropy")
    return (*builder.operators, build_auxiliary_gradient_sum(feature_map))
