"""Parse the configs of GPT- and BERT-like models: LayerNorm and an ungated MLP."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.models.huggingface.common_keys import ParsedConfig, num_heads, parse_common_keys
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.transformer_layers.transformer_traits import TRAITS_BY_FAMILY

_GPT = TRAITS_BY_FAMILY["gpt"]


def parse_bert(config: HfConfig) -> ParsedConfig:
    """Read a BERT config.json, including the pre-training heads."""
    return _parse_bert_like(config, has_pooler=True)


def parse_roberta(config: HfConfig) -> ParsedConfig:
    """Read a RoBERTa config.json; the model has no pooler and reserves two positions."""
    max_positions = config.get_int("max_position_embeddings", 512, minimum=3) - 2
    adjusted_config = config.with_values({"max_position_embeddings": max_positions})
    return _parse_bert_like(adjusted_config, extra_positions=2)


def parse_distilbert(config: HfConfig) -> ParsedConfig:
    """Read a DistilBERT config.json, whose key names differ from BERT's."""
    key_names = {
        "num_hidden_layers": "n_layers",
        "hidden_size": "dim",
        "num_attention_heads": "n_heads",
        "intermediate_size": "hidden_dim",
    }
    return _parse_bert_like(config.with_aliases(key_names).with_values({"type_vocab_size": 0}))


def _parse_bert_like(
    config: HfConfig, *, has_pooler: bool = False, extra_positions: int = 0
) -> ParsedConfig:
    num_token_types = config.get_int("type_vocab_size", 2, minimum=0)
    return parse_common_keys(
        config,
        family="bert",
        traits=replace(
            TRAITS_BY_FAMILY["bert"], has_pooler=has_pooler, token_types=num_token_types
        ),
        kv_heads=num_heads(config),
        is_tied=True,
        extra_positions=extra_positions,
    )


def parse_openai_gpt(config: HfConfig) -> ParsedConfig:
    """Read a GPT-1 config.json; the model is GPT-2 without the final norm."""
    parsed = parse_gpt2(config)
    traits = replace(_GPT, has_final_norm=False)
    return parsed._replace(shape=replace(parsed.shape, variant=traits))


def parse_phi(config: HfConfig) -> ParsedConfig:
    """Read a Phi config.json; attention and MLP of a block share one norm."""
    config.check_supported("qk_layernorm", False)
    traits = replace(_GPT, label="phi", norms=1, is_rotary=True, has_dropout=False, head_bias=True)
    kv_heads = config.get_int("num_key_value_heads", num_heads(config))
    return parse_common_keys(config, family="gpt", traits=traits, kv_heads=kv_heads)


def parse_gpt2(config: HfConfig) -> ParsedConfig:
    """Read a GPT-2 config.json, which uses key names such as `n_layer` and `n_embd`."""
    key_names = {
        "num_hidden_layers": "n_layer",
        "hidden_size": "n_embd",
        "num_attention_heads": "n_head",
        "max_position_embeddings": "n_positions",
    }
    return parse_common_keys(
        config.with_aliases(key_names),
        family="gpt",
        traits=_GPT,
        kv_heads=config.get_int("n_head"),
        ffn_hidden=config.get_int("n_inner", 4 * config.get_int("n_embd")),
        is_tied=True,
        extra_positions=0,
    )


def parse_opt(config: HfConfig) -> ParsedConfig:
    """Read an OPT config.json; its position embedding has two extra rows."""
    config.check_supported("word_embed_proj_dim", config.get_int("hidden_size"))
    config.check_supported("do_layer_norm_before", True)
    return parse_common_keys(
        config,
        family="gpt",
        traits=_GPT,
        kv_heads=num_heads(config),
        ffn_hidden=config.get_int("ffn_dim"),
        is_tied=True,
        extra_positions=2,
    )


