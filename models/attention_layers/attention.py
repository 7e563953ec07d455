"""The operators of self-attention, multi-head latent attention (MLA) and cross-attention.

Limits: grouped keys and values are repeated for all heads before attention, as without a fused
kernel. Adding a bias and reducing its gradient are free.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from math import sqrt

from rehearsal.models.attention_layers.attention_softmax import MaskedSoftmax
from rehearsal.models.attention_layers.compressed_attention import build_indexer
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.elementwise.elementwise_costs import (
    COMPLEX_ROPE,
    FUSED_ROPE,
    LOGSUMEXP,
    ROPE_CONCATENATION,
    SINKS,
    SOFTCAP,
    STRIDED_COPY,
    TRANSFORMERS_NORM,
    TRANSFORMERS_ROPE,
    ZERO_COST,
    ElementwiseCost,
)
from rehearsal.models.elementwise.elementwise_functions import (
    HeadGains,
    HeadNorm,
    Heads,
    JoinedHeads,
    LatentHeads,
    Normalisation,
)
from rehearsal.models.operators import BatchedMatmul, Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_layers.hf_implementation import HfImplementation
from rehearsal.models.transformer_layers.transformer_elementwise import (
    build_dropout,
    build_hidden_norm,
    build_norm,
    build_parameter,
    build_residual,
    build_weightless_norm,
    inner_norm_cost,
)
from rehearsal.models.transformer_layers.transformer_shape import (
    HF_KERNELS,
    UNFUSED_BACKENDS,
    MlaShape,
    TransformerShape,
)

_UNFUSED_SOFTMAX_MIN_DTYPE_BYTES = {
    "eager": 0,
    "fused-norm": 0,
    "huggingface": 4,
    "huggingface-autocast": 4,
}
"""By kernel backend, the smallest dtype size at which softmax and mask are not fused."""
_MAX_GQA_HEAD_DIM = 256  # `use_gqa_in_sdpa` in transformers 5.27


def build_attention(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the QKV projection, core attention and the output projection."""
    seq_len = shape.sequence_length
    hidden = shape.hidden
    traits = shape.traits
    key_features = shape.kv_heads * shape.head_dim
    value_features = shape.kv_heads * shape.v_head_dim
    # A block that reuses keys or values projects fewer than three of Q, K and V.
    qkv_features = (shape.heads * shape.head_dim, key_features, value_features)
    split_sizes = qkv_features[: 1 + shape.kv_products]
    gates_per_head = {"none": 0, "head": 1, "feature": shape.v_head_dim}[traits.output_gate]
    if gates_per_head > 0:
        split_sizes += (shape.heads * gates_per_head,)
    # The softmax kernel adds the relative position bias.
    position_bias = build_parameter("distance scores", shape.buckets * shape.heads, Split.INNER)
    return (
        Linear(
            "qkv",
            seq_len,
            hidden,
            sum(split_sizes),
            bias=traits.qkv_bias,
            split=Split.COLUMN,
            split_sizes=split_sizes,
            is_unfused=shape.has_unfused_qkv,
        ),
        *_build_qk_norms(shape),
        build_qkv_layout(shape, sum(split_sizes)),
        *(build_indexer(shape, shape.indexer) if shape.indexer else ()),
        *_build_sinks(shape),
        *((position_bias,) if shape.buckets else ()),
        *build_core_attention(shape, shape.head_dim, shape.v_head_dim),
        *((_build_context_norm(shape),) if traits.has_context_norm else ()),
        *((build_output_gate(shape, shape.v_head_dim),) if gates_per_head else ()),
        *build_output_projection(shape, shape.heads * shape.v_head_dim),
    )


def _build_sinks(shape: TransformerShape) -> tuple[Operator, ...]:
    return (build_parameter("sinks", shape.heads, Split.INNER),) if shape.traits.has_sinks else ()


def _build_context_norm(shape: TransformerShape) -> Elementwise:
    elements = shape.sequence_length * shape.heads * shape.v_head_dim
    return build_weightless_norm("context norm", elements, shape, Split.INNER)


def build_output_gate(shape: TransformerShape, v_head_dim: int) -> Elementwise:
    """Build the product of the attention output and its gates, which saves both."""
    elements = shape.sequence_length * shape.heads * v_head_dim
    num_gates = elements // v_head_dim if shape.traits.output_gate == "head" else elements
    return Elementwise(
        "output gate",
        forward_bytes=4.0 * elements + 2.0 * num_gates,
        backward_bytes=6.0 * elements + 4.0 * num_gates,
        activation_bytes=2.0 * (elements + num_gates),
        split=Split.INNER,
    )


