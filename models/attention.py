"""Attention as operators: from the residual stream to the projected context.

Limits: keys and values of grouped heads are repeated to all heads before attention,
as without a fused kernel; a bias is added, and its gradient summed, for nothing. A
dense mask takes memory, but attention still skips the blocks outside its window.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.functions import HeadGains, HeadNorm, Heads, JoinedHeads
from rehearsal.models.kernel_bytes import (
    NOTHING,
    ROPE_CONCATENATION,
    ROTATION,
    ROTATION_APART,
    SINKS,
    SOFTCAP,
    TRANSFORMERS_ROPE,
    Moved,
)
from rehearsal.models.key_choice import choice_of_keys
from rehearsal.models.modeling import Modeling
from rehearsal.models.operators import BatchedProduct, Elementwise, Linear, Operator, Split
from rehearsal.models.softmax import MaskedSoftmax
from rehearsal.models.transformer_elements import dropout, inner_norm, norm_of, vectors
from rehearsal.models.transformer_shape import TransformerShape

_SOFTMAX_APART = {"eager": 0, "fused-norm": 0, "huggingface": 4, "huggingface-autocast": 4}
"""By whose kernels, bytes a number from which none joins the softmax to its mask."""


def attention(shape: TransformerShape) -> tuple[Operator, ...]:
    """Qkv, layout, core attention, layout and projection."""
    tokens, hidden, traits = shape.sequence_length, shape.hidden, shape.traits
    keys, values = shape.kv_heads * shape.head, shape.kv_heads * shape.value
    parts = (shape.heads * shape.head, keys, values)[: 1 + shape.kv_products]
    gates = {"none": 0, "head": 1, "feature": shape.value}[traits.output_gate]
    parts += (shape.heads * gates,) * (gates > 0)
    return (
        Linear(
            "qkv",
            tokens,
            hidden,
            sum(parts),
            bias=traits.qkv_bias,
            split=Split.COLUMN,
            parts=parts,
            is_apart=shape.multiplies_apart,
        ),
        *_head_norms(shape),
        qkv_layout(shape, sum(parts)),
        *(choice_of_keys(shape, shape.indexer) if shape.indexer else ()),
        *((vectors("sinks", shape.heads, Split.INNER),) if traits.has_sinks else ()),
        *(_distance_scores(shape) if shape.buckets else ()),
        *core_attention(shape, shape.head, shape.value),
        *((output_gate(tokens * shape.heads * shape.value),) if gates else ()),
        *project(shape, shape.heads * shape.value),
    )


def _distance_scores(shape: TransformerShape) -> tuple[Elementwise, ...]:
    """Scores by the distance of two tokens, which the softmax's kernel adds."""
    return (vectors("distance scores", shape.buckets * shape.heads, Split.INNER),)


def output_gate(elements: int) -> Elementwise:
    """Scaling of what attention gives: reads it and the gate, writes once.

    Args:
        elements: of all heads and tokens of a sample [1].
    """
    return Elementwise(
        "output gate",
        forward_bytes=6.0 * elements,
        backward_bytes=10.0 * elements,
        kept_bytes=4.0 * elements,
        split=Split.INNER,
    )


def project(shape: TransformerShape, width: int) -> tuple[Operator, ...]:
    """Transposing of the heads and the projection of the context.

    Args:
        shape: of the transformer.
        width: of the context of all heads [1].
    """
    tokens = shape.sequence_length
    bias = shape.traits.projection_bias
    # SDPA saves its output, which has the memory layout of the queries.
    code = shape.transformers_code if shape.has_fused_attention else None
    is_view = code is not None and not code.concatenates_rope
    is_saved_twice = code is not None and code.concatenates_rope
    return (
        # Transposes the heads back: reads and writes once.
        Elementwise(
            "context layout",
            forward_bytes=0.0 if is_view else 4.0 * tokens * width,
            backward_bytes=0.0 if is_view else 4.0 * tokens * width,
            kept_bytes=2.0 * tokens * width * is_saved_twice,
            split=Split.INNER,
            launches=(0, 0) if is_view else (1, 1),
            function=JoinedHeads(),
        ),
        Linear(
            "projection", tokens, width, shape.hidden, bias=bias, split=Split.ROW, casts_input=True
        ),
    )


