"""Parallel residual streams, and the connections by which a sublayer reads and writes them.

Each sublayer reads a weighted sum of the n streams, and adds its output to each with a weight of
its own. A linear layer computes all weights from the streams.

Hyper-connections (DeepSeek-V4, GLM-5.3-Flash, Hy4) have one weight per stream, and may also mix the
streams with an n x n matrix. Qwen4 reads through a low-rank gate for each feature of each stream,
and the norm of the streams replaces that of the sublayer.

Source: the tensors of DeepseekV4HyperConnection, Glm5NextTextHyperConnection, HYV4HyperConnection
and Qwen4TextGatedResidual in huggingface/transformers 5.27, which the tests count; Zhu et al.,
Hyper-Connections, arXiv:2409.19606, from memory.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.elementwise.elementwise_costs import (
    ACTIVATION,
    TRANSFORMERS_NORM,
    ElementwiseCost,
)
from rehearsal.models.operators import Elementwise, Linear, Operator
from rehearsal.models.transformer_layers.transformer_elementwise import (
    build_hidden_norm,
    build_norm,
    build_parameter,
)
from rehearsal.models.transformer_layers.transformer_shape import UNFUSED_BACKENDS, TransformerShape

# The costs are per element of all streams.
# Sigmoid (4), multiply (6) and average (2). Backward expands (2), multiplies twice (12), reverses
# the sigmoid (6) and adds the gradients of the three readers (12). Both factors are saved.
_GATED_READ = ElementwiseCost(12.0, 32.0, 4.0, (4, 9))
# Under autocast the streams are in fp32, and each of the two linear layers saves its own cast.
_AUTOCAST_GATED_READ = ElementwiseCost(30.0, 68.0, 10.0, (6, 12), wgrad_saved_bytes=4.0)
_FUSED_GATED_READ = ElementwiseCost(4.0, 8.0, 4.0, (1, 1))
# Scale the output for each stream (2) and add (6). Backward has two products (8), their two sums
# (4), and adds the gradients of both branches (6).
_WRITE = ElementwiseCost(8.0, 18.0, 0.0, (5, 8))
_FUSED_WRITE = ElementwiseCost(4.0, 6.0, 0.0, (1, 1))

_EAGER_LAUNCHES = (20, 35)
"""The slices, sigmoids, products and sums of a hyper-connection in Transformers."""
_SINKHORN_LAUNCHES = (6, 14)
"""An iteration normalises the rows and then the columns, each with a sum, an add and a division."""


def connect_to_streams(
    name: str, half: tuple[Operator, ...], shape: TransformerShape
) -> tuple[Operator, ...]:
    """Return half a block, from its norm to its residual addition, as it runs on the streams."""
    norm, *sublayer, _ = half
    if not shape.connections.gate_rank:
        return norm, *sublayer, *_build_hyper_connection(f"{name} streams", shape)
    read = _build_gated_read(f"{name} streams", norm.name, shape)
    return *read, *sublayer, *_build_gated_write(f"{name} streams", shape)


def build_stream_merge(shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the merge of the streams after the last block, and the final norm."""
    if shape.connections.gate_rank:
        return _build_gated_read("streams", "final norm", shape)
    num_streams = shape.streams
    elements = shape.sequence_length * shape.hidden
    bytes_accessed = 2.0 * (num_streams + 1) * elements
    merge = Elementwise("streams", bytes_accessed, 2 * bytes_accessed)
    final_norm = build_hidden_norm("final norm", shape)
    if not shape.connections.has_merge_weights:
        return merge, final_norm
    return (
        *_build_stream_weights("stream", shape, num_streams),
        build_parameter("stream scale", 1),
        replace(merge, activation_bytes=2.0 * num_streams * elements),
        final_norm,
    )


def _build_hyper_connection(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the read before a sublayer and the write after it, as one operator.

    The streams are read twice more and written once: 3 n + 2 values per feature. They are saved,
    and so is the sublayer's output.
    """
    num_streams = shape.streams
    elements = shape.sequence_length * shape.hidden
    iterations = shape.connections.sinkhorn_iterations
    num_weights = 2 * num_streams
    num_scales = 2
    if iterations:
        num_weights += num_streams**2
        num_scales += 1
    launches = (1, 1)
    saved_bytes = 2.0 * (num_streams + 1) * elements
    if shape.hf_implementation:
        # Each of an iteration's two divisions saves its matrix and its sums, in fp32.
        saved_bytes += 8.0 * iterations * (num_streams**2 + num_streams) * shape.sequence_length
        launches = (
            _EAGER_LAUNCHES[0] + iterations * _SINKHORN_LAUNCHES[0],
            _EAGER_LAUNCHES[1] + iterations * _SINKHORN_LAUNCHES[1],
        )
    return (
        *_build_stream_weights(name, shape, num_weights),
        build_parameter(f"{name} scales", num_scales),
        Elementwise(
            name,
            forward_bytes=2.0 * (3 * num_streams + 2) * elements,
            backward_bytes=4.0 * (3 * num_streams + 2) * elements,
            activation_bytes=saved_bytes,
            launches=launches,
        ),
    )


def _build_stream_weights(
    name: str, shape: TransformerShape, num_weights: int
) -> tuple[Operator, ...]:
    """Build the linear layer on all streams, and its fp32 norm, which only Transformers splits off.

    If the norm scales the layer's output instead of its input, no normalised copy is saved.
    """
    seq_len = shape.sequence_length
    features = shape.streams * shape.hidden
    weights = Linear(f"{name} weights", seq_len, features, num_weights, saves_input=False)
    if not shape.hf_implementation:
        return (weights,)
    cost = TRANSFORMERS_NORM["rms-fp32-gain" if shape.connections.norms_input else "rms-no-gain"]
    return build_norm(f"{name} norm", seq_len * features, 0, None, cost=cost), weights


def _build_gated_read(name: str, norm_name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the norm of each stream, the low-rank gates, and the mean of the gated streams."""
    seq_len = shape.sequence_length
    features = shape.streams * shape.hidden
    rank = shape.connections.gate_rank
    cost = _GATED_READ if shape.kernels in UNFUSED_BACKENDS else _FUSED_GATED_READ
    if shape.kernels == "huggingface-autocast":
        cost = _AUTOCAST_GATED_READ
    return (
        build_streams_norm(norm_name, shape),
        Linear(f"{name} gate down", seq_len, features, rank, bias=False, saves_input=False),
        ACTIVATION["native"].to_operator(f"{name} gate silu", seq_len * rank),
        Linear(f"{name} gate up", seq_len, rank, features, bias=False),
        cost.to_operator(f"{name} read", seq_len * features),
    )


def _build_gated_write(name: str, shape: TransformerShape) -> tuple[Operator, ...]:
    """Build the weighted addition of a sublayer's output to each stream, which saves the output."""
    seq_len = shape.sequence_length
    features = shape.streams * shape.hidden
    cost = _WRITE if shape.kernels in UNFUSED_BACKENDS else _FUSED_WRITE
    cost = cost._replace(saved_bytes=2.0 / shape.streams)
    return (
        Linear(
            f"{name} injection", seq_len, features, shape.streams, bias=False, saves_input=False
        ),
        cost.to_operator(f"{name} write", seq_len * features),
    )


def build_streams_norm(name: str, shape: TransformerShape) -> Elementwise:
    """Build a norm of each stream, with separate weights."""
    all_streams = replace(shape, hidden=shape.streams * shape.hidden)
    return build_hidden_norm(name, all_streams, is_cast=False)
