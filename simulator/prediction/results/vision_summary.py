"""The figures of a vision encoder and its projector, for the report and JSON."""

from __future__ import annotations

from typing import NamedTuple, get_args

from rehearsal.models.model import Model, ModelPart
from rehearsal.units import Ratio


class VisionSummary(NamedTuple):
    """The images of one sample, and the encoder and projector that read them.

    Fields:
        parameters: Both trainable and frozen ones.
        flop_share: Of the model FLOP of a full-length sample.
        frozen_parts: The parts of the model that have neither trained weights nor adapters.
    """

    images_per_sample: int
    patches: int
    image_tokens: int
    parameters: int
    flop_share: Ratio
    frozen_parts: list[ModelPart]
    has_encoder_backward: bool


def summarize_vision(model: Model) -> VisionSummary | None:
    """Return the figures of a model's vision layers, or None if it has none."""
    if model.vision is None:
        return None
    tower = Model("vision", tuple(layer for layer in model.layers if layer.is_vision), 1)
    flop = tower.forward_flop() + tower.backward_flop()
    total_flop = model.forward_flop() + model.backward_flop()
    trained_parts = {layer.part for layer in model.layer_counts if layer.parameters}
    return VisionSummary(
        model.vision.images,
        model.vision.patches,
        model.vision.tokens,
        tower.parameters + tower.frozen_parameters,
        flop / total_flop,
        [part for part in get_args(ModelPart) if part not in trained_parts],
        any(layer.is_vision_block and layer.has_backward for layer in tower.layer_counts),
    )
