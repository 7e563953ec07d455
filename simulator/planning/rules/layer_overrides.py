"""Validate the per-layer overrides in `[[parallelism.layers]]`.

A redundant override, such as `expert = 1` without expert parallelism, is allowed, so that parallel
sizes can be swept. An override that applies to none of its matched layers is an error.
"""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from math import gcd

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.model_setup.block_selection import (
    get_blocks_per_stage,
    parse_block_indices,
    split_selectors,
    with_block_selection,
)
from rehearsal.simulator.planning.model_setup.layer_settings import (
    get_dense_linear,
    matching_layers,
    neuron_split_layers,
    resolve_layer_settings,
    rule_matches,
)
from rehearsal.simulator.planning.model_setup.model_builder import layer_has_attention
from rehearsal.simulator.planning.model_setup.replicated_layers import check_replicated_layers
from rehearsal.simulator.planning.rules.parallel_sizes import NON_SELECTIVE_RECOMPUTE_MODES
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.parallelism import LayerSection, ParallelismSection

_LAYERS_KEY = "parallelism.layers"

_MODEL_DEPTH_KEYS = ("model.layers", "model.name")
_SLICE_SYNTAX_HINT = (
    'use indices from 0 or Python slices: "3", ":8" for the first 8, "-8:" for the'
    ' last 8, "::4" for every fourth'
)

_ZERO_KEYS = ("parallelism.zero",)


def _check_parallelism_overrides(
    parallelism: ParallelismSection, model: Model
) -> Iterator[PlanIssue]:
    """Check the per-layer overrides of ZeRO, context and expert parallelism."""
    for index, rule in enumerate(parallelism.layers):
        key = f"parallelism.layers[{index}]"
        matched_layers = matching_layers(rule, index, model)
        yield from _check_cp_and_ep_overrides(rule, key, matched_layers)
        yield from _check_zero_override(parallelism, rule, key, matched_layers)
        if rule.zero is not None:
            yield from _check_tied_weights(parallelism, model, key, matched_layers)


def _check_cp_and_ep_overrides(
    rule: LayerSection, key: str, matched_layers: list[Layer]
) -> Iterator[PlanIssue]:
    operators = [operator for layer in matched_layers for operator in layer.operators]
    has_attention = any(isinstance(operator, FlashAttention) for operator in operators)
    has_experts = any(isinstance(operator, ExpertLinear) for operator in operators)
    non_block_layer = next((layer for layer in matched_layers if layer.role != "block"), None)
    if rule.context and non_block_layer:
        problem = (
            "context parallelism can be disabled only for transformer blocks, not for"
            f" {non_block_layer.name}"
        )
        yield PlanIssue(f"{key}.context", problem, "match blocks only")
    if rule.context and rule.context_method:
        problem = "has no effect with context = 1, where each rank already has all keys and values"
        yield PlanIssue(f"{key}.context_method", problem, "remove one of them")
    elif matched_layers and rule.context_method and not has_attention:
        problem = "the matched layers have no attention that context parallelism applies to"
        yield PlanIssue(f"{key}.context_method", problem, "remove it")
    if matched_layers and rule.expert and not has_experts:
        problem = "the matched layers have no experts"
        yield PlanIssue(f"{key}.expert", problem, "remove it")


def _check_zero_override(
    parallelism: ParallelismSection, rule: LayerSection, key: str, matched_layers: list[Layer]
) -> Iterator[PlanIssue]:
    if rule.zero is not None and rule.zero > parallelism.zero:
        problem = f"per-layer ZeRO stage {rule.zero} exceeds parallelism.zero = {parallelism.zero}"
        hint = f"set parallelism.zero = {rule.zero} and a lower stage for the other layers"
        yield PlanIssue(f"{key}.zero", problem, hint, related_keys=_ZERO_KEYS)
    elif rule.reshard is not None and matched_layers:
        stages = {resolve_layer_settings(parallelism, layer).zero_stage for layer in matched_layers}
        if 3 not in stages:
            problem = (
                f"{format_value(rule.reshard)} has no effect, because the parameters of the matched"
                " layers are not sharded"
            )
            hint = "set zero = 3, or remove it"
            yield PlanIssue(f"{key}.reshard", problem, hint, related_keys=_ZERO_KEYS)


