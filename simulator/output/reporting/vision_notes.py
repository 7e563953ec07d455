"""Describe the vision encoder of a plan, or warn that an encoder is left out."""

from __future__ import annotations

from rehearsal.models.model import Model
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.prediction.results.vision_summary import summarize_vision


def omitted_encoder_warnings(model: Model) -> list[str]:
    """Return a warning for each encoder of the checkpoint that the prediction does not count."""
    if model.shape is None:
        return []
    warnings = [
        f"the {name} encoder is left out: it is not modelled for this model type"
        for name in model.shape.unmodelled_encoders
    ]
    if model.shape.vision and not model.vision:
        warnings.append(
            "the vision encoder is left out: set model.images_per_sample to count it (0 for"
            " text-only data)"
        )
    return warnings


def describe_vision(model: Model) -> list[str]:
    """Return lines on a sample's images, and on the size and share of the encoder."""
    summary = summarize_vision(model)
    if summary is None:
        return []
    size = f"encoder and projector: {summary.parameters:,} parameters"
    if not summary.images_per_sample:
        return [f"{size}, loaded but not run"]
    images = (
        f"{pluralize(summary.images_per_sample, 'image')} per sample: {summary.patches:,} patches,"
        f" {summary.image_tokens:,} of the {model.tokens_per_sample:,} tokens"
    )
    lines = [images, f"{size}, {summary.flop_share:.0%} of the FLOPs"]
    if model.vision and model.vision.encoder.max_tiles > 1:
        lines.insert(1, model.vision.describe_tiles())
    if frozen := summary.frozen_parts:
        lines.append(f"frozen: {', '.join(frozen)}")
    if "encoder" in frozen and summary.has_encoder_backward:
        lines.append("checkpointing in transformers 5 still runs the encoder's backward pass")
    return lines
