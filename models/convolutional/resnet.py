"""ResNet-18 to ResNet-152, with the stride on the 3x3 filter ("v1.5"), and ResNeXt.

ResNeXt uses grouped 3x3 convolutions: ResNeXt-50 32x4d has 32 groups of 4 channels.

Source: He et al., arXiv:1512.03385; Xie et al., arXiv:1611.05431. Tests compare parameters and FLOP
with torchvision 0.28.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.convolutional.elementwise_ops import (
    FeatureMapShape,
    build_residual,
    scale_channels,
)
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.dataflow import LAYER_INPUT
from rehearsal.models.model import Layer, Model

# Blocks in each of the four stages, and whether a block is a bottleneck.
_STAGES = {
    18: ((2, 2, 2, 2), False),
    34: ((3, 4, 6, 3), False),
    50: ((3, 4, 6, 3), True),
    101: ((3, 4, 23, 3), True),
    152: ((3, 8, 36, 3), True),
}


class ResNetStage(NamedTuple):
    """The channels of one ResNet stage; `width` and `groups` are of the 3x3 convolution."""

    width: int
    out_channels: int
    groups: int
    is_bottleneck: bool


def resnet(depth: int, image: int = 224, thinning: int = 1) -> Model:
    """Build a ResNet for square images, with its channels divided by `thinning`."""
    is_bottleneck = _STAGES[depth][1]
    widths = [scale_channels(width, thinning) for width in (64, 128, 256, 512)]
    stages = [
        ResNetStage(width, 4 * width if is_bottleneck else width, 1, is_bottleneck)
        for width in widths
    ]
    return _build_resnet(f"resnet{depth}", depth, stages, image)


def resnext(depth: int, groups: int, group_width: int) -> Model:
    """Build a ResNeXt. `group_width` is for the first stage and doubles per stage."""
    stages = [
        ResNetStage(groups * group_width * 2**stage_index, 256 * 2**stage_index, groups, True)
        for stage_index in range(4)
    ]
    return _build_resnet(f"resnext{depth}-{groups}x{group_width}d", depth, stages)


def _build_resnet(name: str, depth: int, stages: list[ResNetStage], image: int = 224) -> Model:
    # A ResNeXt has the same stem as its ResNet.
    stem_width = min(64, stages[0].width)
    stem = (
        LayerBuilder(FeatureMapShape(3, image, image))
        .conv("conv1", stem_width, 7, stride=2, padding=3, needs_input_gradient=False)
        .batch_norm("norm1")
        .relu("relu1")
        .max_pool("pool1", 3, stride=2, padding=1)
    )
    layers = [stem.to_layer("stem")]
    feature_map = stem.shape
    blocks_and_stages = zip(_STAGES[depth][0], stages, strict=True)
    for stage_number, (num_blocks, stage) in enumerate(blocks_and_stages, start=1):
        first_block = _build_block(feature_map, stage, 1 if stage_number == 1 else 2)
        repeated_block = _build_block(first_block.shape, stage, 1).to_layer(f"stage {stage_number}")
        # Only the first block of a stage changes the shape, except in the first stage of a ResNet
        # without bottlenecks.
        if first_block.shape == feature_map:
            layers.append(repeated_block)
        else:
            layers.append(first_block.to_layer(f"stage {stage_number} first"))
        layers += [repeated_block] * (num_blocks - 1)
        feature_map = first_block.shape
    layers.append(_build_head(feature_map))
    return Model(name, tuple(layers), 1)


def _build_block(feature_map: FeatureMapShape, stage: ResNetStage, stride: int) -> LayerBuilder:
    """Build a residual block, with a projection shortcut if the shape changes."""
    width, out_channels, groups, is_bottleneck = stage
    builder = LayerBuilder(feature_map)
    if is_bottleneck:
        builder = builder.conv("conv1", width, 1).batch_norm("norm1").relu("relu1")
        builder = builder.conv("conv2", width, 3, stride=stride, padding=1, groups=groups)
        builder = builder.batch_norm("norm2").relu("relu2")
        builder = builder.conv("conv3", out_channels, 1).batch_norm("norm3")
    else:
        builder = builder.conv("conv1", width, 3, stride=stride, padding=1)
        builder = builder.batch_norm("norm1").relu("relu1")
        builder = builder.conv("conv2", out_channels, 3, padding=1).batch_norm("norm2")
    if builder.shape != feature_map:
        shortcut = (
            LayerBuilder(feature_map)
            .conv("shortcut", out_channels, 1, stride=stride, saves_input=False)
            .batch_norm("shortcut norm")
        )
        summand_names = builder.output_name, shortcut.output_name
        builder = builder.append_branch(shortcut, LAYER_INPUT)
    else:
        summand_names = builder.output_name, LAYER_INPUT
    residual = build_residual("residual", builder.shape)
    return builder.append(residual, input_names=summand_names).relu("relu")


def _build_head(feature_map: FeatureMapShape) -> Layer:
    pooled = LayerBuilder(feature_map).average_pool("average", feature_map.height, saves_input=True)
    return pooled.linear("fc", 1000).loss().to_layer("head")
