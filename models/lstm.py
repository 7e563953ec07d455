"""Stacked long short-term memory: language models, and classifiers of whole sequences.

Every recurrent layer is a layer of the table, so that a pipeline can cut between them.
A language model puts out a row of logits a step; a classifier one for the last step.

cuDNN runs the steps of several layers at once, and so do plans on its devices unless
they name other kernels: `library`, which have a fused cell and run layer after layer,
or `eager`, a kernel for each operation.

Limits: sequences have one length; state handed from one batch to the next is free.

Source of the dropouts and of the language models' shape: Zaremba et al.,
    arXiv:1409.2329 (from memory).
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from rehearsal.models.classification import cross_entropy
from rehearsal.models.functions import Dropout
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Embedding, Linear, Lstm, Operator, Split
from rehearsal.models.wiring import CHAIN, LAST_TOKEN


class LstmShape(NamedTuple):
    """Dimensions of a stack.

    Fields:
        layers: recurrent layers [1].
        hidden: units of each [1].
        sequence_length: steps [1].
        vocabulary: entries of the embedding table [1].
        embedding: features of an entry; 0 for as many as hidden units [1].
        classes: of the last step's classifier; 0 for a language model, which puts out
            the vocabulary at every step [1].
        has_dropout: whether activations are dropped between layers.
    """

    layers: int
    hidden: int
    sequence_length: int
    vocabulary: int
    embedding: int = 0
    classes: int = 0
    has_dropout: bool = True


def lstm(name: str, shape: LstmShape) -> Model:
    """An embedding, the recurrent layers and an output head."""
    inner = shape.embedding or shape.hidden
    layers = [_embedding(shape, inner)]
    built: dict[int, Layer] = {}
    for _ in range(shape.layers):
        if inner not in built:
            built[inner] = _recurrent(shape, inner)
        layers.append(built[inner])
        inner = shape.hidden
    layers.append(_head(shape))
    return Model(name, tuple(layers), shape.sequence_length, family="lstm")


@lru_cache(maxsize=64)
def with_cells(model: Model, kernels: str | None, stages: int = 1) -> Model:
    """A stack whose steps are run by other kernels.

    Args:
        model: a stack.
        kernels: `library`, `eager`, or None for cuDNN's, which run layers at once.
        stages: of a pipeline, between which it is cut [1].
    """
    stack = sum(isinstance(op, Lstm) for each in model.layers for op in each.operators)
    beside = 1 if kernels else max(stack // stages, 1)

    def changed(operator: Operator) -> Operator:
        if not isinstance(operator, Lstm):
            return operator
        return replace(operator, beside=beside, is_fused=kernels != "eager")

    known = {
        layer: replace(layer, operators=tuple(map(changed, layer.operators)))
        for layer in dict.fromkeys(model.layers)
    }
    return replace(model, layers=tuple(known[layer] for layer in model.layers))


def _embedding(shape: LstmShape, width: int) -> Layer:
    steps = shape.sequence_length
    table = Embedding("embedding", shape.vocabulary, width, steps, split=Split.NONE)
    operators = (table, *_dropped(shape, width))
    return Layer("embedding", operators, steps * width, role="embedding")


def _recurrent(shape: LstmShape, inner: int) -> Layer:
    steps, hidden = shape.sequence_length, shape.hidden
    recurrent = Lstm("lstm", steps, inner, hidden)
    operators = (recurrent, *_dropped(shape, hidden))
    return Layer("lstm", operators, steps * hidden)


def _dropped(shape: LstmShape, width: int) -> tuple[Operator, ...]:
    """A dropout, if the stack has any: reads and writes once, keeps its mask."""
    if not shape.has_dropout:
        return ()
    elements = float(shape.sequence_length * width)
    moved = 4.0 * elements
    return (Elementwise("dropout", moved, moved, mask_bytes=elements, function=Dropout()),)


def _head(shape: LstmShape) -> Layer:
    """The output's matrix and the loss; a classifier reads the last step."""
    rows = 1 if shape.classes else shape.sequence_length
    classes = shape.classes or shape.vocabulary
    operators = (
        Linear("logits", rows, shape.hidden, classes),
        cross_entropy("cross entropy", classes, rows),
    )
    reads = {"logits": (LAST_TOKEN,)} if shape.classes else CHAIN
    return Layer("head", operators, rows, role="head", reads=reads)
