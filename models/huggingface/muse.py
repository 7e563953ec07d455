"""Parse the configs of Muse Glimmer and Muse Spark."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.huggingface.common_keys import MAX_LAYERS, ParsedConfig
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.llama_like import parse_llama_variant

MUSE_TYPES = ("muse_glimmer", "muse_spark")
_FULL_ATTENTION_PERIOD = 4


def parse_muse(model_type: str, config: HfConfig) -> ParsedConfig:
    """Read a Muse config.json, whose pattern of sliding windows is aligned to the last block."""
    num_layers = config.get_int("num_hidden_layers", maximum=MAX_LAYERS)
    layer_types = [
        "sliding_attention" if num_later % _FULL_ATTENTION_PERIOD else "full_attention"
        for num_later in reversed(range(num_layers))
    ]
    parsed = parse_llama_variant(model_type, config.with_defaults({"layer_types": layer_types}))
    if parsed.shape.experts is None:
        return parsed
    latent = config.get_int("moe_hidden_size")
    experts = replace(parsed.shape.experts, latent=latent, has_expert_norms=True)
    return parsed._replace(shape=replace(parsed.shape, experts=experts))
