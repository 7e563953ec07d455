"""One transformer block as operators: attention and feed-forward, piece by piece.

Bytes are stated at two bytes an element and a sample, reads and writes of one fused
kernel each. What a block keeps for backward adds up, with h, a, s of one sample, to
s·h·(34 + 5·a·s/h) bytes for GPT and BERT (Korthikanti et al., arXiv:2205.05198,
equation 1), each term at the operator that the paper names.
"""

from __future__ import annotations

from rehearsal.models.attention import build_attention
from rehearsal.models.compressed_attention import (
    build_compressed_attention,
    build_hyper_connections,
)
from rehearsal.models.cross_attention import build_cross_attention
from rehearsal.models.dataflow import LAYER_INPUT, PREVIOUS_OUTPUT, OperatorInputs
from rehearsal.models.feed_forward import build_feed_forward, build_moe
from rehearsal.models.latent_attention import build_latent_attention
from rehearsal.models.operators import Elementwise, Linear, Operator
from rehearsal.models.state_space_mixer import build_state_space_mixer
from rehearsal.models.transformer_elementwise import build_hidden_norm, build_residual, build_swiglu
from rehearsal.models.transformer_shape import TransformerShape


def build_block(shape: TransformerShape, *, is_dense: bool = False) -> tuple[Operator, ...]:
    """Build the operators of one pre-norm block, in Megatron's order.

    BERT's post-norm order has the same cost. `is_dense` forces a dense MLP in an MoE model.
    """
    num_norms = shape.traits.norms
    has_experts = shape.experts is not None and not is_dense
    mixer_linears = 3 if shape.has_unfused_qkv else 1
    mlp_linears = (
        2 if shape.traits.is_gated and shape.has_unfused_gate_up and not has_experts else 1
    )
    attention_half = (
        build_hidden_norm(
            "attention norm", shape, num_readers=mixer_linears + mlp_linears * (num_norms == 1)
        ),
        *_build_token_mixer(shape),
        *(_build_output_norm("attention output norm", shape) if num_norms == 4 else ()),
        build_residual("attention residual", shape),
    )
    if shape.side in {"first target", "target"}:
        attention_half = (*attention_half, *build_cross_attention(shape))
    hf_impl = shape.hf_implementation
    is_parallel = hf_impl is not None and hf_impl.has_parallel_norms
    mlp_norm = build_hidden_norm(
        "mlp norm",
        shape,
        is_cast=not has_experts,
        saves_input=not is_parallel,
        num_readers=mlp_linears,
    )
    mlp_half = (
        *((mlp_norm,) if num_norms > 1 else ()),
        *_build_mlp(shape, is_dense=is_dense),
        *(_build_output_norm("mlp output norm", shape) if num_norms == 4 else ()),
        build_residual("mlp residual", shape),
    )
    if shape.mixed_residuals:
        attention_half = (
            *_build_attention_residuals("attention residuals", shape),
            *attention_half,
        )
        mlp_half = (*_build_attention_residuals("mlp residuals", shape), *mlp_half)
    if shape.streams > 1:
        attention_half = (
            *attention_half[:-1],
            *build_hyper_connections("attention streams", shape),
        )
        mlp_half = (*mlp_half[:-1], *build_hyper_connections("mlp streams", shape))
    if shape.layer_inputs:
        mlp_half = (*mlp_half, *_build_per_layer_input(shape))
    halves = {"mixer": attention_half, "feed forward": mlp_half}
    return halves[shape.half] if shape.half else (*attention_half, *mlp_half)


def _build_attention_residuals(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the weighted sum over the outputs of earlier groups of blocks.

    An average block reads half of them, once for the scores and once for the sum.
    """
    elements = shape.sequence_length * shape.hidden
    read_bytes = 2.0 * elements * (shape.mixed_residuals / 2 + 1)
    return (
        Elementwise(
            name,
            forward_bytes=2 * read_bytes + 2.0 * elements,
            backward_bytes=4 * read_bytes,
            parameters=2 * shape.hidden,
            launches=(2, 3),
        ),
    )


def _build_per_layer_input(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the gated addition of a block's per-layer embedding."""
    seq_len, hidden, features = shape.sequence_length, shape.hidden, shape.layer_inputs
    return (
        Linear("layer input gate", seq_len, hidden, features, bias=False),
        build_swiglu("layer input", seq_len, features, shape),
        Linear("layer input projection", seq_len, features, hidden, bias=False),
        build_hidden_norm("layer input norm", shape, is_cast=False),
        build_residual("layer input residual", shape),
    )


def _build_token_mixer(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the block's attention, or the mixer or linear layer that replaces it."""
    if "mixer" in shape.matrices:
        return (_build_square_linear("attention matrix", shape),)
    if shape.recurrence:
        return build_state_space_mixer(shape, shape.recurrence)
    if shape.compression:
        return build_compressed_attention(shape, shape.compression)
    if shape.latent:
        return build_latent_attention(shape, shape.latent)
    return build_attention(shape)


def block_operator_inputs(shape: TransformerShape, *, is_dense: bool = False) -> OperatorInputs:
    """Return the inputs of the block's operators that skip their predecessor."""
    mlp_input = "mlp norm" if shape.traits.norms > 1 else "attention norm"
    has_experts = shape.experts is not None and not is_dense
    first_mlp_operator = "router" if has_experts else "gate up" if shape.traits.is_gated else "fc1"
    inputs: dict[str, tuple[str, ...]] = {
        "context": (PREVIOUS_OUTPUT, "qkv layout"),
        "attention residual": (PREVIOUS_OUTPUT, LAYER_INPUT),
        first_mlp_operator: (mlp_input,),
        "mlp residual": (PREVIOUS_OUTPUT, "attention residual"),
    }
    if shape.latent:
        query_operator = "q up" if shape.latent.query_rank else "q"
        inputs["q"] = ("attention norm",)
        inputs["kv norm"] = ("down projection",)
        inputs["qkv layout"] = (query_operator, "kv up", "down projection")
    if has_experts:
        inputs["dispatch"] = (mlp_input, "routing")
        inputs["experts swiglu"] = (PREVIOUS_OUTPUT, "routing")
        inputs["combine"] = (PREVIOUS_OUTPUT, "routing")
        inputs["shared gate up"] = (mlp_input,)
        inputs["shared sum"] = (PREVIOUS_OUTPUT, "combine")
    return inputs


def _build_output_norm(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build a norm whose output goes to a residual addition."""
    return (build_hidden_norm(name, shape, is_cast=False, num_readers=0),)


def _build_square_linear(name: str, shape: TransformerShape) -> Linear:
    return Linear(name, shape.sequence_length, shape.hidden, shape.hidden, bias=False)


def _build_mlp(shape: TransformerShape, *, is_dense: bool) -> tuple[Operator, ...]:
    if "feed forward" in shape.matrices:
        return (_build_square_linear("mlp matrix", shape),)
    if shape.experts and not is_dense:
        return build_moe(shape, shape.experts)
    return build_feed_forward(shape, saves_input=shape.traits.norms > 1)
