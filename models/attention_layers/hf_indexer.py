"""The indexer of sparse attention in Transformers, which no gradient reaches."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.attention_layers.compressed_attention import IndexerScores
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Linear, Operator


def freeze_indexers(model: Model) -> Model:
    """Return the model with untrained indexers, if it has any and runs Transformers' code."""
    is_transformers = model.shape is not None and model.shape.hf_implementation is not None
    operators = (op for layer in model.layer_counts for op in layer.operators)
    if is_transformers and any(map(_is_indexer, operators)):
        return model.map_layers(_freeze_indexer)
    return model


def _is_indexer(operator: Operator) -> bool:
    return operator.name.startswith("index ")


def _freeze_indexer(layer: Layer) -> Layer:
    owners = tuple(op for op in layer.operators if _is_indexer(op) and op.parameters)
    operators = tuple(_without_backward(op) if _is_indexer(op) else op for op in layer.operators)
    return replace(layer, operators=operators, frozen_operators=layer.frozen_operators + owners)


def _without_backward(operator: Operator) -> Operator:
    match operator:
        case Linear():
            return replace(operator, is_frozen=True, needs_input_gradient=False)
        case Elementwise():
            return replace(operator, parameters=0)
        case IndexerScores():
            return replace(operator, is_eager=True)
    return operator
