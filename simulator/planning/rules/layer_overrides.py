"""Validate the per-layer overrides in `[[parallelism.layers]]`.

An override that merely restates the plan, such as `expert = 1` without expert parallelism, is
allowed, so that parallel sizes can be swept. An override that no matched layer can follow is an
error.
"""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from math import gcd

from rehearsal.models.model import Layer, Model
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.block_selection import with_block_selection
from rehearsal.simulator.planning.layer_settings import (
    get_dense_linear,
    matching_layers,
    neuron_split_layers,
    resolve_layer_settings,
)
from rehearsal.simulator.planning.model_builder import layer_has_attention
from rehearsal.simulator.planning.replicated_layers import check_replicated_layers
from rehearsal.simulator.planning.rules.blocks import _check_block_indices, _check_unmatched_rules
from rehearsal.simulator.planning.rules.layer_divisions import _check_parallelism_overrides
from rehearsal.simulator.planning.rules.parallel_sizes import NON_SELECTIVE_MODES
from rehearsal.simulator.planning.tables.index import BatchSection, LayerSection, ParallelismSection
from rehearsal.simulator.planning.text.suggestions import format_choices

_KEY = "parallelism.layers"


def check_layer_overrides(
    parallelism: ParallelismSection, model: Model, batch: BatchSection | None, dp_size: int | None
) -> Iterator[PlanIssue]:
    """Yield the issues of all per-layer overrides.

    Args:
        batch: None if `[batch]` is invalid.
        dp_size: None if the other parallel sizes do not divide the GPU count.
    """
    layer_names = [*dict.fromkeys(layer.name for layer in model.layer_counts if parallelism.layers)]
    for index, rule in enumerate(parallelism.layers):
        yield from _check_layer_rule(rule, f"{_KEY}[{index}]", layer_names, model.name)
    index_issues = list(_check_block_indices(parallelism, model))
    yield from index_issues
    if index_issues:
        return
    model = with_block_selection(model, parallelism)
    yield from _check_unmatched_rules(parallelism, model)
    yield from _check_recompute_overrides(parallelism, model)
    yield from check_replicated_layers(parallelism, model)
    yield from _check_parallelism_overrides(parallelism, model)
    split_layers = neuron_split_layers(parallelism, model)
    if not split_layers:
        return
    split_issues = list(_check_neuron_split_layers(parallelism, model, split_layers))
    yield from split_issues
    if not split_issues:
        yield from _check_neuron_split_sizes(parallelism, split_layers, batch, dp_size)


def _check_layer_rule(
    rule: LayerSection, key: str, layer_names: list[str], model_name: str
) -> Iterator[PlanIssue]:
    """Check one rule independently of the others."""
    if not any(fnmatchcase(name, rule.match) for name in layer_names):
        problem = f"'{rule.match}' matches no layer of {model_name}"
        literal_name = rule.match.replace("*", "").replace("?", "")
        yield PlanIssue(f"{key}.match", problem, format_choices(literal_name, layer_names))
    is_neuron_split = rule.split == "neurons"
    for name in ("scheme", "updates"):
        if getattr(rule, name) is not None and not is_neuron_split:
            problem = 'applies only to layers with split = "neurons"'
            hint = f'add split = "neurons", or remove {name}'
            yield PlanIssue(f"{key}.{name}", problem, hint)
    if is_neuron_split and rule.recompute is not None:
        problem = 'activation checkpointing is not supported for layers with split = "neurons"'
        yield PlanIssue(f"{key}.recompute", problem, "remove recompute")
    if rule.scheme == "all-at-once" and rule.updates == "each-portion":
        problem = 'scheme = "all-at-once" has only one sub-batch to update after'
        hint = 'set updates = "once", or scheme = "in-turn" or "in-slices"'
        yield PlanIssue(f"{key}.updates", problem, hint)


def _check_recompute_overrides(
    parallelism: ParallelismSection, model: Model
) -> Iterator[PlanIssue]:
    """Check the per-layer activation checkpointing modes.

    Selective mode needs attention, and no per-layer mode can be combined with `recompute_early` or
    `recompute_all = false`.
    """
    has_recompute_variant = parallelism.recompute_early or not parallelism.recompute_all
    for index, rule in enumerate(parallelism.layers):
        matched_layers = matching_layers(rule, index, model)
        recompute_modes = {
            resolve_layer_settings(parallelism, layer).recompute for layer in matched_layers
        }
        has_attention_layer = any(map(layer_has_attention, matched_layers))
        if (
            rule.recompute == "selective"
            and "selective" in recompute_modes
            and not has_attention_layer
        ):
            problem = "selective checkpointing recomputes attention scores, but the matched"
            key = f"{_KEY}[{index}].recompute"
            hint = f"allowed: {NON_SELECTIVE_MODES}"
            yield PlanIssue(key, f"{problem} layers store none", hint)
        if rule.recompute is not None and has_recompute_variant:
            variant = "early" if parallelism.recompute_early else "all"
            problem = f"per-layer checkpointing cannot be combined with recompute_{variant}"
            involves = (f"parallelism.recompute_{variant}",)
            key = f"{_KEY}[{index}].recompute"
            yield PlanIssue(key, problem, "remove one of them", related_keys=involves)


