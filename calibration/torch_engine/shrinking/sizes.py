"""Smaller models of the same architecture, by the keys that a plan may override."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

from rehearsal.calibration.torch_engine.shrinking.layout import KeyOverrides
from rehearsal.models.non_transformers import IMAGE_KEYS, NON_TRANSFORMERS
from rehearsal.models.transformer_shape import TransformerShape
from rehearsal.simulator.planning.plan import Plan

_WIDTHS = (2048, 1024, 512, 256, 128, 64, 32)
_CHANNEL_DIVISORS = (1, 2, 4, 8, 16, 32, 64, 128)
_IMAGE_SIZES = (128, 64)
_HEAD_WIDTH = 64
_MAX_EXPERTS = 4  # two on each of two EP ranks


def iter_smaller_models(plan: Plan, num_stages: int) -> Iterator[KeyOverrides]:
    """Yield `[model]` overrides, largest first, for `num_stages` virtual stages."""
    for overrides in _iter_model_dimensions(plan, num_stages):
        yield {f"model.{name}": value for name, value in overrides.items()}


def _iter_model_dimensions(plan: Plan, num_stages: int) -> Iterator[KeyOverrides]:
    section, model = plan.model, plan.build_model()
    network = NON_TRANSFORMERS.get(section.name or "")
    if model.is_captured:  # its operators are recorded at one size
        return
    if model.shape is not None:
        for width in _WIDTHS:
            yield _shrink_transformer(plan, model.shape, width, num_stages)
    elif section.widths:
        for width in _WIDTHS:
            yield {"widths": [min(layer_width, width) for layer_width in section.widths]}
    elif model.family == "lstm":
        num_layers = min(model.num_blocks, max(num_stages, 2))
        for width in _WIDTHS:
            yield {
                "name": None,  # the dimensions of published LSTMs are fixed
                "family": "lstm",
                "layers": num_layers,
                "hidden": min(section.hidden or width, width),
                "sequence_length": min(model.tokens_per_sample, width),
                "vocabulary": min(section.vocabulary or 4 * width, 4 * width),
            }
    elif network is not None and network.allowed_overrides == IMAGE_KEYS:
        for channel_divisor, image_size in product(_CHANNEL_DIVISORS, _IMAGE_SIZES):
            yield {
                "image": min(section.image or image_size, image_size),
                "thinning": max(section.thinning or 1, channel_divisor),
            }


def _shrink_transformer(
    plan: Plan, shape: TransformerShape, width: int, num_stages: int
) -> KeyOverrides:
    """Limit a transformer's dimensions to `width`, keeping GQA, MoE and MLA."""
    num_heads = max(4, width // _HEAD_WIDTH)
    experts, hidden = shape.experts, min(shape.hidden, width)
    num_dense_layers = min(experts.dense_layers, 1) if experts else 0
    overrides: KeyOverrides = {
        "layers": min(shape.layers, max(num_stages, 2)),
        "sequence_length": min(shape.sequence_length, width),
        "vocabulary": min(shape.vocabulary, 4 * width),
    }
    if shape.hidden > width:
        ffn_ratio = min(max(round(shape.feed_forward / shape.hidden), 1), 4)
        overrides |= {"hidden": width, "heads": num_heads, "feed_forward": ffn_ratio * width}
        if shape.latent is None and shape.kv_heads < shape.heads:
            overrides["kv_heads"] = num_heads // 2
        elif plan.model.kv_heads:
            overrides["kv_heads"] = num_heads
        if shape.latent is None and shape.head_width:
            overrides["head_width"] = width // num_heads
    if latent := shape.latent:
        head_dim = width // num_heads
        overrides |= {
            "query_rank": min(latent.query_rank, width // 2),
            "kv_rank": min(latent.kv_rank, width // 4),
            "plain_width": min(latent.plain_width, head_dim),
            "rotary_width": min(latent.rotary_width, head_dim // 2),
            "value_width": min(latent.value_width, head_dim),
        }
    if experts:
        overrides |= {
            "experts": min(experts.experts, _MAX_EXPERTS),
            "top_k": min(experts.top_k, 2),
            "expert_feed_forward": min(experts.expert_feed_forward, hidden),
        }
        if num_dense_layers:
            overrides["dense_layers"] = num_dense_layers
    return overrides
