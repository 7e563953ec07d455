"""The feed-forward part of a transformer block: plain, gated, or a mixture of experts.

Limits: a router's scores are in fp32; auxiliary losses and groups of experts cost
nothing; a correction bias that is set and not trained is no parameter.
"""

from __future__ import annotations

from math import ceil

from rehearsal.models.functions import Addition, Routing
from rehearsal.models.kernel_bytes import TRANSFORMERS_COMBINE, TRANSFORMERS_DISPATCH
from rehearsal.models.mixture import ExpertLinear, TokenExchange
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_elements import activation, gate, norm, norm_of, vectors
from rehearsal.models.transformer_shape import Experts, TransformerShape

_ROUTING_LAUNCHES = (6, 4)
_GROUPED_ROUTING_LAUNCHES = (19, 13)
"""Of the fp32 routers in transformers, which first choose groups of experts."""


def feed_forward(shape: TransformerShape, *, keeps_input: bool = True) -> tuple[Operator, ...]:
    """The two matrices and what is between them.

    Args:
        shape: of the transformer.
        keeps_input: whether no other operator keeps the same input.
    """
    return _dense(shape, shape.feed_forward, "", keeps_input=keeps_input)


def _dense(
    shape: TransformerShape, inner: int, prefix: str, *, keeps_input: bool
) -> tuple[Operator, ...]:
    if shape.traits.is_gated:
        return _gated(shape, inner, prefix, keeps_input=keeps_input)
    tokens, hidden = shape.sequence_length, shape.hidden
    bias = shape.traits.feed_forward_bias
    code = shape.transformers_code
    is_relu = code is not None and code.activation == "relu"
    return (
        Linear(
            f"{prefix}fc1",
            tokens,
            hidden,
            inner,
            bias=bias,
            split=Split.COLUMN,
            keeps_input=keeps_input,
            casts_gradient=False,
        ),
        activation(f"{prefix}gelu", tokens * inner, Split.INNER, shape),
        Linear(
            f"{prefix}fc2",
            tokens,
            inner,
            hidden,
            bias=bias,
            split=Split.ROW,
            keeps_input=not is_relu,
        ),
    )


def _gated(
    shape: TransformerShape, inner: int, prefix: str, *, keeps_input: bool
) -> tuple[Operator, ...]:
    tokens, hidden = shape.sequence_length, shape.hidden
    bias = shape.traits.feed_forward_bias
    return (
        Linear(
            f"{prefix}gate up",
            tokens,
            hidden,
            2 * inner,
            bias=bias,
            split=Split.COLUMN,
            keeps_input=keeps_input,
            parts=(inner, inner),
            is_apart=shape.gates_apart,
            casts_gradient=False,
        ),
        gate(f"{prefix}swiglu", tokens, inner, shape),
        Linear(f"{prefix}down", tokens, inner, hidden, bias=bias, split=Split.ROW),
    )


def mixture(shape: TransformerShape, experts: Experts) -> tuple[Operator, ...]:
    """Router, dispatch, experts, combine, and the shared experts beside them.

    The router keeps the input for all that read it.
    """
    tokens, hidden = shape.sequence_length, shape.hidden
    copies, capacity = experts.top_k, experts.capacity_factor
    width = experts.latent or hidden
    exchanged = (tokens, width, copies, experts.experts, capacity)
    bias = shape.traits.feed_forward_bias
    down = Linear("latent down", tokens, hidden, width, bias=bias, keeps_input=False)
    up = Linear("latent up", tokens, width, hidden, bias=bias)
    code = shape.transformers_code
    upcast = tokens * hidden if code and code.has_fp32_router else 0
    dispatch = TRANSFORMERS_DISPATCH if code else None
    combine = TRANSFORMERS_COMBINE if code else None
    return (
        Linear("router", tokens, hidden, experts.experts, bias=experts.has_bias),
        _routing(tokens * experts.experts, upcast, Routing(experts.experts, copies)),
        *((down,) if experts.latent else ()),
        TokenExchange("dispatch", "dispatch", *exchanged, unfused=dispatch),
        *_routed(shape, experts, width),
        TokenExchange("combine", "combine", *exchanged, unfused=combine),
        *(_latent_norm(tokens, width) if experts.has_latent_norm else ()),
        *((up,) if experts.latent else ()),
        *(_norms(shape, experts) if experts.has_norms else ()),
        *_shared(shape, experts),
    )


def _latent_norm(tokens: int, width: int) -> tuple[Operator, ...]:
    return (norm_of("latent norm", tokens * width, width, None),)


def _norms(shape: TransformerShape, experts: Experts) -> tuple[Operator, ...]:
    """Norms of what experts read and of both parts' results; scales of the router."""
    names = ("experts norm", "experts output norm", "shared output norm")
    return (
        *(norm(name, shape, is_cast=False) for name in names),
        vectors("router scales", shape.hidden + experts.experts),
    )


def _routing(scores: int, upcast: int, function: Routing) -> Elementwise:
    """Choice of experts from the router's scores.

    To fp32 (6 bytes a score), their softmax or sigmoid (8), the largest k (4), and the
    counting and sorting by expert, of which launches are all the cost. Backward reads
    the kept fp32 weights and writes gradients at two bytes (10).

    Args:
        scores: of all tokens of a sample [1].
        upcast: elements of the router's input that are saved in fp32 as well [1].
        function: the choice.
    """
    return Elementwise(
        "routing",
        forward_bytes=18.0 * scores + 6.0 * upcast,
        backward_bytes=10.0 * scores + 6.0 * upcast,
        kept_bytes=4.0 * (scores + upcast),
        launches=_GROUPED_ROUTING_LAUNCHES if upcast else _ROUTING_LAUNCHES,
        scales=False,
        function=function,
    )


def _routed(shape: TransformerShape, experts: Experts, width: int) -> tuple[Operator, ...]:
    """Both products of the chosen experts, and the activation between them.

    Args:
        shape: of the transformer.
        experts: of a block.
        width: features of a token that is sent to them [1].
    """
    rows, inner = shape.sequence_length * experts.top_k, experts.expert_feed_forward
    count, active = experts.experts, experts.top_k
    capacity, has_bias = experts.capacity_factor, experts.has_bias
    is_gated = shape.traits.is_gated
    up = ExpertLinear(
        "experts gate up" if is_gated else "experts up",
        rows,
        width,
        2 * inner if is_gated else inner,
        count,
        active,
        Split.COLUMN,
        capacity,
        has_bias,
    )
    down = ExpertLinear(
        "experts down", rows, inner, width, count, active, Split.ROW, capacity, has_bias
    )
    padded = ceil(rows * capacity)
    if not is_gated:
        return up, activation("experts gelu", padded * inner, Split.INNER, shape), down
    return up, gate("experts swiglu", padded, inner, shape), down


def _shared(shape: TransformerShape, experts: Experts) -> tuple[Operator, ...]:
    """Experts that every token uses, and the sum of both results."""
    if not experts.shared:
        return ()
    tokens, hidden = shape.sequence_length, shape.hidden
    elements = tokens * hidden
    weight = Linear("shared gate", tokens, hidden, 1, bias=False, keeps_input=False)
    # Reads and writes once, and keeps what it scales.
    scale = Elementwise("shared scale", 4.0 * elements, 6.0 * elements, 2.0 * elements)
    return (
        *_dense(shape, experts.shared, "shared ", keeps_input=False),
        *((weight, scale) if experts.has_shared_gate else ()),
        # Reads two and writes one; its gradient goes to both as it is.
        Elementwise("shared sum", 6.0 * elements, 0.0, launches=(1, 0), function=Addition()),
    )