def parse_gpt_neox(config: HfConfig) -> ParsedConfig:
    """Read a GPT-NeoX config.json; parallel attention and MLP cost the same as sequential."""
    has_bias = config.get_bool("attention_bias", default=True)
    traits = replace(
        _GPT,
        label="gpt-neox",
        is_rotary=True,
        has_dropout=False,
        qkv_bias=has_bias,
        projection_bias=has_bias,
    )
    return parse_common_keys(config, family="gpt", traits=traits, kv_heads=num_heads(config))


def parse_falcon(config: HfConfig) -> ParsedConfig:
    """Read a Falcon config.json, with multi-query attention or, in later versions, GQA.

    Early configs use other names for some keys.
    """
    legacy_keys = {"n_layer": "num_hidden_layers", "n_head": "num_attention_heads"}
    legacy_keys |= {"n_head_kv": "num_kv_heads"}
    legacy_values = {name: config.content.get(key) for key, name in legacy_keys.items()}
    config = config.with_defaults(legacy_values)
    has_groups = "n_head_kv" in config.content
    is_new_architecture = config.get_bool("new_decoder_architecture", default=has_groups)
    is_parallel = is_new_architecture or config.get_bool("parallel_attn", default=True)
    num_norms = config.get_int("num_ln_in_parallel_attn", 2) if is_new_architecture else 1
    has_bias = config.get_bool("bias", default=False)
    traits = replace(
        _GPT,
        label="falcon",
        norms=num_norms if is_parallel else 2,
        is_rotary=not config.get_bool("alibi", default=False),
        has_dropout=False,
        qkv_bias=has_bias,
        projection_bias=has_bias,
        feed_forward_bias=has_bias,
    )
    heads = num_heads(config)
    legacy_kv_heads = 1 if config.get_bool("multi_query", default=True) else heads
    return parse_common_keys(
        config,
        family="gpt",
        traits=traits,
        kv_heads=config.get_int("num_kv_heads", heads) if is_new_architecture else legacy_kv_heads,
        ffn_hidden=config.get_int("ffn_hidden_size", 4 * config.get_int("hidden_size")),
        is_tied=True,
    )


_LEGACY_KEY_NAMES: Mapping[str, tuple[str, ...]] = {
    "num_hidden_layers": ("n_layer", "num_layers"),
    "hidden_size": ("n_embed", "n_embd"),
    "num_attention_heads": ("n_head", "num_heads"),
    "max_position_embeddings": ("n_positions", "seq_length"),
}
"""Legacy aliases of the standard config keys."""


class GptVariant(NamedTuple):
    """How an architecture differs from GPT-2.

    Fields:
        traits: Overrides of `TransformerTraits` fields.
        is_tied: Default of `tie_word_embeddings`.
    """

    traits: Mapping[str, Any] = {}
    has_learned_positions: bool = False
    is_tied: bool = True


_GPTJ = GptVariant(
    {
        "norms": 1,
        "is_rotary": True,
        "has_dropout": False,
        "qkv_bias": False,
        "projection_bias": False,
        "head_bias": True,
    },
    is_tied=False,
)
GPT_VARIANTS: Mapping[str, GptVariant] = {
    "bloom": GptVariant({"has_embedding_norm": True, "has_dropout": False}),
    "codegen": _GPTJ,
    "gpt_bigcode": GptVariant(has_learned_positions=True),
    "gpt_neo": GptVariant({"qkv_bias": False, "has_dropout": False}, has_learned_positions=True),
    "gptj": _GPTJ,
    "starcoder2": GptVariant({"is_rotary": True, "has_dropout": False}),
}


def parse_gpt_variant(model_type: str, config: HfConfig) -> ParsedConfig:
    """Parse the config of an architecture in `GPT_VARIANTS`."""
    variant = GPT_VARIANTS[model_type]
    legacy_values = {
        standard_key: config.content.get(config.resolve_key(*aliases))
        for standard_key, aliases in _LEGACY_KEY_NAMES.items()
    }
    config = config.with_defaults(legacy_values)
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
