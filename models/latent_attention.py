"""Multi-head latent attention (MLA).

The input is projected down to a query latent, a KV latent and a rotary key that all heads share.
The latents are normalised and projected up to the heads. Tensor parallelism replicates the down
projections and shards the up projections.

Limits: keys and values are materialized for all heads, as in training; the absorbed form for
decoding is not modelled. The two down projections are one GEMM, so their input is read and saved
once.

Source: DeepSeek-V2, arXiv:2405.04434, section 2.1; the replicated down projections,
Megatron-LM's MLASelfAttention; both from memory.
"""

from __future__ import annotations

from rehearsal.models.attention import (
    build_core_attention,
    build_output_gate,
    build_output_projection,
)
from rehearsal.models.functions import LatentHeads, Normalisation
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.sparse_indexer import build_indexer
from rehearsal.models.transformer_elementwise import build_norm, inner_norm_cost
from rehearsal.models.transformer_shape import MlaShape, TransformerShape


def build_latent_attention(shape: TransformerShape, latent: MlaShape) -> tuple[Operator, ...]:
    """Build the down and up projections, core attention and output projection."""
    return (
        *_build_down_and_q_projections(shape, latent),
        *_build_kv_projection(shape, latent),
        *(build_indexer(shape, shape.indexer) if shape.indexer else ()),
        _build_qkv_layout(shape, latent),
        *build_core_attention(shape, latent.qk_head_dim, latent.value_width),
        *(_build_gate(shape, latent) if shape.traits.output_gate == "feature" else ()),
        *build_output_projection(shape, shape.heads * latent.value_width),
    )


def _build_gate(shape: TransformerShape, latent: MlaShape) -> tuple[Operator, ...]:
    """Build a per-feature gate on the attention output."""
    seq_len, hidden = shape.sequence_length, shape.hidden
    gate_features = shape.heads * latent.value_width
    gate_projection = Linear(
        "gates", seq_len, hidden, gate_features, bias=False, split=Split.COLUMN, saves_input=False
    )
    return gate_projection, build_output_gate(seq_len * gate_features)


def _build_down_and_q_projections(
    shape: TransformerShape, latent: MlaShape
) -> tuple[Operator, ...]:
    seq_len, hidden = shape.sequence_length, shape.hidden
    query_rank, query_features = latent.query_rank, shape.heads * latent.qk_head_dim
    down_features = query_rank + latent.kv_rank + latent.rotary_width
    bias = shape.traits.qkv_bias
    down_projection = Linear("down projection", seq_len, hidden, down_features, bias=bias)
    if not query_rank:
        q_projection = Linear(
            "q", seq_len, hidden, query_features, bias=False, split=Split.COLUMN, saves_input=False
        )
        return down_projection, q_projection
    function = Normalisation("rms", query_rank)
    return (
        down_projection,
        build_norm(
            "q norm", seq_len * query_rank, query_rank, function, cost=inner_norm_cost(shape)
        ),
        Linear("q up", seq_len, query_rank, query_features, bias=False, split=Split.COLUMN),
    )


def _build_kv_projection(shape: TransformerShape, latent: MlaShape) -> tuple[Operator, ...]:
    seq_len, kv_rank = shape.sequence_length, latent.kv_rank
    kv_features = shape.heads * (latent.plain_width + latent.value_width)
    function = Normalisation("rms", kv_rank, start=latent.query_rank)
    return (
        build_norm("kv norm", seq_len * kv_rank, kv_rank, function, cost=inner_norm_cost(shape)),
        Linear("kv up", seq_len, kv_rank, kv_features, bias=False, split=Split.COLUMN),
    )


def _build_qkv_layout(shape: TransformerShape, latent: MlaShape) -> Elementwise:
    """Build the RoPE and the concatenation of each head's NoPE and RoPE features.

    It reads the projections and the shared key, and writes and saves q, k and v. In Hugging Face
    code, v is a view of the up projection, which keeps the NoPE keys alive too.
    """
    seq_len, heads = shape.sequence_length, shape.heads
    read_features = heads * (latent.qk_head_dim + latent.plain_width + latent.value_width)
    written_features = heads * (2 * latent.qk_head_dim + latent.value_width)
    bytes_accessed = 2.0 * seq_len * (read_features + latent.rotary_width + written_features)
    is_fused = shape.hf_implementation is None
    saved_features = written_features if is_fused else written_features + heads * latent.plain_width
    return Elementwise(
        "qkv layout",
        forward_bytes=bytes_accessed,
        backward_bytes=bytes_accessed,
        activation_bytes=2.0 * seq_len * saved_features,
        split=Split.INNER,
        launches=(3, 3) if is_fused else (18, 26),
        function=LatentHeads(latent.plain_width, latent.rotary_width, latent.value_width),
    )
