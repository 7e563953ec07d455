"""Stacked LSTMs as language models and sequence classifiers.

Each LSTM layer is a `Layer`, so a pipeline can be split between them. A language model has logits
at every step, and a classifier only at the last.

By default, on GPUs with cuDNN, the steps of several layers run concurrently. The `library` kernels
run a fused cell layer by layer, and `eager` has one kernel per operation.

Limits: all sequences have the same length. Carrying state across batches is free.

Source of the dropouts and of the language models' shape: Zaremba et al.,
    arXiv:1409.2329 (from memory).
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.dataflow import LAST_TOKEN, SEQUENTIAL
from rehearsal.models.elementwise.elementwise_functions import Dropout
from rehearsal.models.model import Layer, Model
from rehearsal.models.non_transformers.cross_entropy import build_cross_entropy
from rehearsal.models.operators import Elementwise, Embedding, Linear, Lstm, Operator, Split

CELL_KERNELS = ("library", "eager")


class LstmShape(NamedTuple):
    """The dimensions of a stacked LSTM.

    Fields:
        embedding_dim: 0 if equal to `hidden`.
        num_classes: 0 for a language model.
    """

    layers: int
    hidden: int
    sequence_length: int
    vocabulary: int
    embedding_dim: int = 0
    num_classes: int = 0
    has_dropout: bool = True


def build_lstm(name: str, shape: LstmShape) -> Model:
    """Build the embedding, the LSTM layers and the output head."""
    input_size = shape.embedding_dim or shape.hidden
    layers = [_build_embedding(shape, input_size)]
    layer_by_input_size: dict[int, Layer] = {}
    for _ in range(shape.layers):
        if input_size not in layer_by_input_size:
            layer_by_input_size[input_size] = _build_lstm_layer(shape, input_size)
        layers.append(layer_by_input_size[input_size])
        input_size = shape.hidden
    layers.append(_build_head(shape))
    return Model(name, tuple(layers), shape.sequence_length, family="lstm")


def apply_lstm_kernels(model: Model, kernels: str | None, num_stages: int = 1) -> Model:
    """Return the LSTM model with the `library`, `eager` or (for None) cuDNN kernel backend.

    cuDNN runs the layers of each pipeline stage concurrently.
    """
    num_lstm_layers = sum(isinstance(op, Lstm) for layer in model.layers for op in layer.operators)
    num_concurrent = 1 if kernels else max(num_lstm_layers // num_stages, 1)

    def set_lstm_backend(operator: Operator) -> Operator:
        if not isinstance(operator, Lstm):
            return operator
        return replace(operator, num_concurrent_layers=num_concurrent, is_fused=kernels != "eager")

    return model.map_layers(
        lambda layer: replace(layer, operators=tuple(map(set_lstm_backend, layer.operators)))
    )


def _build_embedding(shape: LstmShape, embedding_dim: int) -> Layer:
    seq_len = shape.sequence_length
    table = Embedding("embedding", shape.vocabulary, embedding_dim, seq_len, split=Split.NONE)
    operators = (table, *_build_dropout(shape, embedding_dim))
    return Layer("embedding", operators, seq_len * embedding_dim, role="embedding")


def _build_lstm_layer(shape: LstmShape, input_size: int) -> Layer:
    seq_len = shape.sequence_length
    hidden = shape.hidden
    lstm_operator = Lstm("lstm", seq_len, input_size, hidden)
    operators = (lstm_operator, *_build_dropout(shape, hidden))
    return Layer("lstm", operators, seq_len * hidden)


def _build_dropout(shape: LstmShape, features: int) -> tuple[Operator, ...]:
    """Build a dropout operator, or nothing if the LSTM model has no dropout."""
    if not shape.has_dropout:
        return ()
    elements = float(shape.sequence_length * features)
    bytes_accessed = 4.0 * elements
    return (
        Elementwise(
            "dropout", bytes_accessed, bytes_accessed, mask_bytes=elements, function=Dropout()
        ),
    )


def _build_head(shape: LstmShape) -> Layer:
    """Build the output layer and the loss. A classifier reads only the last step."""
    predictions_per_sample = 1 if shape.num_classes else shape.sequence_length
    num_classes = shape.num_classes or shape.vocabulary
    operators = (
        Linear("logits", predictions_per_sample, shape.hidden, num_classes),
        build_cross_entropy("cross entropy", num_classes, predictions_per_sample),
    )
    operator_inputs = {"logits": (LAST_TOKEN,)} if shape.num_classes else SEQUENTIAL
    return Layer(
        "head", operators, predictions_per_sample, role="head", operator_inputs=operator_inputs
    )
