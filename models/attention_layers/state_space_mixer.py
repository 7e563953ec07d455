"""The operators of Mamba, gated-delta-rule and short-convolution mixers.

Tensor parallelism shards heads or features, as in attention: the input projection is
column-parallel and the output projection row-parallel.

Limits: queries and keys count as sharded over all TP ranks, even if there are fewer groups than
ranks.

Source: the tensors of Mamba2Mixer, Qwen3NextGatedDeltaNet, MambaMixer and Lfm2ShortConv in
huggingface/transformers, which the tests count.
"""

from __future__ import annotations

from rehearsal.models.attention_layers.state_space_scan import (
    ChunkedScan,
    MixerShape,
    SelectiveScanShape,
    ShortConvShape,
)
from rehearsal.models.elementwise.elementwise_costs import (
    GATING,
    STRIDED_COPY,
    TRANSFORMERS_NORM,
    ElementwiseCost,
)
from rehearsal.models.elementwise.memory_passes import MemoryPass, scale_passes
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_layers.transformer_elementwise import (
    build_norm,
    build_parameter,
    inner_norm_cost,
)
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape

_SCAN_BYTES = 10.0
"""Per feature, the Mamba-1 scan reads the input, time step and gate, and writes two outputs."""

# Transformers writes these parts of linear attention in PyTorch, even if the scan has a kernel.
# After the norm: upcast the gate (6), activate it (8), multiply (10) and downcast (6). It saves the
# norm's output, and the gate before and after its activation.
_EAGER_GATED_NORM = TRANSFORMERS_NORM["rms"].followed_by(ElementwiseCost(30.0, 52.0, 10.0, (4, 6)))
# A decay per feature: upcast (6), then add, scale, activate and scale in fp32 (32). Two of these
# tensors are saved, and the scan saves their cumulative sum.
_EAGER_DECAY = ElementwiseCost(38.0, 54.0, 12.0, (8, 10))


def build_state_space_mixer(
    shape: TransformerShape, recurrence: MixerShape
) -> tuple[Operator, ...]:
    """Build the input projection, convolution, scan, norm and output projection."""
    if isinstance(recurrence, SelectiveScanShape):
        return _build_mamba1_mixer(shape, recurrence)
    if isinstance(recurrence, ShortConvShape):
        return _build_short_conv_mixer(shape, recurrence)
    seq_len = shape.sequence_length
    is_delta = recurrence.rule == "delta"
    heads = recurrence.heads
    inner_dim = recurrence.heads * recurrence.head_dim
    conv_features = inner_dim + 2 * recurrence.num_groups * recurrence.state_dim
    gates_per_head = 2 if is_delta else 1
    num_norm_weights = recurrence.head_dim if is_delta else inner_dim
    out_features = conv_features + inner_dim + gates_per_head * heads
    num_gate_parameters = (4 - gates_per_head) * heads
    if recurrence.decay_rank:
        out_features = conv_features + heads
        if not recurrence.gate_rank:
            out_features += inner_dim
        num_gate_parameters = inner_dim + heads
    norm = Elementwise(
        "state norm",
        # Reads and saves the scan's output and its gate, and writes once.
        forward_bytes=6.0 * seq_len * inner_dim,
        backward_bytes=10.0 * seq_len * inner_dim,
        activation_bytes=4.0 * seq_len * inner_dim,
        parameters=0 if is_delta else num_norm_weights,
        split=Split.INNER,
    )
    decays: tuple[Operator, ...] = ()
    if is_delta and shape.hf_implementation and not shape.has_liger:
        elements = seq_len * inner_dim
        norm = _EAGER_GATED_NORM.to_operator("state norm", elements, split=Split.INNER)
        if recurrence.decay_rank:
            decays = (_EAGER_DECAY.to_operator("state decays", elements, split=Split.INNER),)
    return (
        _build_input_projection(shape, out_features, recurrence),
        *_build_low_rank_projection("state decay", shape, recurrence.decay_rank, inner_dim),
        *decays,
        *_build_low_rank_projection("state gate", shape, recurrence.gate_rank, inner_dim),
        _build_causal_conv(seq_len, conv_features, recurrence),
        build_parameter("state gates", num_gate_parameters, Split.INNER),
        ChunkedScan("state", seq_len, recurrence),
        norm,
        *((build_parameter("state gains", num_norm_weights),) if is_delta else ()),
        _build_output_projection(shape, inner_dim, recurrence),
    )


