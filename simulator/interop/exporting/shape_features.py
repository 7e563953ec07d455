"""Find the features of a transformer that an export format has no options for."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import fields

from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.models.transformer_layers.transformer_traits import TRAITS_BY_FAMILY

_COMMON_FIELDS = {
    "num_labels",  # `task` stands for it
    "has_both_mixers",  # `recurrence` stands for it
    "rotary_fraction",  # a format without it rotates in every layer, which changes no weight
    "node_limit",  # it changes where tokens go, but no layer
    *("vision", "idle_encoders"),  # scripts build only the language model
    "loss_precision",  # the exporter checks its key
    *("modeling", "label"),  # only transformers reads them
    *("family", "layers", "hidden", "heads", "sequence_length", "vocabulary"),
    *("feed_forward", "kv_heads", "tied", "positions", "attention", "kernels"),
    *("fused_loss", "loss_chunks", "loss_metrics", "stated_head_dim", "experts", "latent"),
    *("variant", "window", "has_head_norms", "qkv_bias", "has_padding_mask"),
    *("top_k", "expert_feed_forward", "shared_experts", "dense_layers", "shared_width"),
}
GPT_OSS_FIELDS = frozenset({"has_sinks", "has_bias", "windowed", "projection_bias"})
"""What gpt-oss has besides: attention sinks, biases, and a window in every second layer."""
_FEATURE_NAMES = {
    "kinds": "different layer types",
    "windowed": "alternating attention windows",
    "norms": "placement of norms",
    "is_chunked": "chunked attention",
    "stated_v_head_dim": "value head dimension",
    "has_liger": "Liger or Unsloth kernels",
    "task": "classification head",
    "has_wide_norms": "QK norms across heads",
    "has_sinks": "attention sinks",
    "has_bias": "expert biases",
    "recurrence": "state-space layers",
    "half": "layers without attention or MLP",
}


def find_unsupported_features(shape: TransformerShape, exported: Container[str]) -> list[str]:
    """Return the features of a shape, its experts and its traits that are not exported.

    Any field that is neither common nor in `exported` must have its default, so that a field
    added later is never lost silently.
    """
    traits = shape.traits
    family_traits = TRAITS_BY_FAMILY[shape.family]
    names = [
        field.name
        for record in (shape, shape.experts)
        if record is not None
        for field in fields(record)
        if getattr(record, field.name) != field.default
    ]
    # The traits are compared with those of the family, which the format is assumed to build.
    names += [
        field.name
        for field in fields(traits)
        if getattr(traits, field.name) != getattr(family_traits, field.name)
    ]
    return [
        _FEATURE_NAMES.get(name, name.removeprefix("has_").replace("_", " "))
        for name in names
        if name not in _COMMON_FIELDS and name not in exported
    ]


def is_gpt_oss(shape: TransformerShape) -> bool:
    """Return whether a shape has the architecture of gpt-oss."""
    return shape.traits.has_sinks and shape.experts is not None and shape.experts.has_bias
