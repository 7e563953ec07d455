"""Validates per-layer overrides of ZeRO, context and expert parallelism.

A choice that is true in any case, such as `expert = 1` where no plan divides experts,
is no fault, so that degrees can be varied under it; one that no layer could follow is.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.model import Layer, Model
from rehearsal.models.moe import ExpertLinear
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.layer_settings import matching_layers, resolve_layer_settings
from rehearsal.simulator.planning.tables.index import LayerSection, ParallelismSection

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
    elif matched_layers and rule.context_method and not _has_operator(FlashAttention, operators):
        problem = "the matched layers have no attention that context parallelism applies to"
        yield PlanIssue(f"{key}.context_method", problem, "remove it")
    if matched_layers and rule.expert and not _has_operator(ExpertLinear, operators):
        problem = "the matched layers have no experts"
        yield PlanIssue(f"{key}.expert", problem, "remove it")


def _has_operator(operator_class: type, operators: Sequence[object]) -> bool:
    return any(isinstance(operator, operator_class) for operator in operators)


def _check_zero_override(
    parallelism: ParallelismSection, rule: LayerSection, key: str, matched_layers: list[Layer]
) -> Iterator[PlanIssue]:
    if rule.zero is not None and rule.zero > parallelism.zero:
        problem = f"per-layer ZeRO stage {rule.zero} exceeds parallelism.zero = {parallelism.zero}"
        hint = f"set parallelism.zero = {rule.zero} and a lower stage for the other layers"
        yield PlanIssue(f"{key}.zero", problem, hint, related_keys=_ZERO_KEYS)
    elif rule.reshard is not None:
        yield from _check_reshard_override(parallelism, rule, key, matched_layers)


def _check_reshard_override(
    parallelism: ParallelismSection, rule: LayerSection, key: str, matched_layers: list[Layer]
) -> Iterator[PlanIssue]:
    """Report `reshard` on layers whose parameters are never sharded."""
    zero_stages = {
        resolve_layer_settings(parallelism, layer).zero_stage for layer in matched_layers
    }
    if 3 in zero_stages or not matched_layers:
        return
    value_text = "true" if rule.reshard else "false"
    problem = (
        f"{value_text} has no effect, because the parameters of the matched layers are not sharded"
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
