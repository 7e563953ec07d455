"""Inception-v3, with or without the auxiliary classifier that training adds.

Source: Szegedy et al., arXiv:1512.00567; dimensions from pytorch/vision inception.py.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.convolutional.elementwise_ops import (
    FeatureMapShape,
    build_auxiliary_gradient_sum,
)
from rehearsal.models.convolutional.inception_modules import (
    MODULE_B,
    MODULE_D,
    MODULE_E,
    Branch,
    ConvSpec,
    build_inception_module,
    conv_norm_relu,
    module_a,
    module_c,
)
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Operator

IMAGE_SHAPE = FeatureMapShape(3, 299, 299)
_MODULES: tuple[tuple[str, tuple[Branch, ...]], ...] = (
    ("5b", module_a(32)),
    ("5c", module_a(64)),
    ("5d", module_a(64)),
    ("6a", MODULE_B),
    ("6b", module_c(128)),
    ("6c", module_c(160)),
    ("6d", module_c(160)),
    ("6e", module_c(192)),
    ("7a", MODULE_D),
    ("7b", MODULE_E),
    ("7c", MODULE_E),
)
_AUXILIARY_INPUT_MODULE = "6e"


def inception_v3(*, has_auxiliary: bool = True) -> Model:
    """Build Inception-v3. The auxiliary head belongs to module 6e, which it reads."""
    layers, feature_map = _build_stem()
    module_cache: dict[
        tuple[FeatureMapShape, tuple[Branch, ...]], tuple[Layer, FeatureMapShape]
    ] = {}
    for name, branches in _MODULES:
        key = (feature_map, branches)
        if key not in module_cache:
            builder = build_inception_module(feature_map, branches)
            if name == _AUXILIARY_INPUT_MODULE and has_auxiliary:
                builder = replace(
                    builder,
                    operators=builder.operators + _build_auxiliary_classifier(builder.shape),
                )
            module_cache[key] = builder.to_layer(f"mixed {name}"), builder.shape
        layer, feature_map = module_cache[key]
        layers.append(layer)
    pooled = LayerBuilder(feature_map).average_pool("average", feature_map.height)
    head = pooled.dropout("dropout", saves_input=False).linear("fc", 1000).loss()
    layers.append(head.to_layer("head"))
    name = "inception-v3" if has_auxiliary else "inception-v3-no-aux"
    return Model(name, tuple(layers), 1)


def _build_stem() -> tuple[list[Layer], FeatureMapShape]:
    """Build five convolutions and two poolings, with one layer per convolution."""
    layers: list[Layer] = []
    builder = LayerBuilder(IMAGE_SHAPE)
    # The last column says whether a pooling follows.
    stem_convs = (
        ("1a", ConvSpec(32, 3, stride=2), False),
        ("2a", ConvSpec(32, 3, padding=0), False),
        ("2b", ConvSpec(64, 3), True),
        ("3b", ConvSpec(80), False),
        ("4a", ConvSpec(192, 3, padding=0), True),
    )
    for name, conv, is_pooled in stem_convs:
        builder = conv_norm_relu(
            builder.start_next(),
            f"conv {name}",
            conv,
            needs_input_gradient=builder.shape != IMAGE_SHAPE,
        )
        if is_pooled:
            builder = builder.max_pool(f"pool {name}", 3, stride=2)
        layers.append(builder.to_layer(f"conv {name}"))
    return layers, builder.shape


def _build_auxiliary_classifier(feature_map: FeatureMapShape) -> tuple[Operator, ...]:
    builder = LayerBuilder(feature_map).average_pool("auxiliary average", 5, stride=3)
    builder = conv_norm_relu(builder, "auxiliary conv1", ConvSpec(128))
    builder = conv_norm_relu(builder, "auxiliary conv2", ConvSpec(768, 5, padding=0))
    builder = builder.linear("auxiliary fc", 1000).loss("auxiliary cross entropy")
    return (*builder.operators, build_auxiliary_gradient_sum(feature_map))
