"""LeNet-5 of 1998, with trainable subsampling and a sparsely connected C3.

A feature map of C3 reads three, four or all six maps of S2. C3 is therefore three grouped
convolutions over the same input. The output layer compares 84 features with ten fixed codes.

Limits: subsampling and the comparison are elementwise here, so their 8,720 connections add no FLOP.

Source: LeCun et al., Gradient-based learning applied to document recognition, Proceedings of the
IEEE, 1998, section II.B (from memory). Tests check its parameters and connections per layer.
"""

from __future__ import annotations

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.dataflow import LAYER_INPUT
from rehearsal.models.elementwise.elementwise_functions import Activation, Distances, Pool
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Convolution, Elementwise

IMAGE_SHAPE = FeatureMapShape(1, 32, 32)
# (feature maps of C3, feature maps of S2 that each reads), from table I.
_C3_CONNECTIONS = ((6, 3), (9, 4), (1, 6))


def lenet5() -> Model:
    """Build LeNet-5, with its convolutions, subsamplings and output grouped in four layers."""
    layers: list[Layer] = []
    builder = LayerBuilder(IMAGE_SHAPE).conv("C1", 6, 5, bias=True, needs_input_gradient=False)
    builder = _append_tanh(_append_subsampling(builder, "S2"), "S2 tanh")
    layers.append(builder.to_layer("C1 S2"))
    builder = _append_tanh(_append_subsampling(_append_c3(builder.start_next()), "S4"), "S4 tanh")
    layers.append(builder.to_layer("C3 S4"))
    builder = _append_tanh(builder.start_next().conv("C5", 120, 5, bias=True), "C5 tanh")
    layers.append(builder.to_layer("C5"))
    builder = _append_tanh(builder.start_next().linear("F6", 84), "F6 tanh")
    layers.append(_append_rbf_output(builder, 10).to_layer("F6 output"))
    return Model("lenet-5", tuple(layers), 1)


def _append_c3(builder: LayerBuilder) -> LayerBuilder:
    """Append LeNet-5's sparsely connected layer C3 as three grouped convolutions."""
    input_shape = builder.shape
    output_shape = input_shape.after_window(5, 1, 0, 16)
    for index, (out_channels, channels_per_group) in enumerate(_C3_CONNECTIONS):
        convolution = Convolution(
            f"C3 of {channels_per_group}",
            out_channels * channels_per_group,
            out_channels,
            kernel_size=(5, 5),
            output_size=(output_shape.height, output_shape.width),
            input_elements=input_shape.elements,
            groups=out_channels,
            bias=True,
            saves_input=index == 0,
        )
        builder = builder.append(convolution, output_shape, (LAYER_INPUT,))
    return builder


def _append_subsampling(builder: LayerBuilder, name: str) -> LayerBuilder:
    """Append a 2x2 sum pooling with a trainable weight and bias per channel.

    Its input is the concatenation of the preceding convolutions. Backward reads the sums and their
    gradient, and writes the input gradient.
    """
    output_shape = builder.shape.after_window(2, 2, 0)
    operator = Elementwise(
        name,
        forward_bytes=2.0 * (builder.shape.elements + output_shape.elements),
        backward_bytes=2.0 * (builder.shape.elements + 2 * output_shape.elements),
        activation_bytes=2.0 * output_shape.elements,
        parameters=2 * builder.shape.channels,
        function=Pool("scaled", 2, 2, channels=builder.shape.channels),
    )
    input_names = tuple(convolution.name for convolution in builder.operators)
    return builder.append(operator, output_shape, input_names)


def _append_tanh(builder: LayerBuilder, name: str) -> LayerBuilder:
    """Append a tanh, whose output the next layer saves."""
    elements = builder.shape.elements
    tanh = Activation("tanh")
    operator = Elementwise(name, 4.0 * elements, 6.0 * elements, function=tanh)
    return builder.append(operator)


def _append_rbf_output(builder: LayerBuilder, num_classes: int) -> LayerBuilder:
    """Append LeNet-5's output: the squared distance to a fixed code vector for each class.

    Forward reads the features and codes. Backward also reads one gradient per class, and writes one
    per feature.
    """
    features = builder.shape.elements
    code_elements = num_classes * features
    operator = Elementwise(
        "distances",
        forward_bytes=2.0 * (features + code_elements + num_classes),
        backward_bytes=2.0 * (2 * features + code_elements + num_classes),
        activation_bytes=2.0 * features,
        function=Distances(num_classes),
    )
    return builder.append(operator, FeatureMapShape(num_classes, 1, 1))
