"""Parse the configs of encoder-decoder models: T5, BART and their variants."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.huggingface.common_keys import ParsedConfig, parse_common_keys
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.per_block_overrides import BlockOverrides, apply_block_overrides
from rehearsal.models.transformer_layers.transformer_shape import MoeShape
from rehearsal.models.transformer_layers.transformer_traits import (
    TRAITS_BY_FAMILY,
    TransformerTraits,
)


class BartVariant(NamedTuple):
    """The position embeddings and outer norms of a BART-like architecture."""

    has_learned_positions: bool = False
    has_embedding_norm: bool = False
    has_final_norm: bool = False


BART_VARIANTS: Mapping[str, BartVariant] = {
    "bart": BartVariant(has_learned_positions=True, has_embedding_norm=True),
    "m2m_100": BartVariant(has_final_norm=True),
    "marian": BartVariant(),
    "mbart": BartVariant(has_learned_positions=True, has_embedding_norm=True, has_final_norm=True),
    "pegasus": BartVariant(has_final_norm=True),
    "plbart": BartVariant(has_learned_positions=True, has_embedding_norm=True),
}
_BART_POSITION_OFFSET = 2
"""Unused leading rows of BART's position table."""


def parse_bart(model_type: str, config: HfConfig) -> ParsedConfig:
    """Read the dimensions of a BART-like encoder-decoder from its config.json."""
    variant = BART_VARIANTS[model_type]
    heads = config.get_int("encoder_attention_heads")
    encoder_layers = config.get_int("encoder_layers")
    decoder_layers = config.get_int("decoder_layers", encoder_layers)
    traits = replace(
        TRAITS_BY_FAMILY["gpt"],
        label="bart",
        has_embedding_norm=variant.has_embedding_norm,
        has_final_norm=variant.has_final_norm,
    )
    parsed = parse_common_keys(
        _with_standard_keys(config, encoder_layers + decoder_layers, heads),
        family="gpt",
        traits=traits,
        kv_heads=heads,
        ffn_hidden=config.get_int("encoder_ffn_dim"),
        is_tied=True,
        extra_positions=_BART_POSITION_OFFSET if variant.has_learned_positions else None,
    )
    decoder_heads = config.get_int("decoder_attention_heads", heads)
    decoder_overrides = {
        "feed_forward": config.get_int("decoder_ffn_dim", parsed.shape.feed_forward),
        "heads": decoder_heads,
        "kv_heads": decoder_heads,
    }
    dimensions: list[BlockOverrides] = [{}] * encoder_layers
    dimensions += [decoder_overrides] * decoder_layers
    sides = _encoder_decoder_overrides(encoder_layers, decoder_layers, traits)
    shape = replace(parsed.shape, attention="materialized")
    return parsed._replace(shape=apply_block_overrides(shape, sides, dimensions))


def parse_t5(config: HfConfig) -> ParsedConfig:
    """Parse the config of a T5, which has a relative position bias.

    The encoder and decoder each have one bias table; in UMT5 every block has one. Weight tying
    follows the config, as in published checkpoints, although transformers 5 always ties.
    """
    model_type = config.get_str("model_type")
    heads = config.get_int("num_heads")
    encoder_layers = config.get_int("num_layers")
    decoder_layers = config.get_int("num_decoder_layers", encoder_layers)
    default_activation = "gated-gelu" if model_type in {"umt5", "mt5"} else "relu"
    activation = config.get_str("feed_forward_proj") or default_activation
    traits = replace(
        TRAITS_BY_FAMILY["llama"],
        label="t5",
        is_gated=activation.startswith("gated"),
        is_rotary=False,
        has_dropout=True,
    )
    parsed = parse_common_keys(
        _with_standard_keys(config, encoder_layers + decoder_layers, heads),
        family="llama",
        traits=traits,
        kv_heads=heads,
        ffn_hidden=config.get_int("d_ff"),
        head_dim=config.get_int("d_kv", 64),
        is_tied=True,
    )
    buckets = config.get_int("relative_attention_num_buckets", 32)
    blocks = range(encoder_layers + decoder_layers)
    # The first block of the encoder and of the decoder owns the bias table that the others share.
    bias_owners = blocks if model_type == "umt5" else (0, encoder_layers)
    block_overrides: list[list[BlockOverrides]] = [
        _encoder_decoder_overrides(encoder_layers, decoder_layers, traits),
        [{"buckets": buckets if block in bias_owners else 0} for block in blocks],
    ]
    shape = replace(parsed.shape, attention="materialized")
    if model_type == "switch_transformers":
        # Switch Transformers route each token to one expert, and keep some blocks dense.
        num_experts = config.get_int("num_experts")
        ffn_hidden = shape.feed_forward
        moe = MoeShape(experts=num_experts, top_k=1, expert_feed_forward=ffn_hidden)
        shape = replace(shape, experts=moe)
        encoder_moe_layers = config.get_int("num_sparse_encoder_layers", 3, minimum=0)
        decoder_moe_layers = config.get_int("num_sparse_decoder_layers", 3, minimum=0)
        block_overrides.append(
            _dense_block_overrides(encoder_layers, encoder_moe_layers)
            + _dense_block_overrides(decoder_layers, decoder_moe_layers)
        )
    return parsed._replace(shape=apply_block_overrides(shape, *block_overrides))


def _with_standard_keys(config: HfConfig, layers: int, heads: int) -> HfConfig:
    """Return the config with the key names that most architectures use."""
    counts = {"num_hidden_layers": layers, "num_attention_heads": heads}
    return config.with_aliases({"hidden_size": "d_model"}).with_values(counts)


def _encoder_decoder_overrides(
    encoder_layers: int, decoder_layers: int, traits: TransformerTraits
) -> list[BlockOverrides]:
    """Return the overrides that mark each block as encoder or decoder."""
    encoder_overrides = {"side": "source", "variant": replace(traits, is_causal=False)}
    return [
        *[encoder_overrides] * encoder_layers,
        {"side": "first target"},
        *[{"side": "target"}] * (decoder_layers - 1),
    ]


def _dense_block_overrides(num_layers: int, num_moe_layers: int) -> list[BlockOverrides]:
    """Return per-block settings that make all but `num_moe_layers` spaced blocks dense."""
    step = num_layers // num_moe_layers if num_moe_layers else num_layers
    return [
        {} if step == 1 or index % step == 1 else {"experts": None} for index in range(num_layers)
    ]
