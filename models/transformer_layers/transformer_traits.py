"""The architectural choices of a transformer, apart from its dimensions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal

Family = Literal["gpt", "bert", "llama"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TransformerTraits:
    """The architectural choices of a transformer: norms, biases, gating, RoPE and masks.

    Fields:
        label: Name of the architecture, under which calibration is recorded.
        norms: Hidden-state norms per block: 1 if attention and MLP share one, 4 if both also
            normalise their output.
        token_types: Rows of the token-type embedding table; 0 for none.
        has_pooler: Whether there is a next-sentence head on the first token.
        has_inner_norm_weight: False if the norms of the embedding and of the heads have no weights.
        has_head_norms: Whether queries and keys are normalised per head.
        has_wide_norms: Whether queries and keys are normalised across all heads.
        has_context_norm: Whether each head's output is normalised, without weights.
        has_query_scales: Whether each head learns to scale its queries by their position. The
            indexer's heads then do so too, on an input with a norm of its own.
        has_residual_gates: Whether each feature has a learned ratio of residual to sublayer output.
            The norm of the attention output then has no weights.
        output_gate: Granularity of the gate on the attention output.
        has_sinks: Whether each head has a learned attention sink.
        is_gated: Whether the MLP is gated, as in SwiGLU.
        has_padding_mask: Whether bidirectional attention still applies a mask.
        has_dropout: On the attention probabilities and after both sublayers.
        head_bias: Whether the output layer has a bias.
    """

    label: str
    norm: Literal["layer", "rms"]
    norms: int = 2
    has_final_norm: bool = True
    has_embedding_norm: bool = False
    token_types: int = 0
    has_pooler: bool = False
    has_norm_weight: bool = True
    has_norm_bias: bool = True
    has_inner_norm_weight: bool = True
    has_head_norms: bool = False
    has_wide_norms: bool = False
    has_context_norm: bool = False
    has_query_scales: bool = False
    has_residual_gates: bool = False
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


_GPT = TransformerTraits(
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
_LLAMA = TransformerTraits(label="llama", norm="rms", is_gated=True, is_rotary=True)

TRAITS_BY_FAMILY: Mapping[Family, TransformerTraits] = {"gpt": _GPT, "bert": _BERT, "llama": _LLAMA}
"""The default traits of each family, which `TransformerShape.variant` overrides."""

QWEN3_TRAITS = replace(_LLAMA, label="qwen3", has_head_norms=True)
"""A Llama that normalises queries and keys."""
