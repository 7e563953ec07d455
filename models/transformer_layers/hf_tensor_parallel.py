"""Apply Transformers' TP plan to a model, which is built with Megatron-LM's splits."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache
from typing import TypeGuard

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.linear_module_names import get_linear_modules, linear_kind
from rehearsal.models.fine_tuning.quantization import Dequantize
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator, Split
from rehearsal.models.transformer_layers.hf_implementation import LLAMA, TpPlan, TpStyle

_GATHERING_LINEARS = ("qkv", "projection", "gate up", "down", "state projection", "state output")


def find_tp_plan(model: Model) -> TpPlan | None:
    """Return Transformers' TP plan for a model, or None if it has none."""
    if (shape := model.shape) is None:
        return None
    if shape.modeling:
        return shape.modeling.tp_plan
    return LLAMA.tp_plan if shape.family == "llama" else None


@lru_cache(maxsize=256)
def apply_tp_plan(model: Model) -> Model:
    """Return the model with the splits and gathers of its TP plan, if it has one."""
    if (tp_plan := find_tp_plan(model)) is None:
        return model
    return model.map_layers(
        lambda layer: layer if layer.is_vision else _apply_to_layer(layer, tp_plan, model)
    )


def _apply_to_layer(layer: Layer, tp_plan: TpPlan, model: Model) -> Layer:
    styles = dict(_iter_styles(layer, tp_plan))
    operators, frozen_operators = (
        tuple(_apply_style(op, styles[op.name], tp_plan, model) for op in group)
        for group in (layer.operators, layer.frozen_operators)
    )
    replicated = frozenset(name for name, style in styles.items() if style == "replicated")
    return replace(
        layer, operators=operators, frozen_operators=frozen_operators, tp_replicated=replicated
    )


def _iter_styles(layer: Layer, tp_plan: TpPlan) -> Iterator[tuple[str, TpStyle]]:
    """Yield the name and style of each operator; the first one of a module sets the style."""
    style_by_first_operator: dict[str, TpStyle] = {
        **dict.fromkeys(("qkv", "down projection", "q"), tp_plan.attention),
        **dict.fromkeys(("gate up", "fc1"), tp_plan.mlp),
        **dict.fromkeys(("shared gate up", "shared fc1"), tp_plan.shared_experts),
        **dict.fromkeys(("router", "layer inputs", "layer input gate"), "replicated"),
        "state projection": tp_plan.recurrence,
        "state output": tp_plan.recurrence_output or tp_plan.recurrence,
        "logits": tp_plan.head,
    }
    style: TpStyle = "sharded"
    for operator in layer.operators:
        owner = operator.linear if isinstance(operator, Dequantize) else operator
        style = style_by_first_operator.get(owner.name, style)
        if _has_split_input(owner, tp_plan):
            yield operator.name, "sharded"
            continue
        is_between_gathers = style == "gathered" and owner.split is Split.INNER
        yield operator.name, "replicated" if is_between_gathers else style


def _has_split_input(operator: Operator, tp_plan: TpPlan) -> TypeGuard[Linear]:
    return isinstance(operator, Linear) and linear_kind(operator) in tp_plan.split_inputs


def _apply_style(operator: Operator, style: TpStyle, tp_plan: TpPlan, model: Model) -> Operator:
    if _has_split_input(operator, tp_plan):
        return replace(operator, split=Split.ROW, is_gathered=True)
    if style == "replicated":
        return _replicate(operator)
    if not isinstance(operator, Linear) or operator.name not in _GATHERING_LINEARS:
        return operator
    # Each module has its own collectives.
    widths = tuple(module.out_features for module in get_linear_modules(operator, model))
    if len(widths) > 1 and (operator.is_unfused or operator.name == "state projection"):
        operator = replace(operator, split_sizes=widths, is_unfused=True)
    if style == "sharded":
        return operator
    split = Split.COLUMN if operator.name == "state output" else operator.split
    return replace(operator, split=split, is_gathered=True)


def _replicate(operator: Operator) -> Operator:
    """Return the operator with its whole weights on every TP rank."""
    if isinstance(operator, Dequantize):
        return replace(operator, linear=replace(operator.linear, split=Split.NONE))
    if isinstance(operator, Linear | ExpertLinear | Embedding | Elementwise):
        return replace(operator, split=Split.NONE)
    return operator
