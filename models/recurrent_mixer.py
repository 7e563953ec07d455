"""Mixers with a state as operators: from the residual stream and back to it.

Tensor parallelism divides heads or features, as of attention: the projections in by
columns, that out by rows, all else between them.

Limits: queries and keys of a group are counted as divided by all tensor ranks, also
where there are fewer groups than ranks.

Source: the tensors, those of Mamba2Mixer, Qwen3NextGatedDeltaNet and MambaMixer of
huggingface/transformers, which the tests count.
"""

from __future__ import annotations

from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.recurrence import ChunkedScan, Recurrence, SelectiveScan
from rehearsal.models.transformer_elements import vectors
from rehearsal.models.transformer_shape import TransformerShape

_SCAN_BYTES = 10.0
"""A feature of a Mamba-1: reads input, time step and gate, writes two results."""


def recurrent_mixer(
    shape: TransformerShape, recurrence: Recurrence | SelectiveScan
) -> tuple[Operator, ...]:
    """Projection in, convolution, state, norm or gate, projection out."""
    if isinstance(recurrence, SelectiveScan):
        return _selective(shape, recurrence)
    tokens, is_delta = shape.sequence_length, recurrence.rule == "delta"
    heads, inner = recurrence.heads, recurrence.heads * recurrence.width
    mixed = inner + 2 * recurrence.groups * recurrence.state
    gates = 2 if is_delta else 1
    gains = recurrence.width if is_delta else inner
    columns, numbers = mixed + inner + gates * heads, (4 - gates) * heads
    if recurrence.decay_rank:
        columns, numbers = mixed + inner * (not recurrence.gate_rank), inner
        columns, numbers = columns + heads, numbers + heads
    norm = Elementwise(
        "state norm",
        # Reads the result and its gate, writes one; keeps both.
        forward_bytes=6.0 * tokens * inner,
        backward_bytes=10.0 * tokens * inner,
        kept_bytes=4.0 * tokens * inner,
        parameters=0 if is_delta else gains,
        split=Split.INNER,
    )
    return (
        _projection_in(shape, columns, recurrence),
        *_low_rank("state decay", shape, recurrence.decay_rank, inner),
        *_low_rank("state gate", shape, recurrence.gate_rank, inner),
        _convolution(tokens, mixed, recurrence),
        vectors("state gates", numbers, Split.INNER),
        ChunkedScan("state", tokens, recurrence),
        norm,
        *((vectors("state gains", gains),) if is_delta else ()),
        _projection_out(shape, inner, recurrence),
    )


def _low_rank(name: str, shape: TransformerShape, rank: int, columns: int) -> tuple[Operator, ...]:
    """A projection through a narrow vector; nothing where the rank is 0."""
    if not rank:
        return ()
    tokens, hidden = shape.sequence_length, shape.hidden
    return (
        Linear(f"{name} down", tokens, hidden, rank, bias=False, keeps_input=False),
        Linear(f"{name} up", tokens, rank, columns, bias=False, split=Split.COLUMN),
    )


def _selective(shape: TransformerShape, scan: SelectiveScan) -> tuple[Operator, ...]:
    tokens, inner = shape.sequence_length, scan.inner
    chosen = scan.rank + 2 * scan.state
    return (
        _projection_in(shape, 2 * inner, scan),
        _convolution(tokens, inner, scan),
        # Time steps, and what is read of and written to states, of all features.
        Linear("selection", tokens, inner, chosen, bias=False, split=Split.ROW),
        Linear("time step", tokens, scan.rank, inner, split=Split.COLUMN),
        vectors("state gates", inner * (scan.state + 1), Split.INNER),
        Elementwise(
            "state",
            forward_bytes=_SCAN_BYTES * tokens * inner,
            backward_bytes=2 * _SCAN_BYTES * tokens * inner,
            kept_bytes=6.0 * tokens * inner,
            split=Split.INNER,
        ),
        _projection_out(shape, inner, scan),
    )


def _projection_in(
    shape: TransformerShape, columns: int, mixer: Recurrence | SelectiveScan
) -> Linear:
    return Linear(
        "state projection",
        shape.sequence_length,
        shape.hidden,
        columns,
        bias=mixer.projection_bias,
        split=Split.COLUMN,
    )


def _convolution(tokens: int, features: int, mixer: Recurrence | SelectiveScan) -> Elementwise:
    """Each feature's own convolution along the tokens, and its activation.

    Reads and writes once; its few multiplications are free beside that.
    """
    return Elementwise(
        "state convolution",
        forward_bytes=4.0 * tokens * features,
        backward_bytes=6.0 * tokens * features,
        kept_bytes=2.0 * tokens * features,
        parameters=features * (mixer.taps + mixer.has_bias),
        split=Split.INNER,
    )


def _projection_out(
    shape: TransformerShape, inner: int, mixer: Recurrence | SelectiveScan
) -> Linear:
    return Linear(
        "projection",
        shape.sequence_length,
        inner,
        shape.hidden,
        bias=mixer.projection_bias,
        split=Split.ROW,
    )
