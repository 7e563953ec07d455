"""The feed-forward sublayer of a transformer: dense, gated or mixture of experts.

Limits: router scores are in fp32. Auxiliary losses and group-limited routing are free. An untrained
correction bias does not count as a parameter.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil

from rehearsal.models.elementwise.elementwise_functions import Addition, Routing
from rehearsal.models.experts.moe import ExpertLinear, TokenExchange
from rehearsal.models.kernel_work import MoePermutation
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_layers.transformer_elementwise import (
    build_activation,
    build_hidden_norm,
    build_norm,
    build_parameter,
    build_swiglu,
    inner_norm_cost,
)
from rehearsal.models.transformer_layers.transformer_shape import MoeShape, TransformerShape

_ROUTING_LAUNCHES = (6, 4)
_GROUPED_ROUTING_LAUNCHES = (19, 13)
"""Launches of the fp32 routers in transformers, which first select groups of experts."""


def build_dense_mlp(
    shape: TransformerShape, ffn_hidden: int, prefix: str, *, saves_input: bool
) -> tuple[Operator, ...]:
    """Build a transformer's dense MLP; `saves_input` is False if another operator saves it."""
    if shape.traits.is_gated:
        return _build_gated_mlp(shape, ffn_hidden, prefix, saves_input=saves_input)
    seq_len = shape.sequence_length
    hidden = shape.hidden
    bias = shape.traits.feed_forward_bias
    hf_impl = shape.hf_implementation
    is_relu = hf_impl is not None and hf_impl.activation == "relu"
    return (
        Linear(
            f"{prefix}fc1",
            seq_len,
            hidden,
            ffn_hidden,
            bias=bias,
            split=Split.COLUMN,
            saves_input=saves_input,
            casts_gradient=False,
        ),
        build_activation(f"{prefix}gelu", seq_len * ffn_hidden, Split.INNER, shape),
        Linear(
            f"{prefix}fc2",
            seq_len,
            ffn_hidden,
            hidden,
            bias=bias,
            split=Split.ROW,
            saves_input=not is_relu,
        ),
    )


def _build_gated_mlp(
    shape: TransformerShape, ffn_hidden: int, prefix: str, *, saves_input: bool
) -> tuple[Operator, ...]:
    seq_len = shape.sequence_length
    hidden = shape.hidden
    bias = shape.traits.feed_forward_bias
    return (
        Linear(
            f"{prefix}gate up",
            seq_len,
            hidden,
            2 * ffn_hidden,
            bias=bias,
            split=Split.COLUMN,
            saves_input=saves_input,
            split_sizes=(ffn_hidden, ffn_hidden),
            is_unfused=shape.has_unfused_gate_up,
            casts_gradient=False,
        ),
        build_swiglu(f"{prefix}swiglu", seq_len, ffn_hidden, shape),
        Linear(f"{prefix}down", seq_len, ffn_hidden, hidden, bias=bias, split=Split.ROW),
    )


def build_moe(shape: TransformerShape, experts: MoeShape) -> tuple[Operator, ...]:
    """Build the router, dispatch, routed experts, combine and shared experts.

    The router saves the input on behalf of all operators that read it.
    """
    seq_len = shape.sequence_length
    hidden = shape.hidden
    hf_impl = shape.hf_implementation
    if hf_impl and hf_impl.runs_all_experts:
        # This capacity gives every expert a slot for every token.
        experts = replace(experts, capacity_factor=experts.experts / experts.top_k)
    top_k = experts.top_k
    capacity_factor = experts.capacity_factor
    expert_features = experts.latent or hidden
    exchange_dims = (seq_len, expert_features, top_k, experts.experts, capacity_factor)
    bias = shape.traits.feed_forward_bias

    # In a latent MoE, the tokens are projected down before the dispatch and up after the combine.
    latent_down = Linear(
        "latent down", seq_len, hidden, expert_features, bias=bias, saves_input=False
    )
    latent_up = Linear("latent up", seq_len, expert_features, hidden, bias=bias)
    latent_norm = build_norm("latent norm", seq_len * expert_features, expert_features, None)
    output_norm = build_hidden_norm("mlp output norm", shape, is_cast=False, num_readers=0)
    upcast_elements = seq_len * hidden if hf_impl and hf_impl.has_fp32_router else 0
    is_unfused = shape.kernels == "eager" or (hf_impl is not None and not shape.has_liger)
    permutation: MoePermutation = "weighted-sum" if is_unfused else "fused"

    operators: list[Operator] = [
        Linear("router", seq_len, hidden, experts.experts, bias=experts.has_bias),
        _build_routing(seq_len * experts.experts, upcast_elements, Routing(experts.experts, top_k)),
    ]
    if experts.latent:
        operators.append(latent_down)
    if experts.has_expert_norms:
        operators.append(_build_latent_norm("latent input norm", seq_len, expert_features, shape))
    operators += [
        TokenExchange("dispatch", "dispatch", *exchange_dims, permutation),
        *_build_routed_experts(shape, experts, expert_features),
        TokenExchange("combine", "combine", *exchange_dims, permutation),
    ]
    if experts.has_latent_norm:
        operators.append(latent_norm)
    if experts.latent:
        operators.append(latent_up)
    if experts.has_norms:
        operators += _build_moe_norms(shape, experts)
    operators += _build_shared_experts(shape, experts)
    if experts.has_output_norm:
        operators.append(output_norm)
    return tuple(operators)


