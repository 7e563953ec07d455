"""The cross-attention of an encoder-decoder's decoder block.

Queries come from the previous block. Keys and values come from the encoder output, which every
decoder block reads and passes on.

Assumes: attention of t target tokens to s source tokens costs as much as self-attention with the
same number of scores.

Limits: the first decoder block reuses the encoder's embedding table. The all-reduce between its two
copies in a pipeline is not modelled.

Source: T5, arXiv:1910.10683, section 2.1, from memory; its tensors are those of
huggingface/transformers.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from math import sqrt

from rehearsal.models.attention import (
    build_core_attention,
    build_output_projection,
    build_qkv_layout,
)
from rehearsal.models.operators import Linear, Operator, Split
from rehearsal.models.transformer_elementwise import build_hidden_norm, build_residual
from rehearsal.models.transformer_shape import TransformerShape


def build_cross_attention(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the norm, the cross-attention and the residual addition."""
    target_length, hidden, traits = shape.sequence_length, shape.hidden, shape.traits
    query_features, has_bias = shape.heads * shape.head_dim, traits.qkv_bias
    bidirectional = replace(shape, variant=replace(traits, is_causal=False, is_rotary=False))
    source_length = shape.encoder_length or target_length
    scores_shape = replace(
        bidirectional, sequence_length=round(sqrt(source_length * target_length))
    )
    # Queries are the target's; keys and values are the source's.
    layout_shape = replace(
        bidirectional, sequence_length=round((target_length + 2 * source_length) / 3)
    )
    return prefix_names(
        "cross",
        (
            build_hidden_norm("attention norm", shape),
            Linear("q", target_length, hidden, query_features, bias=has_bias, split=Split.COLUMN),
            Linear(
                "kv",
                source_length,
                hidden,
                2 * query_features,
                bias=has_bias,
                split=Split.COLUMN,
                # All blocks read the same encoder output, so only the first saves it.
                saves_input=shape.side == "first target",
                split_sizes=(query_features, query_features),
                is_unfused=shape.has_unfused_qkv,
            ),
            build_qkv_layout(layout_shape, 3 * query_features),
            *build_core_attention(scores_shape, shape.head_dim, shape.v_head_dim),
            *build_output_projection(shape, shape.heads * shape.v_head_dim),
            build_residual("attention residual", shape),
        ),
    )


def prefix_names(prefix: str, operators: Iterable[Operator]) -> tuple[Operator, ...]:
    """Return the operators with `prefix` before their names."""
    return tuple(
        replace(op, name=f"{prefix} {op.name}")  # type: ignore[type-var]  # all are
        for op in operators
    )
