"""torchgpipe's simplified U-Net: an encoder, a bottleneck and a decoder.

U-Net (B, C) has B convolutions per cell and C channels at the first of five levels. Each level
halves the resolution and doubles the channels.

Every module of torchgpipe's `Sequential` is a layer here, so that its published partitions apply.
`output_elements` includes all live skip connections.

Limits: skip connections pass through every stage in between, while torchgpipe sends them directly.

Source: kakaobrain/torchgpipe benchmarks/models/unet and benchmarks/unet-speed (192 x 192 images).
Tests compare parameters and FLOP with that code.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape, build_batch_norm
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.dataflow import LAYER_INPUT, skip_input_name
from rehearsal.models.elementwise.elementwise_functions import (
    Activation,
    Concatenation,
    Doubling,
    Dropout,
    Identity,
    Loss,
    Normalisation,
)
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise

IMAGE_SHAPE = FeatureMapShape(3, 192, 192)
_DEPTH = 5
_KERNEL_SIZE = 3


def unet(num_convs: int, channels: int) -> Model:
    """Build a U-Net with `num_convs` convolutions per cell and `channels` at the top level."""
    layers: list[Layer] = []
    feature_map = IMAGE_SHAPE
    skips = list[FeatureMapShape]()

    # Each encoder level keeps its output as a skip connection, and halves the resolution.
    for level in range(_DEPTH):
        width = channels * 2**level
        widths = [width] * num_convs
        layers += _build_cell(f"encoder {level + 1}", feature_map, widths, _total_elements(skips))
        encoder_output = _with_channels(feature_map, width)
        skips.append(encoder_output)
        layers += _build_downsampling(encoder_output, _total_elements(skips))
        feature_map = encoder_output.after_window(2, 2, 0)

    # The bottleneck's last convolution narrows to the channels of the deepest skip connection.
    bottleneck_channels = channels * 2**_DEPTH
    widths = [bottleneck_channels] * (num_convs - 1) + [bottleneck_channels // 2]
    layers += _build_cell("bottleneck", feature_map, widths, _total_elements(skips))
    feature_map = _with_channels(feature_map, bottleneck_channels // 2)

    # Each decoder level doubles the resolution, and concatenates that level's skip connection.
    for level in reversed(range(_DEPTH)):
        skip = skips.pop()
        concatenated = _with_channels(skip, feature_map.channels + skip.channels)
        layers += _build_upsampling(feature_map, concatenated, _total_elements(skips), skip)
        width = channels * 2**level // 2
        widths = [width] * num_convs
        layers += _build_cell(f"decoder {level + 1}", concatenated, widths, _total_elements(skips))
        feature_map = _with_channels(concatenated, width)
    layers.append(_build_segmentation_head(feature_map))
    return Model(f"unet-{num_convs}-{channels}", tuple(layers), 1)


def _total_elements(skips: list[FeatureMapShape]) -> int:
    return sum(feature_map.elements for feature_map in skips)


def _with_channels(feature_map: FeatureMapShape, channels: int) -> FeatureMapShape:
    return FeatureMapShape(channels, feature_map.height, feature_map.width)


def _build_layer(builder: LayerBuilder, name: str, live_skip_elements: int) -> Layer:
    """Build a U-Net layer whose output size includes the skip tensors still to be used."""
    output_elements = builder.shape.elements + live_skip_elements
    return replace(
        builder.to_layer(name),
        output_elements=output_elements,
        passthrough_elements=live_skip_elements,
    )


def _build_cell(
    name: str, feature_map: FeatureMapShape, widths: list[int], live_skip_elements: int
) -> Iterator[Layer]:
    """Return the layers of one U-Net level's convolutions; equal layers are one object."""
    layer_cache: dict[tuple[FeatureMapShape, int], tuple[Layer, ...]] = {}
    conv_blocks: list[tuple[Layer, ...]] = []
    for width in widths:
        conv_key = (feature_map, width)
        if conv_key not in layer_cache:
            layer_cache[conv_key] = (
                *_build_conv_block(name, feature_map, width, live_skip_elements),
            )
        conv_blocks.append(layer_cache[conv_key])
        feature_map = _with_channels(feature_map, width)
    return chain.from_iterable(conv_blocks)