def build_output_projection(shape: TransformerShape, in_features: int) -> tuple[Operator, ...]:
    """Build the transpose that merges the heads, and the output projection."""
    seq_len = shape.sequence_length
    bias = shape.traits.projection_bias
    # SDPA saves its output, which has the memory layout of the queries.
    hf_impl = shape.hf_implementation if shape.has_fused_attention else None
    # MLA concatenates its queries too, but only SDPA's flash kernel keeps their layout.
    latent = None if shape.window else shape.latent
    is_flash_mla = latent is not None and latent.qk_head_dim == latent.v_head_dim
    is_saved_twice = hf_impl is not None and (hf_impl.concatenates_rope or is_flash_mla)
    is_view = hf_impl is not None and not is_saved_twice
    is_unfused = shape.kernels in UNFUSED_BACKENDS
    return (
        # Transposes the heads back: reads and writes once.
        Elementwise(
            "context layout",
            forward_bytes=0.0 if is_view else 4.0 * seq_len * in_features,
            backward_bytes=0.0 if is_view else 4.0 * seq_len * in_features,
            activation_bytes=2.0 * seq_len * in_features if is_saved_twice else 0.0,
            split=Split.INNER,
            launches=(0, 0) if is_view else (1, 1),
            function=JoinedHeads(),
            passes=STRIDED_COPY.passes(seq_len * in_features) if is_unfused else ((), ()),
        ),
        Linear(
            "projection",
            seq_len,
            in_features,
            shape.hidden,
            bias=bias,
            split=Split.ROW,
            casts_input=True,
        ),
    )


