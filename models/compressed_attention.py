"""Attention over a window of tokens and over compressed keys (DeepSeek-V4).

All heads share one vector a token as key and value. Beside the last w tokens a query
meets vectors that stand for m tokens each: all of them where m is large, and a chosen k
where it is small. Over s tokens that leaves of the causal triangle

    1 - (1 - w / s)² + (1 - (1 - k m / s)²) / m

What heads give is projected group by group to a narrow vector, and that to the stream.

The residual stream is several: each half of a block reads a mixture of them, and writes
to all, with weights that a product gives (hyper-connections).

Limits: no tensor rank divides these blocks.

Source: the tensors, those of DeepseekV4ForCausalLM of huggingface/transformers, which
the tests count; Zhu et al., Hyper-Connections, arXiv:2409.19606, from memory.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.functions import Normalisation
from rehearsal.models.key_choice import KeyScores
from rehearsal.models.operators import Elementwise, Linear, Operator
from rehearsal.models.transformer_elements import norm_of, vectors
from rehearsal.models.transformer_shape import Compression, TransformerShape

OUTPUT_GROUPS = "output groups"
"""Name of an operator that no tensor rank divides."""


def compressed_attention(shape: TransformerShape, compression: Compression) -> tuple[Operator, ...]:
    """Queries, the shared vector, its compression, attention, and both projections."""
    tokens, hidden, width = shape.sequence_length, shape.hidden, shape.head
    rank, heads = compression.query_rank, shape.heads * width
    narrow = compression.output_groups * compression.output_rank
    groups = Linear(OUTPUT_GROUPS, tokens, heads // compression.output_groups, narrow, bias=False)
    attention = FlashAttention(
        "attention",
        shape.heads,
        tokens,
        width,
        is_causal=True,
        kv_heads=1,
        kept=_kept(shape, compression),
    )
    return (
        Linear("q", tokens, hidden, rank, bias=False),
        norm_of("q norm", tokens * rank, rank, Normalisation("rms", rank)),
        Linear("q up", tokens, rank, heads, bias=False),
        Linear("kv", tokens, hidden, width, bias=False, keeps_input=False),
        norm_of("kv norm", tokens * width, width, Normalisation("rms", width)),
        *(_compressor(shape, compression) if compression.rate else ()),
        vectors("sinks", shape.heads),
        attention,
        groups,
        Linear("projection", tokens, narrow, hidden, bias=False),
    )


def _kept(shape: TransformerShape, compression: Compression) -> float:
    """What a query meets, over all tokens before it [1]."""
    tokens, rate = shape.sequence_length, compression.rate
    kept = 1 - max(1 - shape.window / tokens, 0) ** 2
    if not rate:
        return min(kept, 1.0)
    chosen = compression.chosen * rate or tokens
    return min(kept + (1 - max(1 - chosen / tokens, 0) ** 2) / rate, 1.0)


def _compressor(shape: TransformerShape, compression: Compression) -> tuple[Operator, ...]:
    """Vectors for several tokens, and the choice among them where there is one.

    Where it is made, neighbouring vectors overlap, which takes twice as many features.
    """
    width, indexer = shape.head, compression.indexer
    if indexer is None:
        return _compressed("compressor", shape, compression.rate, width, width)
    tokens, rate, inner = shape.sequence_length, compression.rate, indexer.width
    queries, rank = indexer.heads * inner, compression.query_rank
    weights = Linear("index weights", tokens, shape.hidden, indexer.heads, bias=False)
    return (
        *_compressed("compressor", shape, rate, 2 * width, width),
        *_compressed("index compressor", shape, rate, 2 * inner, inner),
        Linear("index queries", tokens, rank, queries, bias=False, keeps_input=False),
        replace(weights, keeps_input=False),
        KeyScores("index scores", indexer.heads, tokens, inner, compression.chosen, rate),
    )


def _compressed(
    name: str, shape: TransformerShape, rate: int, features: int, width: int
) -> tuple[Operator, ...]:
    tokens, hidden = shape.sequence_length, shape.hidden
    return (
        Linear(name, tokens, hidden, 2 * features, bias=False, keeps_input=False),
        vectors(f"{name} places and norm", rate * features + width),
    )


def streams(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Mixing of n streams before and after a half of a block.

    Reads them for their weights, again for their mixture, and again with the result to
    write them: 4 n + 2 numbers a feature.
    """
    count, tokens, hidden = shape.streams, shape.sequence_length, shape.hidden
    elements = tokens * hidden
    return (
        Linear(f"{name} weights", tokens, count * hidden, count**2 + 2 * count),
        vectors(f"{name} scales", 3),
        Elementwise(
            name,
            forward_bytes=2.0 * (3 * count + 2) * elements,
            backward_bytes=4.0 * (3 * count + 2) * elements,
            kept_bytes=2.0 * elements,
        ),
    )


def last_streams(shape: TransformerShape) -> tuple[Operator, ...]:
    """Their mixture after the last block."""
    count, tokens, hidden = shape.streams, shape.sequence_length, shape.hidden
    moved = 2.0 * (count + 1) * tokens * hidden
    return (
        Linear("stream weights", tokens, count * hidden, count),
        vectors("stream scale", 1),
        Elementwise("streams", moved, 2 * moved),
    )