def _head_norms(shape: TransformerShape) -> tuple[Operator, ...]:
    """Normalisation of queries and keys.

    All heads share two gains, which every tensor rank holds whole, or each feature has
    its own. Keys of an earlier block are not normalised again.
    """
    if not (shape.traits.has_head_norms or shape.traits.has_wide_norms):
        return ()
    has_keys = shape.kv_products > 0
    heads = shape.heads + shape.kv_heads * has_keys
    elements = shape.sequence_length * heads * shape.head
    moved = inner_norm(shape)
    if shape.transformers_code and has_keys:  # one module for queries, one for keys
        moved = moved._replace(launches=moved.then(moved).launches)
    if shape.traits.has_wide_norms:
        gains = heads * shape.head
        return (norm_of("head norms", elements, gains, None, Split.INNER, moved=moved),)
    gains = (1 + has_keys) * shape.head
    group = (shape.heads // shape.kv_heads, shape.head)
    return (
        norm_of("head norms", elements, 0, HeadNorm(*group), Split.INNER, moved=moved),
        Elementwise(
            "head gains",
            0.0,
            0.0,
            parameters=gains,
            launches=(0, 0),
            function=HeadGains(*group) if has_keys else None,
        ),
    )


def qkv_layout(shape: TransformerShape, qkv_width: int) -> Elementwise:
    """Splitting and transposing of q, k and v.

    Without rotation strided views go to the products; backward gathers their three
    gradients into one. With it, q and k are rotated and grouped k and v repeated: it
    reads the product and writes three tensors of all heads. All keep the three, here
    and not at core attention, because repeating that needs them.
    """
    tokens, width = shape.sequence_length, shape.heads * shape.head
    is_rotary = shape.traits.is_rotary
    written = 2 * width + shape.heads * shape.value
    moved = 2.0 * tokens * (qkv_width + written)
    saved = 2.0 * tokens * written
    rotated = tokens * (width + shape.kv_heads * shape.head)
    if is_rotary and shape.kernels in {"engine", "xla"}:
        # Views of q, k and v go to attention, which knows of groups.
        moved, saved = ROTATION * rotated, 2.0 * tokens * qkv_width
    elif is_rotary and shape.kernels != "library":
        # k and v are copied to all heads if there are fewer, unless attention knows.
        knows_groups = shape.kernels.startswith("huggingface")
        is_copied = shape.kv_heads < shape.heads and not knows_groups
        moved = (ROTATION_APART + 4.0 * is_copied) * rotated
        saved = 2.0 * tokens * qkv_width if knows_groups else saved
    is_usual = shape.kv_products == 2 and shape.value == shape.head
    group = shape.heads // shape.kv_heads
    layout = Elementwise(
        "qkv layout",
        forward_bytes=moved if is_rotary else 0.0,
        backward_bytes=moved,
        kept_bytes=saved,
        split=Split.INNER,
        launches=(3, 3) if is_rotary else (0, 1),
        function=Heads(group, shape.head, is_rotary) if is_usual else None,
    )
    code = shape.transformers_code
    layout = _in_transformers(layout, shape, code) if code else layout
    return _with_mask(layout, shape) if shape.attention == "masked" else layout


def _with_mask(layout: Elementwise, shape: TransformerShape) -> Elementwise:
    """The layout with an additive mask that SDPA saves, as the mean over blocks.

    The masked kernel knows no grouped queries, so k and v are copied to all heads.
    Falcon's single key-value head is broadcast instead.
    """
    tokens = shape.sequence_length
    is_broadcast = shape.kv_heads == 1
    repeated = 0 if is_broadcast else shape.heads - shape.kv_heads
    elements = tokens * (tokens + repeated * (shape.head + shape.value))
    size = 2.0 * elements * shape.masked_share
    return replace(
        layout, forward_bytes=layout.forward_bytes + size, kept_bytes=layout.kept_bytes + size
    )


def _in_transformers(layout: Elementwise, shape: TransformerShape, code: Modeling) -> Elementwise:
    """RoPE and the layout of q, k and v with the operators of transformers.

    SDPA saves q, k and v as they are. If v is a view of a fused projection, that keeps
    the unrotated q and k alive too. Eager attention copies k and v to all heads.
    """
    tokens, is_rotary = shape.sequence_length, shape.traits.is_rotary
    queries, keys = (tokens * n * shape.head for n in (shape.heads, shape.kv_heads))
    rope = TRANSFORMERS_ROPE if is_rotary else NOTHING
    if code.concatenates_rope:
        rope = rope.then(ROPE_CONCATENATION)
    if shape.has_liger and is_rotary:  # one kernel rotates q and k
        rope = Moved(ROTATION, ROTATION, 0.0, (1, 1))
    forward, backward = (each * (queries + keys) for each in rope[:2])
    launches = rope.launches
    if shape.has_fused_attention:
        saved = queries + keys + tokens * shape.kv_heads * shape.value
        copied = saved if code.fuses_qkv else 0
        saved += (queries + keys) * (is_rotary and code.fuses_qkv)
        launches = (launches[0], launches[1] + code.fuses_qkv)
    else:
        copied = 2 * queries + tokens * shape.heads * shape.value
        saved = copied + 2 * queries * (code.softmax == "fp32-scores")
        forward += 4.0 * copied
        launches = (launches[0] + 3, launches[1] + 3)
    return replace(
        layout,
        forward_bytes=forward,
        backward_bytes=backward + 4.0 * copied,
        kept_bytes=2.0 * saved,
        launches=launches,
    )


def core_attention(
    shape: TransformerShape, key_width: int, value_width: int
) -> tuple[Operator, ...]:
    """Operators that selective recomputation drops and repeats.

    Args:
        shape: of the transformer.
        key_width: features of a head's query and key [1].
        value_width: features of a head's value [1].
    """
    tokens, heads = shape.sequence_length, shape.heads
    is_causal, has_dropout = shape.traits.is_causal, shape.traits.has_dropout
    if shape.has_fused_attention:
        return (
            FlashAttention(
                "attention",
                heads,
                tokens,
                key_width,
                is_causal,
                value_width,
                shape.kv_heads,
                shape.kept,
            ),
        )
    scores = heads * tokens * tokens
    drop = dropout("attention dropout", scores, Split.INNER, scores_row=tokens)
    return (
        BatchedProduct(
            "scores", tokens, tokens, key_width, heads, saved_elements=0, is_core_attention=True
        ),
        _softmax(shape),
        *((drop,) if has_dropout else ()),
        # Keeps the dropped-out probabilities; without dropout softmax keeps them.
        BatchedProduct(
            "context",
            tokens,
            value_width,
            tokens,
            heads,
            saved_elements=scores if has_dropout else 0,
            is_core_attention=True,
        ),
    )


def _softmax(shape: TransformerShape) -> MaskedSoftmax:
    """The softmax of attention that stores its scores."""
    traits, code = shape.traits, shape.transformers_code
    softmax = MaskedSoftmax(
        "softmax",
        shape.heads,
        shape.sequence_length,
        traits.is_causal,
        _SOFTMAX_APART.get(shape.kernels, 8),
        has_mask=traits.is_causal or traits.has_padding_mask,
        is_autocast=shape.kernels == "huggingface-autocast",
        keeps_cast=not traits.has_dropout,
    )
    if code is None:
        return softmax
    return replace(
        softmax,
        apart_from=0,
        is_autocast=softmax.is_autocast or code.softmax != "native",
        extra=SOFTCAP if code.has_softcap else SINKS if traits.has_sinks else NOTHING,
    )
