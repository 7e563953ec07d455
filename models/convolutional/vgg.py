"""VGG-11, VGG-16 and VGG-19 without batch normalisation.

Source: Simonyan and Zisserman, arXiv:1409.1556; dimensions from pytorch/vision vgg.py,
    configurations A, D and E.
"""

from __future__ import annotations

from itertools import pairwise

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape, scale_channels
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.model import Layer, Model

_CHANNELS = (64, 128, 256, 512, 512)
# Convolutions in each of the five groups that end in a pooling.
_CONVS_PER_GROUP = {11: (1, 1, 2, 2, 2), 16: (2, 2, 3, 3, 3), 19: (2, 2, 4, 4, 4)}


def vgg(depth: int, image: int = 224, thinning: int = 1) -> Model:
    """Build VGG-11, 16 or 19 for square images, with widths divided by `thinning`."""
    feature_map = FeatureMapShape(3, image, image)
    layers: list[Layer] = []
    groups = zip(_CONVS_PER_GROUP[depth], _CHANNELS, strict=True)
    for group_number, (num_convs, channels) in enumerate(groups, start=1):
        width = scale_channels(channels, thinning)
        group, feature_map = _build_conv_group(f"conv{group_number}", feature_map, width, num_convs)
        layers += group
    layers += _build_classifier(feature_map, scale_channels(4096, thinning))
    return Model(f"vgg{depth}", tuple(layers), 1)


def _build_conv_group(
    name: str, feature_map: FeatureMapShape, channels: int, num_convs: int
) -> tuple[list[Layer], FeatureMapShape]:
    """Build one VGG group of convolutions and its max pooling; equal layers are one object."""
    layers: list[Layer] = []
    builder = LayerBuilder(feature_map)
    middle_layer: Layer | None = None
    for layer_number in range(1, num_convs + 1):
        is_middle = 1 < layer_number < num_convs
        if is_middle and middle_layer:
            layers.append(middle_layer)
            continue
        conv_name = f"{name}_{layer_number}"
        is_first = conv_name == "conv1_1"
        builder = builder.conv(
            conv_name, channels, 3, padding=1, bias=True, needs_input_gradient=not is_first
        ).relu(f"{conv_name} relu")
        if layer_number == num_convs:
            builder = builder.max_pool(f"{conv_name} pool", 2, stride=2)
        layers.append(builder.to_layer(conv_name))
        middle_layer = layers[-1] if is_middle else None
        builder = builder.start_next()
    return layers, builder.shape


def _build_classifier(feature_map: FeatureMapShape, hidden: int) -> tuple[Layer, ...]:
    """Build three fully connected layers with ReLU and dropout between them."""
    features = (feature_map.elements, hidden, hidden, 1000)
    layers: list[Layer] = []
    for layer_number, (in_features, out_features) in enumerate(pairwise(features), start=1):
        name = f"fc{layer_number}"
        builder = LayerBuilder(FeatureMapShape(in_features, 1, 1))
        if layer_number > 1:
            builder = builder.dropout(f"{name} dropout")
        builder = builder.linear(name, out_features)
        builder = builder.loss() if layer_number == 3 else builder.relu(f"{name} relu")
        layers.append(builder.to_layer(name))
    return tuple(layers)
