"""Parse the config keys that most Hugging Face architectures share."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.models.transformer_layers.transformer_traits import (
    TRAITS_BY_FAMILY,
    Family,
    TransformerTraits,
)

MAX_LAYERS = 1_048_576


class ParsedConfig(NamedTuple):
    """A transformer's dimensions and maximum sequence length, and notes on unapplied keys."""

    shape: TransformerShape
    max_positions: int
    notes: tuple[str, ...] = ()


def parse_common_keys(  # noqa: PLR0913 - what architectures differ in
    config: HfConfig,
    *,
    family: Family,
    traits: TransformerTraits,
    kv_heads: int,
    ffn_hidden: int | None = None,
    head_dim: int = 0,
    is_tied: bool = False,
    extra_positions: int | None = None,
) -> ParsedConfig:
    """Read the layer count, sizes and weight tying that most config.json files share.

    Args:
        ffn_hidden: None to read `intermediate_size`.
        head_dim: 0 for hidden / heads.
        is_tied: Default of `tie_word_embeddings`.
        extra_positions: Rows of the learned position table beyond the maximum sequence length; None
            without a table.
    """
    max_positions = config.get_int("max_position_embeddings", 2048)
    has_learned_positions = extra_positions is not None
    depth_key = config.resolve_key("num_hidden_layers", "num_layers")
    shape = TransformerShape(
        family=family,
        layers=config.get_int(depth_key, maximum=MAX_LAYERS),
        hidden=config.get_int("hidden_size"),
        heads=config.get_int("num_attention_heads"),
        sequence_length=1,
        vocabulary=config.get_int("vocab_size"),
        feed_forward=ffn_hidden or config.get_int("intermediate_size"),
        kv_heads=kv_heads,
        positions=max_positions + (extra_positions or 0) if has_learned_positions else 0,
        tied=config.get_bool("tie_word_embeddings", default=is_tied),
        attention="materialized" if has_learned_positions else "flash",
        stated_head_dim=head_dim,
        # None for the family's own traits, so that equal architectures have equal shapes.
        variant=None if traits == TRAITS_BY_FAMILY[family] else traits,
    )
    return ParsedConfig(shape, max_positions)


def num_heads(config: HfConfig) -> int:
    """Return the number of attention heads."""
    return config.get_int("num_attention_heads")
