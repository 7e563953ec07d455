"""What sets one kind of transformer apart from another, beside its dimensions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

Family = Literal["gpt", "bert", "llama"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Traits:
    """Which operators a block is made of.

    Fields:
        label: what the kind is called; what was measured of one says little of another.
        norm: layer norm (gain and bias) or RMS norm (gain).
        norms: normalisations of the residual stream a block: 1 where attention and
            feed-forward share one, 4 where both also normalise their output [1].
        has_final_norm: whether the last block's output is normalised.
        has_embedding_norm: whether what the first block reads is.
        token_types: rows of a table that says which text a token is of; 0 without [1].
        has_pooler: whether a head judges the first token beside those of all.
        has_norm_bias: whether layer norms have a bias beside their gain.
        has_head_norms: whether queries and keys are normalised head by head.
        has_wide_norms: whether queries and keys are normalised with a gain a feature.
        output_gate: numbers a token that scale what attention gives: none, one a head,
            or one a feature.
        has_sinks: whether each head has a trained score of attending to nothing.
        is_gated: whether the feed-forward part multiplies two branches.
        is_rotary: whether queries and keys are rotated.
        is_causal: whether a token sees only those before it.
        has_padding_mask: whether scores of attention get a mask though a token sees all
            others.
        has_dropout: in attention, after it and after the feed-forward part.
        qkv_bias, projection_bias, feed_forward_bias, head_bias: which matrices have
            one, the last being that of the logits.
    """

    label: str
    norm: Literal["layer", "rms"]
    norms: int = 2
    has_final_norm: bool = True
    has_embedding_norm: bool = False
    token_types: int = 0
    has_pooler: bool = False
    has_norm_bias: bool = True
    has_head_norms: bool = False
    has_wide_norms: bool = False
    output_gate: Literal["none", "head", "feature"] = "none"
    has_sinks: bool = False
    is_gated: bool = False
    is_rotary: bool = False
    is_causal: bool = True
    has_padding_mask: bool = True
    has_dropout: bool = False
    qkv_bias: bool = False
    projection_bias: bool = False
    feed_forward_bias: bool = False
    head_bias: bool = False


_GPT = Traits(
    label="gpt",
    norm="layer",
    has_dropout=True,
    qkv_bias=True,
    projection_bias=True,
    feed_forward_bias=True,
)
_BERT = replace(
    _GPT, label="bert", is_causal=False, has_embedding_norm=True, token_types=2, has_pooler=True
)
_LLAMA = Traits(label="llama", norm="rms", is_gated=True, is_rotary=True)

TRAITS: Mapping[Family, Traits] = {"gpt": _GPT, "bert": _BERT, "llama": _LLAMA}
"""What a family is made of, unless a shape says otherwise."""

QWEN3 = replace(_LLAMA, label="qwen3", has_head_norms=True)
"""A Llama that normalises queries and keys."""
