"""The fast OverFeat model as convnet-benchmarks timed it, without dropout or loss.

Each layer is a convolution or linear layer with its ReLU and pooling.

Source: Sermanet et al., arXiv:1312.6229, table 1 (from memory); dimensions from
    soumith/convnet-benchmarks torch7/imagenet_winners/overfeat.lua.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.model import Layer, Model

IMAGE_SHAPE = FeatureMapShape(3, 231, 231)


class _OverFeatConv(NamedTuple):
    channels: int
    kernel_size: int
    stride: int
    padding: int
    is_pooled: bool


_CONVOLUTIONS = (
    _OverFeatConv(96, 11, 4, 0, True),
    _OverFeatConv(256, 5, 1, 0, True),
    _OverFeatConv(512, 3, 1, 1, False),
    _OverFeatConv(1024, 3, 1, 1, False),
    _OverFeatConv(1024, 3, 1, 1, True),
)
_LINEAR_FEATURES = (3072, 4096, 1000)


def overfeat() -> Model:
    """Build OverFeat [fast]: five convolutions and three fully connected layers."""
    layers: list[Layer] = []
    builder = LayerBuilder(IMAGE_SHAPE)
    for layer_number, conv in enumerate(_CONVOLUTIONS, start=1):
        name = f"conv{layer_number}"
        builder = builder.conv(
            name,
            conv.channels,
            conv.kernel_size,
            stride=conv.stride,
            padding=conv.padding,
            bias=True,
            needs_input_gradient=layer_number > 1,
        ).relu(f"relu{layer_number}")
        if conv.is_pooled:
            builder = builder.max_pool(f"pool{layer_number}", 2, stride=2)
        layers.append(builder.to_layer(name))
        builder = builder.start_next()
    for layer_number, features in enumerate(_LINEAR_FEATURES, start=6):
        name = f"fc{layer_number}"
        builder = builder.linear(name, features)
        if features != _LINEAR_FEATURES[-1]:
            builder = builder.relu(f"relu{layer_number}")
        layers.append(builder.to_layer(name))
        builder = builder.start_next()
    return Model("overfeat-fast", tuple(layers), 1)
