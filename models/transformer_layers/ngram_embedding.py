"""Qwen4's n-gram embedding, which a block adds to the residual streams before it runs.

Several hashes of the latest tokens each select one row of a large table. The joined rows are
projected to a key for each stream and to one value. The product of a stream and its key gates the
value, which a short convolution then refines.

Limits: hashing takes no time. The table is an ordinary parameter of its block, with a dense
gradient, so FSDP gathers all of it.

Source: the tensors of Qwen4MoeTextPLELayer in huggingface/transformers 5.27, which the tests count.
"""

from __future__ import annotations

from rehearsal.models.elementwise.elementwise_costs import GATING, RESIDUAL
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator
from rehearsal.models.transformer_layers.residual_streams import build_streams_norm
from rehearsal.models.transformer_layers.transformer_shape import NgramShape, TransformerShape


def build_ngram_embedding(shape: TransformerShape, ngrams: NgramShape) -> tuple[Operator, ...]:
    """Build the lookup, the projections, the gate, the convolution and the residual addition."""
    seq_len = shape.sequence_length
    features = ngrams.hashes * ngrams.row_width
    stream_features = shape.streams * shape.hidden
    elements = seq_len * stream_features
    return (
        Embedding("ngram embedding", ngrams.rows, ngrams.row_width, seq_len * ngrams.hashes),
        Linear("ngram keys", seq_len, features, stream_features, bias=False),
        Linear("ngram values", seq_len, features, shape.hidden, bias=False, saves_input=False),
        build_streams_norm("ngram key norm", shape),
        build_streams_norm("ngram query norm", shape),
        GATING.to_operator("ngram gate", elements),
        build_streams_norm("ngram value norm", shape),
        # A dilated convolution and its activation, which each save their input.
        Elementwise(
            "ngram convolution",
            forward_bytes=8.0 * elements,
            backward_bytes=12.0 * elements,
            activation_bytes=4.0 * elements,
            parameters=stream_features * ngrams.conv_kernel,
            launches=(2, 3),
        ),
        RESIDUAL[shape.kernels].to_operator("ngram residual", elements),
    )