def _build_moe_norms(shape: TransformerShape, experts: MoeShape) -> tuple[Operator, ...]:
    """Build the norms before and after the experts, and the router's scales."""
    names = ("experts norm", "experts output norm", "shared output norm")
    return (
        *(build_hidden_norm(name, shape, is_cast=False) for name in names),
        build_parameter("router scales", shape.hidden + experts.experts),
    )


def _build_routing(num_scores: int, upcast_elements: int, function: Routing) -> Elementwise:
    """Build the top-k selection of experts from the router scores.

    Per score, forward upcasts (6 bytes), applies softmax or sigmoid (8) and takes the top k (4).
    Counting and sorting by expert cost only launches. Backward reads the saved fp32 weights and
    writes 16-bit gradients (10). `upcast_elements` of the router input are also saved in fp32.
    """
    return Elementwise(
        "routing",
        forward_bytes=18.0 * num_scores + 6.0 * upcast_elements,
        backward_bytes=10.0 * num_scores + 6.0 * upcast_elements,
        activation_bytes=4.0 * (num_scores + upcast_elements),
        launches=_GROUPED_ROUTING_LAUNCHES if upcast_elements else _ROUTING_LAUNCHES,
        scales_with_dtype=False,
        function=function,
    )


def _build_routed_experts(
    shape: TransformerShape, experts: MoeShape, in_features: int
) -> tuple[Operator, ...]:
    """Build the experts' two grouped GEMMs and the activation between them."""
    rows = shape.sequence_length * experts.top_k
    ffn_hidden = experts.expert_feed_forward
    num_experts = experts.experts
    top_k = experts.top_k
    capacity_factor = experts.capacity_factor
    has_bias = experts.has_bias
    is_gated = shape.traits.is_gated
    up_proj = ExpertLinear(
        "experts gate up" if is_gated else "experts up",
        rows,
        in_features,
        2 * ffn_hidden if is_gated else ffn_hidden,
        num_experts,
        top_k,
        Split.COLUMN,
        capacity_factor,
        has_bias,
    )
    down_proj = ExpertLinear(
        "experts down",
        rows,
        ffn_hidden,
        in_features,
        num_experts,
        top_k,
        Split.ROW,
        capacity_factor,
        has_bias,
    )
    padded_rows = ceil(rows * capacity_factor)
    if is_gated:
        activation = build_swiglu("experts swiglu", padded_rows, ffn_hidden, shape)
    else:
        activation = build_activation("experts gelu", padded_rows * ffn_hidden, Split.INNER, shape)
    if not experts.has_expert_norms:
        return up_proj, activation, down_proj
    output_norm = _build_latent_norm("experts output norm", padded_rows, in_features, shape)
    return up_proj, activation, down_proj, output_norm


def _build_latent_norm(name: str, rows: int, features: int, shape: TransformerShape) -> Elementwise:
    return build_norm(name, rows * features, features, None, cost=inner_norm_cost(shape))


def _build_shared_experts(shape: TransformerShape, experts: MoeShape) -> tuple[Operator, ...]:
    """Build the shared experts, and the addition to the routed experts' output."""
    if not experts.shared_ffn_hidden:
        return ()
    seq_len = shape.sequence_length
    hidden = shape.hidden
    elements = seq_len * hidden
    shared_gate = Linear("shared gate", seq_len, hidden, 1, bias=False, saves_input=False)
    # Reads and writes once, and saves its input.
    scale = Elementwise("shared scale", 4.0 * elements, 6.0 * elements, 2.0 * elements)
    return (
        *build_dense_mlp(shape, experts.shared_ffn_hidden, "shared ", saves_input=False),
        *((shared_gate, scale) if experts.has_shared_gate else ()),
        # Reads two tensors and writes one. Backward passes the gradient through.
        Elementwise("shared sum", 6.0 * elements, 0.0, launches=(1, 0), function=Addition()),
    )
