"""One transformer block as operators: attention and feed-forward, piece by piece.

Bytes are stated at two bytes an element and a sample, reads and writes of one fused
kernel each. What a block keeps for backward adds up, with h, a, s of one sample, to
s·h·(34 + 5·a·s/h) bytes for GPT and BERT (Korthikanti et al., arXiv:2205.05198,
equation 1), each term at the operator that the paper names.
"""

from __future__ import annotations

from rehearsal.models.attention import attention
from rehearsal.models.compressed_attention import compressed_attention, streams
from rehearsal.models.cross_attention import cross_attention
from rehearsal.models.feed_forward import feed_forward, mixture
from rehearsal.models.latent_attention import latent_attention
from rehearsal.models.operators import Elementwise, Linear, Operator
from rehearsal.models.recurrent_mixer import recurrent_mixer
from rehearsal.models.transformer_elements import gate, norm, residual
from rehearsal.models.transformer_shape import TransformerShape
from rehearsal.models.wiring import INPUT, PREVIOUS, Reads


def block(shape: TransformerShape, *, is_dense: bool = False) -> tuple[Operator, ...]:
    """Operators of one block, in Megatron's order (norm first).

    BERT's norms come last instead, which changes no cost.

    Args:
        shape: of the transformer.
        is_dense: whether the block has a plain feed-forward part in any case.
    """
    norms = shape.traits.norms
    has_experts = shape.experts is not None and not is_dense
    of_mixer = 3 if shape.multiplies_apart else 1
    of_mlp = 2 if shape.traits.is_gated and shape.gates_apart and not has_experts else 1
    first = (
        norm("attention norm", shape, readers=of_mixer + of_mlp * (norms == 1)),
        *_mixer(shape),
        *(_output_norm("attention output norm", shape) if norms == 4 else ()),
        residual("attention residual", shape),
    )
    if shape.side in {"first target", "target"}:
        first = (*first, *cross_attention(shape))
    code = shape.transformers_code
    is_parallel = code is not None and code.has_parallel_norms
    mlp_norm = norm(
        "mlp norm", shape, is_cast=not has_experts, keeps_input=not is_parallel, readers=of_mlp
    )
    second = (
        *((mlp_norm,) if norms > 1 else ()),
        *_second_part(shape, is_dense=is_dense),
        *(_output_norm("mlp output norm", shape) if norms == 4 else ()),
        residual("mlp residual", shape),
    )
    if shape.mixed_residuals:
        first = (*_mixed_residuals("attention residuals", shape), *first)
        second = (*_mixed_residuals("mlp residuals", shape), *second)
    if shape.streams > 1:
        first = (*first[:-1], *streams("attention streams", shape))
        second = (*second[:-1], *streams("mlp streams", shape))
    if shape.layer_inputs:
        second = (*second, *_layer_input(shape))
    halves = {"mixer": first, "feed forward": second}
    return halves[shape.half] if shape.half else (*first, *second)


def _mixed_residuals(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Weighing and adding of what earlier groups of blocks gave.

    A block in the middle reads half of them, once for scores and once for the sum.
    """
    elements = shape.sequence_length * shape.hidden
    read = 2.0 * elements * (shape.mixed_residuals / 2 + 1)
    return (
        Elementwise(
            name,
            forward_bytes=2 * read + 2.0 * elements,
            backward_bytes=4 * read,
            parameters=2 * shape.hidden,
            launches=(2, 3),
        ),
    )


def _layer_input(shape: TransformerShape) -> tuple[Operator, ...]:
    """A block's own embedding, scaled by a gate that the block computes, and added."""
    tokens, hidden, width = shape.sequence_length, shape.hidden, shape.layer_inputs
    return (
        Linear("layer input gate", tokens, hidden, width, bias=False),
        gate("layer input", tokens, width, shape),
        Linear("layer input projection", tokens, width, hidden, bias=False),
        norm("layer input norm", shape, is_cast=False),
        residual("layer input residual", shape),
    )


def _mixer(shape: TransformerShape) -> tuple[Operator, ...]:
    """What lets tokens know of one another, or what is left of it."""
    if "mixer" in shape.matrices:
        return (_matrix("attention matrix", shape),)
    if shape.recurrence:
        return recurrent_mixer(shape, shape.recurrence)
    if shape.compression:
        return compressed_attention(shape, shape.compression)
    if shape.latent:
        return latent_attention(shape, shape.latent)
    return attention(shape)


def reads(shape: TransformerShape, *, is_dense: bool = False) -> Reads:
    """Inputs of the operators of `block` that do not read the one before."""
    second = "mlp norm" if shape.traits.norms > 1 else "attention norm"
    has_experts = shape.experts is not None and not is_dense
    first = "router" if has_experts else "gate up" if shape.traits.is_gated else "fc1"
    wires: dict[str, tuple[str, ...]] = {
        "context": (PREVIOUS, "qkv layout"),
        "attention residual": (PREVIOUS, INPUT),
        first: (second,),
        "mlp residual": (PREVIOUS, "attention residual"),
    }
    if shape.latent:
        queries = "q up" if shape.latent.query_rank else "q"
        wires["q"] = ("attention norm",)
        wires["kv norm"] = ("down projection",)
        wires["qkv layout"] = (queries, "kv up", "down projection")
    if has_experts:
        wires["dispatch"] = (second, "routing")
        wires["experts swiglu"] = (PREVIOUS, "routing")
        wires["combine"] = (PREVIOUS, "routing")
        wires["shared gate up"] = (second,)
        wires["shared sum"] = (PREVIOUS, "combine")
    return wires


def _output_norm(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """A norm that a residual addition reads."""
    return (norm(name, shape, is_cast=False, readers=0),)


def _matrix(name: str, shape: TransformerShape) -> Linear:
    return Linear(name, shape.sequence_length, shape.hidden, shape.hidden, bias=False)


def _second_part(shape: TransformerShape, *, is_dense: bool) -> tuple[Operator, ...]:
    if "feed forward" in shape.matrices:
        return (_matrix("mlp matrix", shape),)
    if shape.experts and not is_dense:
        return mixture(shape, shape.experts)
    return feed_forward(shape, keeps_input=shape.traits.norms > 1)
