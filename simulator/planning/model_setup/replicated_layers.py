"""Layers that are replicated across tensor-parallel ranks instead of sharded.

    [[parallelism.layers]]
    match = "conv*"
    tensor = 1

Every TP rank holds the full layer and computes it for all samples, or for its shard of the tokens
under sequence parallelism.

Limits: blocks with attention are always sharded by heads.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise

from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Split
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.model_setup.layer_settings import matching_layers, rule_matches
from rehearsal.simulator.planning.sections.parallelism import LayerSection, ParallelismSection

_LAYERS_KEY = "parallelism.layers"


def with_replicated_layers(model: Model, rules: tuple[LayerSection, ...]) -> Model:
    """Remove TP sharding from the layers that have `tensor = 1`."""
    if not any(rule.tensor for rule in rules):
        return model
    replacements = {
        layer: _replicate_layer(layer) if _is_replicated(layer, rules) else layer
        for layer in model.layers
    }
    return replace(model, layers=tuple(replacements[layer] for layer in model.layers))


def _is_replicated(layer: Layer, rules: tuple[LayerSection, ...]) -> bool:
    return any(rule.tensor and rule_matches(rule, i, layer) for i, rule in enumerate(rules))


def _replicate_layer(layer: Layer) -> Layer:
    operators = tuple(
        operator if operator.split is Split.NONE else replace(operator, split=Split.NONE)  # type: ignore[type-var]
        for operator in layer.operators
    )
    return replace(layer, operators=operators)


def check_replicated_layers(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Yield an issue for each layer that cannot be replicated across TP ranks."""
    rules = parallelism.layers
    for index, rule in enumerate(rules):
        if rule.tensor is None:
            continue
        key = f"{_LAYERS_KEY}[{index}].tensor"
        matched_layers = matching_layers(rule, index, model)
        for layer in dict.fromkeys(matched_layers):
            yield from _check_replicated_layer(key, layer, model)
        for layer, next_layer in pairwise(model.layers):
            is_boundary = _is_replicated(layer, rules) != _is_replicated(next_layer, rules)
            is_matched = layer in matched_layers or next_layer in matched_layers
            if _has_sharded_output(layer) and is_boundary and is_matched:
                problem = (
                    f"tensor parallelism cannot be disabled for {layer.name} alone,"
                    f" because its sharded output feeds {next_layer.name}"
                )
                yield PlanIssue(key, problem, "match both layers, or remove it")


def _check_replicated_layer(key: str, layer: Layer, model: Model) -> Iterator[PlanIssue]:
    tied_layer_names = {other_layer.tied_to for other_layer in model.layers} - {None}
    if layer.tied_to is not None or layer.name in tied_layer_names:
        problem = (
            f"tensor parallelism cannot be disabled for {layer.name}, whose weights are tied to"
            " another layer"
        )
        yield PlanIssue(key, problem, "remove it")
    splits = {operator.split for operator in layer.operators}
    if Split.SPATIAL in splits:
        problem = (
            f"tensor parallelism cannot be disabled for {layer.name}, which is"
            " partitioned spatially together with the adjacent layers"
        )
        yield PlanIssue(key, problem, "remove it")
    if any(operator.is_core_attention for operator in layer.operators):
        problem = (
            f"tensor parallelism cannot be disabled for {layer.name}, whose attention is"
            " sharded by heads"
        )
        yield PlanIssue(key, problem, "remove it")


def _has_sharded_output(layer: Layer) -> bool:
    """Return whether each TP rank holds only a shard of the layer's output."""
    is_head = layer.role == "head"
    return not is_head and layer.operators[-1].split in {Split.COLUMN, Split.INNER}
