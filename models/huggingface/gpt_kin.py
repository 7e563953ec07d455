"""Architectures that differ from GPT-2 in a norm, a bias or their positions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.models.huggingface.draft import Draft, drafted, num_heads
from rehearsal.models.huggingface.values import ConfigValues
from rehearsal.models.transformer_traits import TRAITS

_NAMES: Mapping[str, tuple[str, ...]] = {
    "num_hidden_layers": ("n_layer", "num_layers"),
    "hidden_size": ("n_embed", "n_embd"),
    "num_attention_heads": ("n_head", "num_heads"),
    "max_position_embeddings": ("n_positions", "seq_length"),
}
"""Names that older files have for keys of most architectures."""


class Kin(NamedTuple):
    """What sets an architecture apart from GPT-2.

    Fields:
        traits: by name, with their values.
        has_table: whether positions are learned.
        is_tied: whether the output shares the embedding, where the file is silent.
    """

    traits: Mapping[str, Any] = {}
    has_table: bool = False
    is_tied: bool = True


GPT_KIN: Mapping[str, Kin] = {
    "bloom": Kin({"has_embedding_norm": True, "has_dropout": False}),
    "gpt_bigcode": Kin(has_table=True),
    "gpt_neo": Kin({"qkv_bias": False, "has_dropout": False}, has_table=True),
    "gptj": Kin(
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
    "starcoder2": Kin({"is_rotary": True, "has_dropout": False}),
}


def gpt_kin(name: str, values: ConfigValues) -> Draft:
    """A network of a row above."""
    kin = GPT_KIN[name]
    given = {ours: values.content.get(values.first(*n)) for ours, n in _NAMES.items()}
    values = values.over({key: n for key, n in given.items() if n is not None})
    heads = num_heads(values)
    is_single = name == "gpt_bigcode" and values.flag("multi_query", default=True)
    hidden = values.integer("hidden_size")
    inner = values.integer(values.first("intermediate_size", "n_inner"), 4 * hidden)
    traits = replace(TRAITS["gpt"], label=name)
    if not values.flag("use_bias", default=True):
        traits = replace(traits, qkv_bias=False, projection_bias=False, feed_forward_bias=False)
    return drafted(
        values,
        family="gpt",
        traits=replace(traits, **kin.traits),
        kv_heads=1 if is_single else values.integer("num_key_value_heads", heads),
        feed_forward=inner,
        is_tied=kin.is_tied,
        extra_positions=0 if kin.has_table else None,
    )