def _build_conv_block(
    name: str, feature_map: FeatureMapShape, width: int, live_skip_elements: int
) -> Iterator[Layer]:
    """Yield a convolution, channel dropout, instance norm and leaky ReLU.

    The dropout saves one factor per channel, which two small kernels draw and scale. The norm is
    cuDNN's batch norm without parameters. The ReLU is not in place and saves its input.
    """
    builder = LayerBuilder(feature_map).conv(
        "conv", width, _KERNEL_SIZE, padding=1, needs_input_gradient=feature_map != IMAGE_SHAPE
    )
    yield _build_layer(builder, f"{name} conv", live_skip_elements)
    output_shape = builder.shape
    elements = output_shape.elements
    bytes_accessed = 4.0 * elements
    dropout = Elementwise(
        "dropout",
        bytes_accessed,
        bytes_accessed,
        2.0 * width,
        launches=(3, 1),
        function=Dropout(is_channelwise=True),
    )
    function = Normalisation("instance", width)
    norm = replace(build_batch_norm("norm", output_shape), parameters=0, function=function)
    relu = Elementwise(
        "relu", 4.0 * elements, 6.0 * elements, 2.0 * elements, function=Activation("leaky relu")
    )
    for operator in (dropout, norm, relu):
        builder = LayerBuilder(output_shape, (operator,))
        yield _build_layer(builder, f"{name} {operator.name}", live_skip_elements)


def _build_downsampling(feature_map: FeatureMapShape, live_skip_elements: int) -> Iterator[Layer]:
    """Yield the layer where a skip connection branches off, and the pooling after it.

    That layer is free in forward. Backward adds the gradients from the decoder and the pooling.
    """
    gradient_sum_bytes = 6.0 * feature_map.elements
    stash = Elementwise("skip", 0.0, gradient_sum_bytes, launches=(0, 1), function=Identity())
    stash_layer = _build_layer(LayerBuilder(feature_map, (stash,)), "skip", live_skip_elements)
    yield replace(stash_layer, skip_outputs=(LAYER_INPUT,))
    pool = LayerBuilder(feature_map).max_pool("down", 2, stride=2)
    yield _build_layer(pool, "down", live_skip_elements)


def _build_upsampling(
    feature_map: FeatureMapShape,
    concatenated: FeatureMapShape,
    live_skip_elements: int,
    skip: FeatureMapShape,
) -> Iterator[Layer]:
    """Yield the 2x upsampling and the concatenation with the skip connection.

    Each reads its inputs and writes its output once. The concatenation's gradients are views.
    """
    upsampled_shape = _with_channels(concatenated, feature_map.channels)
    bytes_accessed = 2.0 * (feature_map.elements + upsampled_shape.elements)
    upsample = LayerBuilder(
        upsampled_shape, (Elementwise("up", bytes_accessed, bytes_accessed, function=Doubling()),)
    )
    # The skip connection is still live until the concatenation consumes it.
    yield _build_layer(upsample, "up", live_skip_elements + skip.elements)
    concatenation = Elementwise(
        "concatenation", 4.0 * concatenated.elements, 0.0, launches=(1, 0), function=Concatenation()
    )
    builder = LayerBuilder(concatenated).append(
        concatenation, input_names=(LAYER_INPUT, skip_input_name(1))
    )
    yield replace(_build_layer(builder, "concatenation", live_skip_elements), num_skip_inputs=1)


def _build_segmentation_head(feature_map: FeatureMapShape) -> Layer:
    """Build the final 1x1 convolution and a per-pixel binary cross-entropy.

    The loss reads fp32 logits and targets in both passes, and saves the logits.
    """
    builder = LayerBuilder(feature_map).conv("segment", 1, 1)
    pixels = builder.shape.elements
    loss = Elementwise(
        "binary cross entropy",
        forward_bytes=8.0 * pixels,
        backward_bytes=12.0 * pixels,
        activation_bytes=4.0 * pixels,
        scales_with_dtype=False,
        function=Loss("binary cross entropy"),
    )
    return builder.append(loss).to_layer("segment")
