"""Locally connected autoencoders: filters, L2 pooling and contrast normalisation.

The nine-layer model of Le et al. has three stacks of these three sublayers. Coates et al. scaled it
from 185 million to 11.2 billion weights with the number of GPUs, and timed one forward and backward
pass. Each sublayer is a `Layer` here.

Limits: only the encoder is counted. There are no decoder weights and no loss.

Source: Le et al., arXiv:1112.6209, section 3 and figure 1 (18 x 18 receptive fields, 8 feature
maps, 5 x 5 pooling; from memory and from notes; the paper counts "1 billion connections", this code
1.22); Coates et al., Deep learning with COTS HPC systems, ICML 2013 (sizes and GPU counts; from
memory). The strides are assumed, and so is the geometry of Coates' models: 20 x 20 fields with
stride 4, then 10 x 10, with 3 x 3 pooling and the channel count that best matches each published
size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape, scale_channels
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.elementwise.elementwise_functions import Contrast, Pool
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, LocallyConnected, SlidingWindow, Split, Window

IMAGE_SHAPE = FeatureMapShape(3, 200, 200)
_CONTRAST_WINDOW = 5  # side of the normalisation window


class AutoencoderStack(NamedTuple):
    """The dimensions of one stack of filters, pooling and normalisation."""

    channels: int
    receptive_field: Window
    pool: Window


class CoatesModel(NamedTuple):
    """One locally connected autoencoder of Coates et al. (2013): size, GPUs and channels."""

    published_parameters: float
    num_devices: int
    channels: int


COATES_MODELS: dict[str, CoatesModel] = {
    "coates-185m": CoatesModel(185e6, 1, 26),
    "coates-680m": CoatesModel(680e6, 4, 55),
    "coates-1.9b": CoatesModel(1.9e9, 9, 96),
    "coates-3b": CoatesModel(3.0e9, 16, 122),
    "coates-6.9b": CoatesModel(6.9e9, 36, 189),
    "coates-11.2b": CoatesModel(11.2e9, 64, 242),
}


def coates2013(name: str, image: int = IMAGE_SHAPE.height, thinning: int = 1) -> Model:
    """Build an autoencoder of Coates et al. (2013), with channels divided by `thinning`."""
    channels = scale_channels(COATES_MODELS[name].channels, thinning)
    first_stack = AutoencoderStack(channels, Window(20, 4), Window(3))
    later_stack = AutoencoderStack(channels, Window(10), Window(3))
    stacks = (first_stack, later_stack, later_stack)
    return build_locally_connected(name, FeatureMapShape(3, image, image), stacks)


def le2012(image: int = IMAGE_SHAPE.height, thinning: int = 1) -> Model:
    """Build the autoencoder of Le et al. (2012): three equal stacks of eight channels."""
    stack = AutoencoderStack(scale_channels(8, thinning), Window(18), Window(5))
    return build_locally_connected("le2012", FeatureMapShape(3, image, image), (stack,) * 3)


def build_locally_connected(
    name: str, image: FeatureMapShape, stacks: Sequence[AutoencoderStack]
) -> Model:
    """Build a model from stacks of filters, L2 pooling and contrast normalisation."""
    layers: list[Layer] = []
    feature_map = image
    for stack_number, stack in enumerate(stacks, start=1):
        filtered = _build_filters(feature_map, stack, needs_input_gradient=stack_number > 1)
        pooled = _build_l2_pool(filtered.shape, stack.pool)
        is_last = stack_number == len(stacks)
        normalised = _build_contrast_norm(pooled.shape, saves_output=is_last)
        layers += [
            filtered.to_layer(f"filters {stack_number}"),
            pooled.to_layer(f"pool {stack_number}"),
            normalised.to_layer(f"contrast {stack_number}"),
        ]
        feature_map = pooled.shape
    return Model(name, tuple(layers), 1, family="locally connected")


def _build_filters(
    feature_map: FeatureMapShape, stack: AutoencoderStack, *, needs_input_gradient: bool
) -> LayerBuilder:
    output_shape = feature_map.after_window(
        stack.receptive_field.size, stack.receptive_field.stride, 0, stack.channels
    )
    operator = LocallyConnected(
        "filters",
        feature_map.channels,
        stack.channels,
        stack.receptive_field,
        output_size=(output_shape.height, output_shape.width),
        input_elements=feature_map.elements,
        needs_input_gradient=needs_input_gradient,
    )
    return LayerBuilder(feature_map).append(operator, output_shape)


def _build_l2_pool(feature_map: FeatureMapShape, window: Window) -> LayerBuilder:
    """Build an L2 pooling over each channel.

    Forward reads the input and writes the output, and saves both. Backward reads both and the
    output gradient, and writes the input gradient.
    """
    output_shape = feature_map.after_window(window.size, window.stride, 0)
    sliding_window = _build_sliding_window(window, feature_map, output_shape)
    bytes_accessed = 2.0 * (feature_map.elements + output_shape.elements)
    operator = Elementwise(
        "l2 pool",
        bytes_accessed,
        2.0 * bytes_accessed,
        activation_bytes=bytes_accessed,
        function=Pool("l2", window.size, window.stride),
        split=Split.SPATIAL,
        sliding_window=sliding_window,
    )
    return LayerBuilder(feature_map).append(operator, output_shape)


def _build_contrast_norm(feature_map: FeatureMapShape, *, saves_output: bool) -> LayerBuilder:
    """Build a local contrast normalisation: subtract a mean, divide by a deviation.

    Both statistics are one value per position, taken over all channels and a window. Each takes one
    pass to compute and one to apply, in forward and in backward. The deviations are saved. The next
    operator saves the output, if there is one.

    Only the sums over channels cross rank boundaries. The deviation depends on the mean, so there
    are two halo exchanges of one value per position.
    """
    elements = feature_map.elements
    num_positions = feature_map.height * feature_map.width
    saved_bytes = 2.0 * (num_positions + (elements if saves_output else 0))
    sliding_window = _build_sliding_window(
        Window(_CONTRAST_WINDOW), replace(feature_map, channels=2), feature_map
    )
    operator = Elementwise(
        "contrast",
        forward_bytes=2.0 * (6 * elements + 4 * num_positions),
        backward_bytes=2.0 * (8 * elements + 5 * num_positions),
        activation_bytes=saved_bytes,
        launches=(4, 4),
        function=Contrast(_CONTRAST_WINDOW),
        split=Split.SPATIAL,
        sliding_window=sliding_window._replace(num_passes=2),
    )
    return LayerBuilder(feature_map).append(operator)


def _build_sliding_window(
    window: Window, input_shape: FeatureMapShape, output_shape: FeatureMapShape
) -> SlidingWindow:
    input_size = input_shape.height, input_shape.width
    output_size = output_shape.height, output_shape.width
    return SlidingWindow(window, input_shape.channels, input_size, output_size)