def _build_qk_norms(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the norms of queries and keys.

    Either all heads share two replicated weight vectors, or each feature has its own weight. Keys
    that come from an earlier block are not normalised again.
    """
    if not (shape.traits.has_head_norms or shape.traits.has_wide_norms):
        return ()
    has_keys = shape.kv_products > 0
    heads = shape.heads + shape.kv_heads if has_keys else shape.heads
    elements = shape.sequence_length * heads * shape.head_dim
    if not shape.traits.has_inner_norm_weight:
        return (build_weightless_norm("head norms", elements, shape, Split.INNER),)
    cost = inner_norm_cost(shape)
    if shape.hf_implementation and has_keys:  # one module for queries, one for keys
        cost = cost._replace(launches=cost.followed_by(cost).launches)
    if shape.traits.has_wide_norms or not shape.traits.has_norm_weight:
        num_weights = heads * shape.head_dim if shape.traits.has_norm_weight else 0
        return (build_norm("head norms", elements, num_weights, None, Split.INNER, cost=cost),)
    num_weights = 2 * shape.head_dim if has_keys else shape.head_dim
    group_dims = (shape.heads // shape.kv_heads, shape.head_dim)
    return (
        build_norm("head norms", elements, 0, HeadNorm(*group_dims), Split.INNER, cost=cost),
        Elementwise(
            "head gains",
            0.0,
            0.0,
            parameters=num_weights,
            launches=(0, 0),
            function=HeadGains(*group_dims) if has_keys else None,
        ),
    )


def build_qkv_layout(shape: TransformerShape, qkv_width: int) -> Elementwise:
    """Build the operator that splits the QKV projection, applies RoPE and transposes heads.

    Without RoPE, attention reads strided views, and backward concatenates the three gradients. With
    RoPE, q and k are rotated, and k and v are repeated for all heads unless the attention kernel
    supports GQA. q, k and v are saved, to recompute core attention.
    """
    seq_len = shape.sequence_length
    query_features = shape.heads * shape.head_dim
    is_rotary = shape.traits.is_rotary
    written_features = 2 * query_features + shape.heads * shape.v_head_dim
    bytes_accessed = 2.0 * seq_len * (qkv_width + written_features)
    saved_bytes = 2.0 * seq_len * written_features
    rotary_fraction = shape.rotary_fraction if is_rotary else 0.0
    rotated_bytes = rotary_fraction * bytes_accessed
    key_features = shape.kv_heads * shape.head_dim
    rotated_elements = rotary_fraction * seq_len * (query_features + key_features)
    passes = STRIDED_COPY.passes(bytes_accessed / STRIDED_COPY.forward_bytes)
    launches = (3, 3) if is_rotary else (0, 1)
    if is_rotary and shape.kernels in {"engine", "xla"}:
        # The attention kernel supports GQA, so it reads views of q, k and v.
        bytes_accessed = rotated_bytes = FUSED_ROPE.forward_bytes * rotated_elements
        saved_bytes = 2.0 * seq_len * qkv_width
        passes = FUSED_ROPE.passes(rotated_elements)
    elif is_rotary and shape.kernels != "library":
        # k and v are repeated for all heads, unless the attention kernel supports GQA.
        supports_gqa = shape.kernels in HF_KERNELS
        is_copied = shape.kv_heads < shape.heads and not supports_gqa
        rope = COMPLEX_ROPE.followed_by(STRIDED_COPY) if is_copied else COMPLEX_ROPE
        bytes_accessed = rotated_bytes = rope.forward_bytes * rotated_elements
        passes = (rope.as_fused() if shape.kernels == "compiled" else rope).passes(rotated_elements)
        saved_bytes = 2.0 * seq_len * qkv_width if supports_gqa else saved_bytes
        if shape.kernels == "eager":  # once for the queries and once for the keys
            launches = rope.followed_by(rope).launches
    is_standard_qkv = shape.kv_products == 2 and shape.v_head_dim == shape.head_dim
    function = Heads(
        shape.heads // shape.kv_heads, shape.head_dim, is_rotary, shape.rotary_fraction
    )
    layout = Elementwise(
        "qkv layout",
        forward_bytes=rotated_bytes,
        backward_bytes=bytes_accessed,
        activation_bytes=saved_bytes,
        split=Split.INNER,
        launches=launches,
        passes=passes,
        function=function if is_standard_qkv else None,
    )
    hf_impl = shape.hf_implementation
    layout = _apply_hf_layout(layout, shape, hf_impl) if hf_impl else layout
    return _add_sdpa_copies(layout, shape) if shape.has_fused_attention else layout


def _masked_fraction(shape: TransformerShape) -> float:
    """Return the fraction of the blocks that give SDPA a dense mask.

    In a model without a sliding window, the mask is for padding, and every block gets it.
    """
    if shape.attention != "masked":
        return 0.0
    return shape.masked_block_fraction if shape.window else 1.0


def _add_sdpa_copies(layout: Elementwise, shape: TransformerShape) -> Elementwise:
    """Add the bytes of SDPA's dense mask and of repeated heads, averaged over blocks.

    The memory-efficient kernel does not support GQA. Transformers therefore copies k and v to all
    heads if it passes a mask, or if the heads are too wide for the other kernels. Falcon's single
    key-value head is broadcast instead.
    """
    masked_fraction = _masked_fraction(shape)
    repeated_fraction = masked_fraction
    if shape.hf_implementation and shape.head_dim > _MAX_GQA_HEAD_DIM:
        repeated_fraction = 1.0
    if not repeated_fraction:
        return layout
    seq_len = shape.sequence_length
    is_broadcast = shape.kv_heads == 1
    repeated_heads = 0 if is_broadcast else shape.heads - shape.kv_heads
    repeated_elements = seq_len * repeated_heads * (shape.head_dim + shape.v_head_dim)
    extra_bytes = 2.0 * (masked_fraction * seq_len**2 + repeated_fraction * repeated_elements)
    return replace(
        layout,
        forward_bytes=layout.forward_bytes + extra_bytes,
        activation_bytes=layout.activation_bytes + extra_bytes,
    )


def _apply_hf_layout(
    layout: Elementwise, shape: TransformerShape, hf_impl: HfImplementation
) -> Elementwise:
    """Return the QKV split operator with the RoPE and copies that Hugging Face code runs.

    SDPA saves q, k and v as they are. If v is a view of a fused projection, that keeps
    the unrotated q and k alive too. Eager attention copies k and v to all heads.
    """
    seq_len = shape.sequence_length
    is_rotary = shape.traits.is_rotary
    query_elements = seq_len * shape.heads * shape.head_dim
    key_elements = seq_len * shape.kv_heads * shape.head_dim
    rope = TRANSFORMERS_ROPE if is_rotary else ZERO_COST
    if hf_impl.concatenates_rope:
        rope = rope.followed_by(ROPE_CONCATENATION)
    if shape.has_liger and is_rotary:  # one kernel rotates q and k
        rope = FUSED_ROPE
    rotated_elements = shape.rotary_fraction * (query_elements + key_elements)
    forward_bytes, backward_bytes = (size * rotated_elements for size in rope[:2])
    launches = (
        round(shape.rotary_fraction * rope.launches[0]),
        round(shape.rotary_fraction * rope.launches[1]),
    )
    if shape.has_fused_attention:
        saved_elements = query_elements + key_elements + seq_len * shape.kv_heads * shape.v_head_dim
        copied_elements = saved_elements if hf_impl.fuses_qkv else 0
        is_view = hf_impl.fuses_qkv and not hf_impl.copies_values
        if is_rotary and is_view:
            saved_elements += query_elements + key_elements
        if hf_impl.fuses_qkv:
            launches = (launches[0], launches[1] + 1)
    else:
        copied_elements = 2 * query_elements + seq_len * shape.heads * shape.v_head_dim
        saved_elements = copied_elements
        if hf_impl.softmax == "fp32-scores":
            saved_elements += 2 * query_elements
        forward_bytes += 4.0 * copied_elements
        launches = (launches[0] + 3, launches[1] + 3)
    forward_passes, backward_passes = rope.passes(rotated_elements)
    copies = STRIDED_COPY.passes(copied_elements)[0]
    if not shape.has_fused_attention:
        forward_passes += copies
    return replace(
        layout,
        passes=(forward_passes, backward_passes + copies),
        forward_bytes=forward_bytes,
        backward_bytes=backward_bytes + 4.0 * copied_elements,
        activation_bytes=2.0 * saved_elements,
        launches=launches,
    )


def build_core_attention(
    shape: TransformerShape, qk_head_dim: int, v_head_dim: int
) -> tuple[Operator, ...]:
    """Build softmax(Q Kᵀ) V, either as FlashAttention or as separate matmuls and softmax."""
    seq_len = shape.sequence_length
    heads = shape.heads
    is_causal = shape.traits.is_causal
    has_dropout = shape.traits.has_dropout
    if shape.has_fused_attention:
        return (
            FlashAttention(
                "attention",
                heads,
                seq_len,
                qk_head_dim,
                is_causal,
                v_head_dim,
                shape.kv_heads,
                shape.window_fraction,
                _masked_fraction(shape),
            ),
        )
    num_scores = heads * seq_len * seq_len
    attention_dropout = build_dropout(
        "attention dropout", num_scores, Split.INNER, score_row_length=seq_len
    )
    return (
        BatchedMatmul(
            "scores", seq_len, seq_len, qk_head_dim, heads, saved_elements=0, is_core_attention=True
        ),
        _build_softmax(shape),
        *((attention_dropout,) if has_dropout else ()),
        # Saves the probabilities after dropout. Without dropout, softmax saves them.
        BatchedMatmul(
            "context",
            seq_len,
            v_head_dim,
            seq_len,
            heads,
            saved_elements=num_scores if has_dropout else 0,
            is_core_attention=True,
        ),
    )


def _build_softmax(shape: TransformerShape) -> MaskedSoftmax:
    """Build the softmax of attention that materializes its scores."""
    traits = shape.traits
    hf_impl = shape.hf_implementation
    softmax = MaskedSoftmax(
        "softmax",
        shape.heads,
        shape.sequence_length,
        traits.is_causal,
        _UNFUSED_SOFTMAX_MIN_DTYPE_BYTES.get(shape.kernels, 8),
        has_mask=traits.is_causal or traits.has_padding_mask,
        is_autocast=shape.kernels == "huggingface-autocast",
        saves_downcast=not traits.has_dropout,
    )
    if hf_impl is None:
        return softmax
    if hf_impl.caps_scores:
        extra_cost = SOFTCAP
    elif traits.has_sinks:
        extra_cost = LOGSUMEXP if hf_impl.softmax == "fp32-logsumexp" else SINKS
    else:
        extra_cost = ZERO_COST
    return replace(
        softmax,
        eager_min_dtype_bytes=0,
        is_autocast=softmax.is_autocast or hf_impl.softmax != "native",
        extra_cost=extra_cost,
    )


def build_latent_attention(shape: TransformerShape, latent: MlaShape) -> tuple[Operator, ...]:
    """Build multi-head latent attention, from the down to the output projection.

    The input is projected down to a query latent, a KV latent and a rotary key that all heads
    share. The latents are normalised and projected up to the heads. TP shards only the up
    projections.

    Limits: keys and values are materialized for all heads, as in training; the absorbed form for
    decoding is not modelled. The two down projections are one GEMM that saves its input once.

    Source: DeepSeek-V2, arXiv:2405.04434, section 2.1; the replicated down projections,
    Megatron-LM's MLASelfAttention; both from memory.
    """
    return (
        *_build_down_and_q_projections(shape, latent),
        *_build_kv_up_projection(shape, latent),
        _build_mla_layout(shape, latent),
        *((_build_query_scales(shape, latent),) if shape.traits.has_query_scales else ()),
        *(build_indexer(shape, shape.indexer) if shape.indexer else ()),
        *_build_sinks(shape),
        *build_core_attention(shape, latent.qk_head_dim, latent.v_head_dim),
        *(_build_mla_gate(shape, latent) if shape.traits.output_gate == "feature" else ()),
        *build_output_projection(shape, shape.heads * latent.v_head_dim),
    )


def _build_query_scales(shape: TransformerShape, latent: MlaShape) -> Elementwise:
    """Build the product of the queries and a * log(position) + b, with a and b for each head."""
    elements = shape.sequence_length * shape.heads * latent.qk_head_dim
    cost = ElementwiseCost(4.0, 12.0, 2.0, (7, 6), wgrad_saved_bytes=2.0)
    return cost.to_operator("query scales", elements, parameters=2 * shape.heads, split=Split.INNER)


def _build_mla_gate(shape: TransformerShape, latent: MlaShape) -> tuple[Operator, ...]:
    """Build a per-feature gate on the attention output."""
    seq_len = shape.sequence_length
    hidden = shape.hidden
    gate_features = shape.heads * latent.v_head_dim
    gate_projection = Linear(
        "gates", seq_len, hidden, gate_features, bias=False, split=Split.COLUMN, saves_input=False
    )
    return gate_projection, build_output_gate(shape, latent.v_head_dim)


def _build_down_and_q_projections(
    shape: TransformerShape, latent: MlaShape
) -> tuple[Operator, ...]:
    seq_len = shape.sequence_length
    hidden = shape.hidden
    q_lora_rank = latent.q_lora_rank
    query_features = shape.heads * latent.qk_head_dim
    kv_features = latent.kv_lora_rank + latent.qk_rope_head_dim if shape.kv_products else 0
    down_features = q_lora_rank + kv_features
    bias = shape.traits.qkv_bias
    down_projection = Linear("down projection", seq_len, hidden, down_features, bias=bias)
    if not q_lora_rank:
        q_projection = Linear(
            "q", seq_len, hidden, query_features, bias=False, split=Split.COLUMN, saves_input=False
        )
        if not down_features:
            return (replace(q_projection, saves_input=True),)
        return down_projection, q_projection
    rms_norm = Normalisation("rms", q_lora_rank)
    cost = inner_norm_cost(shape)
    return (
        down_projection,
        build_norm("q norm", seq_len * q_lora_rank, q_lora_rank, rms_norm, cost=cost),
        Linear("q up", seq_len, q_lora_rank, query_features, bias=False, split=Split.COLUMN),
    )


def _build_kv_up_projection(shape: TransformerShape, latent: MlaShape) -> tuple[Operator, ...]:
    seq_len = shape.sequence_length
    kv_lora_rank = latent.kv_lora_rank
    kv_features = shape.heads * (latent.qk_nope_head_dim + latent.v_head_dim)
    up_projection = Linear(
        "kv up", seq_len, kv_lora_rank, kv_features, bias=False, split=Split.COLUMN
    )
    if not shape.kv_products:  # the block that computes the latent normalises and saves it
        return (replace(up_projection, saves_input=False),)
    rms_norm = Normalisation("rms", kv_lora_rank, start=latent.q_lora_rank)
    return (
        build_norm(
            "kv norm", seq_len * kv_lora_rank, kv_lora_rank, rms_norm, cost=inner_norm_cost(shape)
        ),
        up_projection,
    )


def _build_mla_layout(shape: TransformerShape, latent: MlaShape) -> Elementwise:
    """Build the MLA operator that applies RoPE and joins each head's plain and rotary parts.

    It reads the projections and the shared key, and writes and saves q, k and v. In Hugging Face
    code, v is a view of the up projection, which keeps the NoPE keys alive too.
    """
    seq_len = shape.sequence_length
    heads = shape.heads
    read_features = heads * (latent.qk_head_dim + latent.qk_nope_head_dim + latent.v_head_dim)
    written_features = heads * (2 * latent.qk_head_dim + latent.v_head_dim)
    bytes_accessed = 2.0 * seq_len * (read_features + latent.qk_rope_head_dim + written_features)
    is_fused = shape.hf_implementation is None
    copy = STRIDED_COPY if shape.kernels in UNFUSED_BACKENDS else STRIDED_COPY.as_fused()
    saved_features = (
        written_features if is_fused else written_features + heads * latent.qk_nope_head_dim
    )
    layout = Elementwise(
        "qkv layout",
        forward_bytes=bytes_accessed,
        backward_bytes=bytes_accessed,
        activation_bytes=2.0 * seq_len * saved_features,
        split=Split.INNER,
        launches=(3, 3) if is_fused else (18, 26),
        passes=copy.passes(bytes_accessed / copy.forward_bytes),
        function=LatentHeads(latent.qk_nope_head_dim, latent.qk_rope_head_dim, latent.v_head_dim),
    )
    return _add_sdpa_copies(layout, shape) if shape.has_fused_attention else layout


def _build_rectangular_attention(shape: TransformerShape, num_keys: int) -> tuple[Operator, ...]:
    """Build the layout and core of attention whose keys are not its queries' tokens."""
    num_queries = shape.sequence_length
    # The geometric mean gives as many scores as queries x keys.
    scores_shape = replace(shape, sequence_length=round(sqrt(num_keys * num_queries)))
    layout_shape = replace(shape, sequence_length=round((num_queries + 2 * num_keys) / 3))
    return (
        build_qkv_layout(layout_shape, 3 * shape.heads * shape.head_dim),
        *build_core_attention(scores_shape, shape.head_dim, shape.v_head_dim),
    )


def build_eager_compressed_core(shape: TransformerShape, ratio: int) -> tuple[Operator, ...]:
    """Build Transformers' attention of normalised queries to all plain and compressed keys."""
    seq_len = shape.sequence_length
    query_elements = seq_len * shape.heads * shape.head_dim
    with_sinks = replace(shape, variant=replace(shape.traits, has_sinks=True))
    return (
        build_norm("head norms", query_elements, 0, None, cost=TRANSFORMERS_NORM["rms"]),
        *_build_rectangular_attention(with_sinks, seq_len + (seq_len // ratio if ratio else 0)),
    )


def build_cross_attention(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build a decoder block's norm, attention to the encoder output, and residual addition.

    Assumes: it costs as much as self-attention with the same number of scores.

    Source: T5, arXiv:1910.10683, section 2.1, from memory; tensors as in huggingface/transformers.
    """
    target_length = shape.sequence_length
    hidden = shape.hidden
    traits = shape.traits
    query_features = shape.heads * shape.head_dim
    key_features = shape.kv_heads * shape.head_dim
    has_bias = traits.qkv_bias
    bidirectional = replace(shape, variant=replace(traits, is_causal=False, is_rotary=False))
    source_length = shape.encoder_length or target_length
    return prefix_operator_names(
        "cross",
        (
            build_hidden_norm("attention norm", shape),
            Linear("q", target_length, hidden, query_features, bias=has_bias, split=Split.COLUMN),
            Linear(
                "kv",
                source_length,
                hidden,
                2 * key_features,
                bias=has_bias,
                split=Split.COLUMN,
                # All blocks read the same encoder output, so only the first saves it.
                saves_input=shape.side == "first target",
                split_sizes=(key_features, key_features),
                is_unfused=shape.has_unfused_qkv,
            ),
            *_build_rectangular_attention(bidirectional, source_length),
            *build_output_projection(shape, shape.heads * shape.v_head_dim),
            build_residual("attention residual", shape),
        ),
    )


def prefix_operator_names(prefix: str, operators: Iterable[Operator]) -> tuple[Operator, ...]:
    """Return the operators with `prefix` before their names."""
    return tuple(
        replace(op, name=f"{prefix} {op.name}")  # type: ignore[type-var]  # every operator is a dataclass
        for op in operators
    )
