"""Validates per-layer overrides of ZeRO, context and expert parallelism.

A choice that is true in any case, such as `expert = 1` where no plan divides experts,
is no fault, so that degrees can be varied under it; one that no layer could follow is.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.layer_settings import layer_settings, named_by
from rehearsal.simulator.planning.tables.index import LayerSection, ParallelismSection

_INVOLVES = ("parallelism.zero",)


def layer_division_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """Choices that the layers they name cannot follow, or that say nothing.

    Args:
        parallelism: with the choices.
        model: with its blocks told apart.
    """
    for index, rule in enumerate(parallelism.layers):
        key = f"parallelism.layers[{index}]"
        named = named_by(rule, index, model)
        yield from _token_faults(rule, key, named)
        yield from _state_faults(parallelism, rule, key, named)
        if rule.zero is not None:
            yield from _table_faults(parallelism, model, key, named)


def _token_faults(rule: LayerSection, key: str, named: list[Layer]) -> Iterator[Fault]:
    """Choices of tokens and experts."""
    operators = [operator for layer in named for operator in layer.operators]
    outside_blocks = next((layer for layer in named if layer.role != "block"), None)
    if rule.context and outside_blocks:
        problem = (
            "context parallelism can be disabled only for transformer blocks, not for"
            f" {outside_blocks.name}"
        )
        yield Fault(f"{key}.context", problem, "match blocks only")
    if rule.context and rule.context_method:
        problem = "has no effect with context = 1, where each rank already has all keys and values"
        yield Fault(f"{key}.context_method", problem, "remove one of them")
    elif named and rule.context_method and not _any_of(FlashAttention, operators):
        problem = "the matched layers have no attention that context parallelism applies to"
        yield Fault(f"{key}.context_method", problem, "remove it")
    if named and rule.expert and not _any_of(ExpertLinear, operators):
        problem = "the matched layers have no experts"
        yield Fault(f"{key}.expert", problem, "remove it")


def _any_of(kind: type, operators: Sequence[object]) -> bool:
    return any(isinstance(operator, kind) for operator in operators)


def _state_faults(
    parallelism: ParallelismSection, rule: LayerSection, key: str, named: list[Layer]
) -> Iterator[Fault]:
    """Choices of how many replicas divide the states."""
    if rule.zero is not None and rule.zero > parallelism.zero:
        problem = f"per-layer ZeRO stage {rule.zero} exceeds parallelism.zero = {parallelism.zero}"
        remedy = f"set parallelism.zero = {rule.zero} and a lower stage for the other layers"
        yield Fault(f"{key}.zero", problem, remedy, involves=_INVOLVES)
    elif rule.reshard is not None:
        yield from _reshard_faults(parallelism, rule, key, named)


def _reshard_faults(
    parallelism: ParallelismSection, rule: LayerSection, key: str, named: list[Layer]
) -> Iterator[Fault]:
    """A reshard of layers that are never gathered."""
    divided = {layer_settings(parallelism, layer).zero for layer in named}
    if 3 in divided or not named:
        return
    said = "true" if rule.reshard else "false"
    problem = f"{said} has no effect, because the parameters of the matched layers are not sharded"
    remedy = "set zero = 3, or remove it"
    yield Fault(f"{key}.reshard", problem, remedy, involves=_INVOLVES)


def _table_faults(
    parallelism: ParallelismSection, model: Model, key: str, named: list[Layer]
) -> Iterator[Fault]:
    """Layers that share a table and divide it differently."""
    by_name = {layer.name: layer for layer in model.layers}
    for layer in model.layers:
        source = by_name.get(layer.tied_to or "")
        if source is None or not {layer, source} & set(named):
            continue
        pair = (layer, source)
        if len({layer_settings(parallelism, one).zero for one in pair}) > 1:
            problem = f"{layer.name} and {source.name} have tied weights but different ZeRO stages"
            yield Fault(f"{key}.zero", problem, "match both layers or neither")
