"""GoogLeNet (Inception v1), with or without its two auxiliary classifiers.

As in torchvision, a batch norm follows every convolution, and 3x3 filters replace the paper's 5x5.

Source: Szegedy et al., arXiv:1409.4842; dimensions from pytorch/vision googlenet.py.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.convolutional.elementwise_ops import (
    FeatureMapShape,
    build_auxiliary_gradient_sum,
)
from rehearsal.models.convolutional.inception_modules import (
    SAME_SIZE_MAX_POOL,
    Branch,
    ConvSpec,
    build_googlenet_stem,
    build_inception_module,
    conv_norm_relu,
)
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.model import Model
from rehearsal.models.operators import Operator

IMAGE_SHAPE = FeatureMapShape(3, 224, 224)


class GoogLeNetModule(NamedTuple):
    """One inception module, as in table 1 of the paper.

    Fields:
        channels: Of the 1x1; of the 1x1 reduction and the 3x3, twice; and of the pool projection.
        pool_size: Window of the stride-2 pooling that follows; 0 for none.
        has_auxiliary: Whether an auxiliary classifier reads the output.
    """

    name: str
    channels: tuple[int, int, int, int, int, int]
    pool_size: int = 0
    has_auxiliary: bool = False


_MODULES = (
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
    layers, feature_map = build_googlenet_stem(IMAGE_SHAPE)
    for inception in _MODULES:
        builder = build_inception_module(feature_map, _build_branches(inception.channels))
        if inception.has_auxiliary and has_auxiliary:
            builder = replace(
                builder, operators=builder.operators + _build_auxiliary_classifier(builder.shape)
            )
        if inception.pool_size:
            builder = builder.max_pool("pool", inception.pool_size, stride=2, ceil_mode=True)
        layers.append(builder.to_layer(f"inception {inception.name}"))
        feature_map = builder.shape
    pooled = LayerBuilder(feature_map).average_pool("average", feature_map.height)
    head = pooled.dropout("dropout", saves_input=False).linear("fc", 1000).loss()
    layers.append(head.to_layer("head"))
    name = "googlenet" if has_auxiliary else "googlenet-no-aux"
    return Model(name, tuple(layers), 1)


def _build_branches(channels: tuple[int, int, int, int, int, int]) -> tuple[Branch, ...]:
    ch1x1, ch3x3_reduce, ch3x3, ch5x5_reduce, ch5x5, pool_proj = channels
    return (
        (ConvSpec(ch1x1),),
        (ConvSpec(ch3x3_reduce), ConvSpec(ch3x3, 3)),
        (ConvSpec(ch5x5_reduce), ConvSpec(ch5x5, 3)),
        (SAME_SIZE_MAX_POOL, ConvSpec(pool_proj)),
    )


def _build_auxiliary_classifier(feature_map: FeatureMapShape) -> tuple[Operator, ...]:
    builder = LayerBuilder(feature_map).average_pool("auxiliary average", 5, stride=3)
    builder = conv_norm_relu(builder, "auxiliary conv", ConvSpec(128))
    builder = builder.linear("auxiliary fc1", 1024).relu("auxiliary relu")
    builder = builder.dropout("auxiliary dropout").linear("auxiliary fc2", 1000)
    builder = builder.loss("auxiliary cross entropy")
    return (*builder.operators, build_auxiliary_gradient_sum(feature_map))