def _check_tied_weights(
    parallelism: ParallelismSection, model: Model, key: str, matched_layers: list[Layer]
) -> Iterator[PlanIssue]:
    """Report layers with tied weights but different ZeRO stages."""
    layer_by_name = {layer.name: layer for layer in model.layers}
    for layer in model.layers:
        tied_layer = layer_by_name.get(layer.tied_to or "")
        if tied_layer is None or not {layer, tied_layer} & set(matched_layers):
            continue
        pair = (layer, tied_layer)
        if len({resolve_layer_settings(parallelism, member).zero_stage for member in pair}) > 1:
            problem = (
                f"{layer.name} and {tied_layer.name} have tied weights but different ZeRO stages"
            )
            yield PlanIssue(f"{key}.zero", problem, "match both layers or neither")


def _check_unmatched_rules(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Report layer rules whose name pattern matches none of the blocks they select by index."""
    for index, rule in enumerate(parallelism.layers):
        name_matches = any(fnmatchcase(layer.name, rule.match) for layer in model.layers)
        if name_matches and not any(rule_matches(rule, index, layer) for layer in model.layers):
            key = f"parallelism.layers[{index}].match"
            problem = f"'{rule.match}' matches none of the selected blocks"
            yield PlanIssue(key, problem, "change the pattern or the block indices")


def _check_rule_block_indices(
    parallelism: ParallelismSection, rule: LayerSection, key: str, model: Model
) -> Iterator[PlanIssue]:
    if rule.blocks is not None:
        indices_key = f"{key}.blocks"
        yield from _check_block_selectors(
            rule.blocks, model.num_blocks, model.name, indices_key, _MODEL_DEPTH_KEYS
        )
    if rule.stage_blocks is None:
        return
    indices_key = f"{key}.stage_blocks"
    if parallelism.balance == "time":
        problem = 'cannot be combined with balance = "time", which chooses the stages later'
        hint = "set parallelism.stages, or select layers with blocks"
        yield PlanIssue(indices_key, problem, hint, related_keys=("parallelism.balance",))
        return
    max_blocks = max(get_blocks_per_stage(parallelism, model))
    scope = f"the largest stage of {model.name}"
    related_keys = (*_MODEL_DEPTH_KEYS, "parallelism.pipeline", "parallelism.stages")
    yield from _check_block_selectors(
        rule.stage_blocks, max_blocks, scope, indices_key, related_keys
    )


def _check_block_selectors(
    text: str, num_blocks: int, scope: str, key: str, related_keys: tuple[str, ...]
) -> Iterator[PlanIssue]:
    """Report the first index or slice that is invalid or selects no block."""
    for selector in split_selectors(text):
        try:
            selected = parse_block_indices(selector, num_blocks)
        except ValueError as error:
            yield PlanIssue(key, str(error), _SLICE_SYNTAX_HINT)
            return
        if not selected:
            problem = f"'{selector}' selects none of the {num_blocks} blocks of {scope}"
            hint = f"the last index is {num_blocks - 1}" if num_blocks else "remove it"
            yield PlanIssue(key, problem, hint, related_keys=related_keys)
            return


def check_layer_overrides(
    parallelism: ParallelismSection, model: Model, batch: BatchSection | None, dp_size: int | None
) -> Iterator[PlanIssue]:
    """Yield the validation errors of all `[[parallelism.layers]]` overrides.

    Args:
        batch: None if `[batch]` is invalid.
        dp_size: None if the other parallel sizes do not divide the GPU count.
    """
    if not parallelism.layers:
        return
    layer_names = [*dict.fromkeys(layer.name for layer in model.layer_counts)]
    for index, rule in enumerate(parallelism.layers):
        yield from _check_layer_rule(rule, f"{_LAYERS_KEY}[{index}]", layer_names, model.name)
    # Tagging the blocks parses their indices, so those must be valid first.
    index_issues: list[PlanIssue] = []
    for index, rule in enumerate(parallelism.layers):
        index_issues += _check_rule_block_indices(
            parallelism, rule, f"{_LAYERS_KEY}[{index}]", model
        )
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
    split_rule = resolve_layer_settings(parallelism, split_layers[0]).neuron_split_rule
    index = next(i for i, rule in enumerate(parallelism.layers) if rule is split_rule)
    key = f"{_LAYERS_KEY}[{index}]"
    issues = list(_check_neuron_split_layers(parallelism, key, model, split_layers))
    yield from issues or _check_neuron_split_sizes(parallelism, key, split_layers, batch, dp_size)


def _check_layer_rule(
    rule: LayerSection, key: str, layer_names: list[str], model_name: str
) -> Iterator[PlanIssue]:
    """Check that one layer rule matches a layer and that its own keys are consistent."""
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
        is_selective = rule.recompute == "selective" and "selective" in recompute_modes
        key = f"{_LAYERS_KEY}[{index}].recompute"
        if is_selective and not any(map(layer_has_attention, matched_layers)):
            problem = (
                "selective checkpointing recomputes attention scores, but the matched layers"
                " store none"
            )
            yield PlanIssue(key, problem, f"allowed: {NON_SELECTIVE_RECOMPUTE_MODES}")
        if rule.recompute is not None and has_recompute_variant:
            variant = "early" if parallelism.recompute_early else "all"
            problem = f"per-layer checkpointing cannot be combined with recompute_{variant}"
            related_keys = (f"parallelism.recompute_{variant}",)
            yield PlanIssue(key, problem, "remove one of them", related_keys=related_keys)


def _check_neuron_split_layers(
    parallelism: ParallelismSection, key: str, model: Model, split_layers: tuple[Layer, ...]
) -> Iterator[PlanIssue]:
    """Check that `split = "neurons"` shards only the last dense layers of a pure-DP plan."""
    pure_dp_values = {"tensor": 1, "pipeline": 1, "context": 1, "zero": 0}
    for name, required in pure_dp_values.items():
        value = getattr(parallelism, name)
        if value > required:
            problem = f'split = "neurons" requires pure data parallelism, but {name} = {value}'
            hint = f"set {name} = {required}"
            yield PlanIssue(f"{key}.split", problem, hint, related_keys=(f"parallelism.{name}",))
    for layer in split_layers:
        if get_dense_linear(layer) is None:
            dense_names = [other.name for other in model.layers if get_dense_linear(other)]
            problem = (
                f'split = "neurons" requires a fully connected layer, and {layer.name} is not one'
            )
            hint = f"fully connected layers: {', '.join(dict.fromkeys(dense_names)) or 'none'}"
            yield PlanIssue(f"{key}.match", problem, hint)
            return

    # The ranks exchange activations once, from the data-parallel layers to the split ones.
    num_split_layers = len(split_layers)
    if num_split_layers == len(model.layers):
        problem = (
            f'split = "neurons" cannot apply to every layer of {model.name}, because the split'
            " layers get their inputs from a data-parallel layer"
        )
        hint = f"use a pattern that does not match the first layer, {model.layers[0].name}"
        yield PlanIssue(f"{key}.match", problem, hint)
    elif model.layers[-num_split_layers:] != split_layers:
        dp_layer = next(other for other in reversed(model.layers) if other not in split_layers)
        problem = (
            f"data-parallel layer {dp_layer.name} comes after model-parallel layer"
            f" {split_layers[0].name}"
        )
        hint = 'only the final layers can have split = "neurons"'
        yield PlanIssue(f"{key}.match", problem, hint)


def _check_neuron_split_sizes(
    parallelism: ParallelismSection,
    key: str,
    split_layers: tuple[Layer, ...],
    batch: BatchSection | None,
    dp_size: int | None,
) -> Iterator[PlanIssue]:
    """Check that `split = "neurons"` rules agree and DP divides output features and batch."""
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
        hint = f"it must divide those of all split layers, so use a divisor of {common_divisor}"
        related_keys = ("parallelism.data", "cluster.nodes")
        yield PlanIssue(f"{key}.split", problem, hint, related_keys=related_keys)

    # With `in-slices`, each chunk takes an equal slice of every rank's micro-batch.
    rule = rules[0]
    if batch and rule and rule.scheme == "in-slices" and batch.micro % dp_size:
        problem = f"micro-batch size {batch.micro} is not divisible by DP size {dp_size}"
        hint = f"try micro = {-(-batch.micro // dp_size) * dp_size}"
        yield PlanIssue(f"{key}.scheme", problem, hint, related_keys=("batch.micro",))
