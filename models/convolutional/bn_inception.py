"""BN-Inception: GoogLeNet with batch normalisation and pairs of 3x3 filters.

Source: Ioffe and Szegedy, arXiv:1502.03167, figure 5; channels as in apache/mxnet,
example/image-classification/symbols/inception-bn.py, where convolutions also have
biases.
"""

from __future__ import annotations

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape
from rehearsal.models.convolutional.inception_modules import (
    AVERAGE_POOL,
    SAME_SIZE_MAX_POOL,
    STRIDED_MAX_POOL,
    Branch,
    ConvSpec,
    build_googlenet_stem,
    build_inception_module,
)
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.model import Model

_IMAGE_SHAPE = FeatureMapShape(3, 224, 224)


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


_MODULES: tuple[tuple[str, tuple[Branch, ...]], ...] = (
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
    layers, feature_map = build_googlenet_stem(_IMAGE_SHAPE)
    for name, branches in _MODULES:
        builder = build_inception_module(feature_map, branches)
        layers.append(builder.to_layer(f"inception {name}"))
        feature_map = builder.shape
    pooled = LayerBuilder(feature_map).average_pool("average", feature_map.height)
    layers.append(pooled.linear("fc", 1000).loss().to_layer("head"))
    return Model("bn-inception", tuple(layers), 1)