def _build_low_rank_projection(
    name: str, shape: TransformerShape, rank: int, out_features: int
) -> tuple[Operator, ...]:
    """Build a down and an up projection, or nothing if `rank` is 0."""
    if not rank:
        return ()
    seq_len = shape.sequence_length
    hidden = shape.hidden
    return (
        Linear(f"{name} down", seq_len, hidden, rank, bias=False, saves_input=False),
        Linear(f"{name} up", seq_len, rank, out_features, bias=False, split=Split.COLUMN),
    )


def _build_mamba1_mixer(shape: TransformerShape, scan: SelectiveScanShape) -> tuple[Operator, ...]:
    seq_len = shape.sequence_length
    inner_dim = scan.inner_dim
    selection_features = scan.dt_rank + 2 * scan.state_dim
    elements = seq_len * selection_features
    cost = inner_norm_cost(shape)
    norms = build_norm("selection norms", elements, selection_features, None, cost=cost)
    scan_pass = MemoryPass("selective-scan", _SCAN_BYTES, scan.state_dim)
    scan_passes = scale_passes((scan_pass,), seq_len * inner_dim)
    return (
        _build_input_projection(shape, 2 * inner_dim, scan),
        _build_causal_conv(seq_len, inner_dim, scan),
        # Projects to the time step, B and C.
        Linear("selection", seq_len, inner_dim, selection_features, bias=False, split=Split.ROW),
        *((norms,) if scan.has_selection_norms else ()),
        Linear("time step", seq_len, scan.dt_rank, inner_dim, split=Split.COLUMN),
        build_parameter("state gates", inner_dim * (scan.state_dim + 1), Split.INNER),
        Elementwise(
            "state",
            forward_bytes=_SCAN_BYTES * seq_len * inner_dim,
            backward_bytes=2 * _SCAN_BYTES * seq_len * inner_dim,
            activation_bytes=6.0 * seq_len * inner_dim,
            split=Split.INNER,
            passes=(scan_passes, scale_passes(scan_passes, 2)),
        ),
        _build_output_projection(shape, inner_dim, scan),
    )


def _build_short_conv_mixer(shape: TransformerShape, conv: ShortConvShape) -> tuple[Operator, ...]:
    """Build C * conv(B * x), where B, C and x are projections of the input."""
    seq_len = shape.sequence_length
    inner_dim = conv.inner_dim
    output_gate = GATING.followed_by(STRIDED_COPY)  # the convolution has the features first
    return (
        _build_input_projection(shape, 3 * inner_dim, conv),
        GATING.to_operator("state input gate", seq_len * inner_dim, split=Split.INNER),
        _build_causal_conv(seq_len, inner_dim, conv),
        output_gate.to_operator("state output gate", seq_len * inner_dim, split=Split.INNER),
        _build_output_projection(shape, inner_dim, conv),
    )


def _build_input_projection(
    shape: TransformerShape, out_features: int, mixer: MixerShape
) -> Linear:
    return Linear(
        "state projection",
        shape.sequence_length,
        shape.hidden,
        out_features,
        bias=mixer.projection_bias,
        split=Split.COLUMN,
        saves_input=not shape.has_both_mixers,
    )


def _build_causal_conv(seq_len: int, features: int, mixer: MixerShape) -> Elementwise:
    """Build the depthwise convolution and activation, as one memory-bound kernel."""
    num_biases = features if mixer.has_conv_bias else 0
    return Elementwise(
        "state convolution",
        forward_bytes=4.0 * seq_len * features,
        backward_bytes=6.0 * seq_len * features,
        activation_bytes=2.0 * seq_len * features,
        parameters=features * mixer.conv_kernel + num_biases,
        split=Split.INNER,
    )


def _build_output_projection(shape: TransformerShape, inner_dim: int, mixer: MixerShape) -> Linear:
    return Linear(
        "state output",
        shape.sequence_length,
        inner_dim,
        shape.hidden,
        bias=mixer.projection_bias,
        split=Split.ROW,
    )
