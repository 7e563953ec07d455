"""Architectures that differ from GPT-2 in a norm, a bias or their positions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.models.huggingface.common_keys import ParsedConfig, num_heads, parse_common_keys
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.transformer_traits import TRAITS_BY_FAMILY

_LEGACY_KEY_NAMES: Mapping[str, tuple[str, ...]] = {
    "num_hidden_layers": ("n_layer", "num_layers"),
    "hidden_size": ("n_embed", "n_embd"),
    "num_attention_heads": ("n_head", "num_heads"),
    "max_position_embeddings": ("n_positions", "seq_length"),
}
"""Names that older files have for keys of most architectures."""


class GptVariant(NamedTuple):
    """How an architecture differs from GPT-2.

    Fields:
        traits: Overrides of `TransformerTraits` fields.
        is_tied: Default of `tie_word_embeddings`.
    """

    traits: Mapping[str, Any] = {}
    has_learned_positions: bool = False
    is_tied: bool = True


GPT_VARIANTS: Mapping[str, GptVariant] = {
    "bloom": GptVariant({"has_embedding_norm": True, "has_dropout": False}),
    "gpt_bigcode": GptVariant(has_learned_positions=True),
    "gpt_neo": GptVariant({"qkv_bias": False, "has_dropout": False}, has_learned_positions=True),
    "gptj": GptVariant(
        {
            "norms": 1,
            "is_rotary": True,
            "has_dropout": False,
            "qkv_bias": False,
            "projection_bias": False,
            "head_bias": True,
        },
        is_tied=False,
    ),
    "starcoder2": GptVariant({"is_rotary": True, "has_dropout": False}),
}


def parse_gpt_variant(model_type: str, config: HfConfig) -> ParsedConfig:
    """Parse the config of an architecture in `GPT_VARIANTS`."""
    variant = GPT_VARIANTS[model_type]
    legacy_values = {
        standard_key: config.content.get(config.resolve_key(*aliases))
        for standard_key, aliases in _LEGACY_KEY_NAMES.items()
    }
    config = config.with_defaults(
        {key: value for key, value in legacy_values.items() if value is not None}
    )
    heads = num_heads(config)
    is_multi_query = model_type == "gpt_bigcode" and config.get_bool("multi_query", default=True)
    hidden = config.get_int("hidden_size")
    ffn_hidden = config.get_int(config.resolve_key("intermediate_size", "n_inner"), 4 * hidden)
    traits = replace(TRAITS_BY_FAMILY["gpt"], label=model_type)
    if not config.get_bool("use_bias", default=True):
        traits = replace(traits, qkv_bias=False, projection_bias=False, feed_forward_bias=False)
    return parse_common_keys(
        config,
        family="gpt",
        traits=replace(traits, **variant.traits),
        kv_heads=1 if is_multi_query else config.get_int("num_key_value_heads", heads),
        ffn_hidden=ffn_hidden,
        is_tied=variant.is_tied,
        extra_positions=0 if variant.has_learned_positions else None,
    )
