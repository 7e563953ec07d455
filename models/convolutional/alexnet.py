"""AlexNet in the variant of "One weird trick" (one tower, no local normalisation).

Source: Krizhevsky, arXiv:1404.5997; dimensions from pytorch/vision alexnet.py.
"""

from __future__ import annotations

from rehearsal.models.convolutional.elementwise_ops import FeatureMapShape, scale_channels
from rehearsal.models.convolutional.layer_builder import LayerBuilder
from rehearsal.models.model import Layer, Model


def alexnet(image: int = 224, thinning: int = 1) -> Model:
    """Build AlexNet for square images, with its widths divided by `thinning`."""
    builder = LayerBuilder(FeatureMapShape(3, image, image))
    layers: list[Layer] = []

    def end_layer(name: str, layer_builder: LayerBuilder) -> LayerBuilder:
        layers.append(layer_builder.to_layer(name))
        return layer_builder.start_next()

    # Five convolutions extract features. The image itself needs no gradient.
    width = scale_channels(64, thinning)
    builder = builder.conv(
        "conv1", width, 11, stride=4, padding=2, bias=True, needs_input_gradient=False
    )
    builder = end_layer("conv1", builder.relu("relu1").max_pool("pool1", 3, stride=2))
    builder = builder.conv("conv2", scale_channels(192, thinning), 5, padding=2, bias=True)
    builder = end_layer("conv2", builder.relu("relu2").max_pool("pool2", 3, stride=2))
    builder = builder.conv("conv3", scale_channels(384, thinning), 3, padding=1, bias=True)
    builder = end_layer("conv3", builder.relu("relu3"))
    builder = builder.conv("conv4", scale_channels(256, thinning), 3, padding=1, bias=True)
    builder = end_layer("conv4", builder.relu("relu4"))
    builder = builder.conv("conv5", scale_channels(256, thinning), 3, padding=1, bias=True)
    builder = end_layer("conv5", builder.relu("relu5").max_pool("pool5", 3, stride=2))

    # Three dense layers classify, with dropout before the first two.
    builder = builder.dropout("drop6", saves_input=False)
    hidden = scale_channels(4096, thinning)
    builder = end_layer("fc6", builder.linear("fc6", hidden).relu("relu6"))
    builder = end_layer("fc7", builder.dropout("drop7").linear("fc7", hidden).relu("relu7"))
    end_layer("fc8", builder.linear("fc8", 1000).loss())
    return Model("alexnet", tuple(layers), 1)
