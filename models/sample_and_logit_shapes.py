"""The input shape, output shape and loss of a model."""

from __future__ import annotations

import math

from rehearsal.models.elementwise.elementwise_functions import Distances, Loss
from rehearsal.models.model import Model
from rehearsal.models.operators import Convolution, Elementwise, Linear, LocallyConnected, Operator


def first_non_elementwise_operator(model: Model) -> Operator:
    """Return the model's first operator that is not elementwise, such as a convolution."""
    operators = (operator for layer in model.layers for operator in layer.operators)
    return next(operator for operator in operators if not isinstance(operator, Elementwise))


def sample_shape(model: Model) -> tuple[int, ...] | None:
    """Return the shape of one input sample, which is (C, H, W) for an image.

    Return None if the input is not a dense tensor, such as for token ids.
    """
    match first_non_elementwise_operator(model):
        case Convolution() | LocallyConnected() as input_operator:
            image_side = math.isqrt(input_operator.input_elements // input_operator.channels_in)
            return input_operator.channels_in, image_side, image_side
        case Linear(in_features=in_features):
            return (in_features,)
    return None


def logits_shape(model: Model) -> tuple[int, int]:
    """Return `(predictions per sample, number of classes)` of the model's logits."""
    for operator in reversed(model.layers[-1].operators):
        match operator:
            case Linear(rows_per_sample=rows, out_features=out_features):
                return rows, out_features
            case Elementwise(function=Distances(num_classes=num_classes)):
                return 1, num_classes
    raise AssertionError(model.name)


def loss_kind(model: Model) -> str | None:
    """Return the kind of loss that ends the last layer, if any."""
    last_operator = model.layers[-1].operators[-1]
    function = last_operator.function if isinstance(last_operator, Elementwise) else None
    if isinstance(function, Distances):
        return "distance"
    return function.kind if isinstance(function, Loss) else None