def _check_neuron_split_layers(
    parallelism: ParallelismSection, model: Model, split_layers: tuple[Layer, ...]
) -> Iterator[PlanIssue]:
    """Check that only the final dense layers of a pure-DP plan are split by neurons."""
    key = f"{_KEY}[{_neuron_split_rule_index(parallelism, split_layers[0])}]"
    pure_dp_values = {"tensor": 1, "pipeline": 1, "context": 1, "zero": 0}
    for name, required in pure_dp_values.items():
        value = getattr(parallelism, name)
        if value > required:
            problem = f'split = "neurons" requires pure data parallelism, but {name} = {value}'
            involves = (f"parallelism.{name}",)
            yield PlanIssue(
                f"{key}.split", problem, f"set {name} = {required}", related_keys=involves
            )
    for layer in split_layers:
        if get_dense_linear(layer) is None:
            dense_names = [
                candidate.name for candidate in model.layers if get_dense_linear(candidate)
            ]
            problem = (
                f'split = "neurons" requires a fully connected layer, and {layer.name} is not one'
            )
            hint = f"fully connected layers: {', '.join(dict.fromkeys(dense_names)) or 'none'}"
            yield PlanIssue(f"{key}.match", problem, hint)
            return
    num_split_layers = len(split_layers)
    if num_split_layers == len(model.layers):
        problem = f'split = "neurons" cannot apply to every layer of {model.name}'
        yield PlanIssue(f"{key}.match", problem, "exclude the first layers from the pattern")
    elif model.layers[-num_split_layers:] != split_layers:
        data_parallel_layer = next(
            candidate for candidate in reversed(model.layers) if candidate not in split_layers
        )
        problem = (
            f"data-parallel layer {data_parallel_layer.name} comes after model-parallel layer"
            f" {split_layers[0].name}"
        )
        hint = 'only the final layers can have split = "neurons"'
        yield PlanIssue(f"{key}.match", problem, hint)


def _check_neuron_split_sizes(
    parallelism: ParallelismSection,
    split_layers: tuple[Layer, ...],
    batch: BatchSection | None,
    dp_size: int | None,
) -> Iterator[PlanIssue]:
    """Check that the rules agree and that the DP size divides features and batch."""
    key = f"{_KEY}[{_neuron_split_rule_index(parallelism, split_layers[0])}]"
    rules = [resolve_layer_settings(parallelism, layer).neuron_split_rule for layer in split_layers]
    for name in ("scheme", "updates"):
        if len({getattr(rule, name) for rule in rules}) > 1:
            problem = 'differs between layers with split = "neurons"'
            yield PlanIssue(f"{key}.{name}", problem, "use the same value for all such layers")
    if not dp_size:
        return
    linears = [linear for layer in split_layers if (linear := get_dense_linear(layer))]
    common_divisor = gcd(*(linear.out_features for linear in linears))
    if common_divisor % dp_size:
        indivisible = next(linear for linear in linears if linear.out_features % dp_size)
        features = f"{indivisible.out_features} output features of {indivisible.name}"
        problem = f"the {features} are not divisible by DP size {dp_size}"
        hint = f"the DP size must divide {common_divisor}"
        involves = ("parallelism.data", "cluster.nodes")
        yield PlanIssue(f"{key}.split", problem, hint, related_keys=involves)
    rule = rules[0]
    if batch and rule and rule.scheme == "in-slices" and batch.micro % dp_size:
        problem = f"micro-batch size {batch.micro} is not divisible by DP size {dp_size}"
        hint = f"try micro = {-(-batch.micro // dp_size) * dp_size}"
        yield PlanIssue(f"{key}.scheme", problem, hint, related_keys=("batch.micro",))


def _neuron_split_rule_index(parallelism: ParallelismSection, layer: Layer) -> int:
    rule = resolve_layer_settings(parallelism, layer).neuron_split_rule
    return next(i for i, candidate in enumerate(parallelism.layers) if candidate is rule)
