"""Multi-head latent attention (MLA): keys and values from one narrow vector a token.

The input is projected down to a latent vector for queries, one for keys and values,
and a rotated key that all heads share; the latent vectors are normalised and projected
up to heads. Down projections are replicated over tensor ranks, those up are divided.

Limits: for training: keys and values of all heads are written out, as in the forward
pass of a prompt; the absorbed form of decoding is not modelled. The two down
projections are one product, so that their common input is read and kept once.

Source: DeepSeek-V2, arXiv:2405.04434, section 2.1; the replicated down projections,
Megatron-LM's MLASelfAttention; both from memory.
"""

from __future__ import annotations

from rehearsal.models.attention import core_attention, output_gate, project
from rehearsal.models.functions import LatentHeads, Normalisation
from rehearsal.models.key_choice import choice_of_keys
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_elements import inner_norm, norm_of
from rehearsal.models.transformer_shape import Latent, TransformerShape


def latent_attention(shape: TransformerShape, latent: Latent) -> tuple[Operator, ...]:
    """Projections down and up, layout, core attention and projection."""
    return (
        *_queries_and_latent(shape, latent),
        *_keys_and_values(shape, latent),
        *(choice_of_keys(shape, shape.indexer) if shape.indexer else ()),
        _layout(shape, latent),
        *core_attention(shape, latent.key_width, latent.value_width),
        *(_gated(shape, latent) if shape.traits.output_gate == "feature" else ()),
        *project(shape, shape.heads * latent.value_width),
    )


def _gated(shape: TransformerShape, latent: Latent) -> tuple[Operator, ...]:
    """A gate a feature, and the scaling of what attention gives."""
    tokens, hidden = shape.sequence_length, shape.hidden
    width = shape.heads * latent.value_width
    gates = Linear(
        "gates", tokens, hidden, width, bias=False, split=Split.COLUMN, keeps_input=False
    )
    return gates, output_gate(tokens * width)


def _queries_and_latent(shape: TransformerShape, latent: Latent) -> tuple[Operator, ...]:
    """Operators that make the queries, and the latent vector of keys and values."""
    tokens, hidden = shape.sequence_length, shape.hidden
    rank, queries = latent.query_rank, shape.heads * latent.key_width
    down_width = rank + latent.kv_rank + latent.rotary_width
    bias = shape.traits.qkv_bias
    down = Linear("down projection", tokens, hidden, down_width, bias=bias)
    if not rank:
        up = Linear("q", tokens, hidden, queries, bias=False, split=Split.COLUMN, keeps_input=False)
        return down, up
    function = Normalisation("rms", rank)
    return (
        down,
        norm_of("q norm", tokens * rank, rank, function, moved=inner_norm(shape)),
        Linear("q up", tokens, rank, queries, bias=False, split=Split.COLUMN),
    )


def _keys_and_values(shape: TransformerShape, latent: Latent) -> tuple[Operator, ...]:
    tokens, rank = shape.sequence_length, latent.kv_rank
    width = shape.heads * (latent.plain_width + latent.value_width)
    function = Normalisation("rms", rank, start=latent.query_rank)
    return (
        norm_of("kv norm", tokens * rank, rank, function, moved=inner_norm(shape)),
        Linear("kv up", tokens, rank, width, bias=False, split=Split.COLUMN),
    )


def _layout(shape: TransformerShape, latent: Latent) -> Elementwise:
    """Rotation, and the joining of plain and rotated parts for every head.

    Reads the products and the shared key, writes q, k and v of all heads and keeps
    them; backward does the reverse. In transformers, v is a view of the up projection,
    which keeps the plain keys alive too.
    """
    tokens, heads = shape.sequence_length, shape.heads
    read = heads * (latent.key_width + latent.plain_width + latent.value_width)
    written = heads * (2 * latent.key_width + latent.value_width)
    moved = 2.0 * tokens * (read + latent.rotary_width + written)
    is_fused = shape.transformers_code is None
    saved = written if is_fused else written + heads * latent.plain_width
    return Elementwise(
        "qkv layout",
        forward_bytes=moved,
        backward_bytes=moved,
        kept_bytes=2.0 * tokens * saved,
        split=Split.INNER,
        launches=(3, 3) if is_fused else (18, 26),
        function=LatentHeads(latent.plain_width, latent.rotary_width, latent.value_width),
    )
