"""Resolve per-layer overrides; the first matching rule that sets a key wins.

[[parallelism.layers]]
match = "fc*"
split = "neurons"
"""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeVar

from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Linear
from rehearsal.simulator.planning.sections.parallelism import LayerSection, ParallelismSection
from rehearsal.simulator.planning.sections.value_types import ContextMethod, Recompute

T = TypeVar("T")


class LayerSettings(NamedTuple):
    """The parallelism and recomputation settings of one layer.

    Fields:
        reshard: Whether gathered parameters are freed after the forward pass.
        neuron_split_rule: The rule, if any, that shards the layer's output neurons across the
            data-parallel ranks.
    """

    ep_size: int
    cp_size: int
    context_method: ContextMethod
    zero_stage: int
    reshard: bool
    recompute: Recompute
    neuron_split_rule: LayerSection | None


def resolve_layer_settings(parallelism: ParallelismSection, layer: Layer) -> LayerSettings:
    """Return the plan-wide settings with the layer's overrides applied."""
    settings = LayerSettings(
        parallelism.ep_replicas,
        parallelism.context,
        parallelism.context_method,
        parallelism.zero,
        parallelism.reshard,
        parallelism.recompute,
        None,
    )
    if parallelism.layers:
        rules = [rule for i, rule in enumerate(parallelism.layers) if rule_matches(rule, i, layer)]
        settings = _apply_overrides(rules, settings)
    # A neuron-split layer runs backward right after forward on each slice of samples, so it has
    # nothing to recompute.
    can_recompute = layer.measurements.can_recompute if layer.measurements else layer.has_backward
    if settings.neuron_split_rule or not can_recompute:
        return settings._replace(recompute="none")
    return settings


def _apply_overrides(rules: list[LayerSection], defaults: LayerSettings) -> LayerSettings:
    split_rule = next((rule for rule in rules if rule.split is not None), None)
    is_neuron_split = split_rule is not None and split_rule.split == "neurons"
    return LayerSettings(
        ep_size=_first_rule_value(rules, "expert", defaults.ep_size),
        cp_size=_first_rule_value(rules, "context", defaults.cp_size),
        context_method=_first_rule_value(rules, "context_method", defaults.context_method),
        zero_stage=_first_rule_value(rules, "zero", defaults.zero_stage),
        reshard=_first_rule_value(rules, "reshard", defaults.reshard),
        recompute=_first_rule_value(rules, "recompute", defaults.recompute),
        neuron_split_rule=split_rule if is_neuron_split else None,
    )


def _first_rule_value(rules: Iterable[LayerSection], name: str, default: T) -> T:
    """Return the value of key `name` in the first rule that sets it."""
    for rule in rules:
        value: T | None = getattr(rule, name)
        if value is not None:
            return value
    return default


def matching_layers(rule: LayerSection, rule_index: int, model: Model) -> list[Layer]:
    """Return the layers that a rule applies to, in forward order."""
    return [layer for layer in model.layers if rule_matches(rule, rule_index, layer)]


def rule_matches(rule: LayerSection, rule_index: int, layer: Layer) -> bool:
    """Return whether the rule at `rule_index` of the plan applies to a layer."""
    if not fnmatchcase(layer.name, rule.match):
        return False
    return not rule.selects_blocks or rule_index in layer.rule_indices


def neuron_split_layers(parallelism: ParallelismSection, model: Model) -> tuple[Layer, ...]:
    """Return the dense layers whose output features are sharded across data-parallel ranks."""
    if not parallelism.layers:
        return ()
    return tuple(
        layer
        for layer in model.layers
        if resolve_layer_settings(parallelism, layer).neuron_split_rule
    )


def first_neuron_split_rule(parallelism: ParallelismSection, model: Model) -> LayerSection | None:
    """Return the layer rule of the first layer with `split = "neurons"`, if there is one."""
    layers = neuron_split_layers(parallelism, model)
    return resolve_layer_settings(parallelism, layers[0]).neuron_split_rule if layers else None


def format_layer_rule(rule: LayerSection) -> str:
    """Format a rule for reports, as in `layers fc*: split neurons, scheme in-turn`."""
    selector_keys = {"match", "blocks", "stage_blocks"}
    overrides = rule.model_dump(exclude_none=True, exclude=selector_keys).items()
    block_ranges = [] if rule.blocks is None else [f"blocks {rule.blocks}"]
    if rule.stage_blocks is not None:
        block_ranges.append(f"blocks {rule.stage_blocks} of each stage")
    selection = f"layers {rule.match}" + (f" ({', '.join(block_ranges)})" if block_ranges else "")
    assignments = (f"{key} {str(value).lower()}" for key, value in overrides)
    return f"{selection}: {', '.join(assignments)}"


def get_dense_linear(layer: Layer) -> Linear | None:
    """Return the linear operator of a dense layer, or None for any other layer.

    A dense layer has one weight matrix, applied once per sample, and no other parameters.
    """
    weighted_ops = [op for op in layer.operators if op.parameters]
    if len(weighted_ops) != 1 or not isinstance(weighted_ops[0], Linear):
        return None
    return weighted_ops[0] if weighted_ops[0].rows_per_sample == 1 else None


def balances_context(parallelism: ParallelismSection, model: Model) -> bool:
    """Return whether each CP rank holds one early and one late chunk of the sequence.

    Only causal attention gains from that, and not under Ulysses, which attends to whole sequences.
    """
    if not parallelism.context_balanced or model.attention != "causal":
        return False
    blocks = {layer for layer in model.layers if layer.role == "block"}
    methods = {resolve_layer_settings(parallelism, layer).context_method for layer in blocks}
    return methods != {"ulysses"}
