"""Find the operators of a block that Megatron's `--recompute-modules` flag recomputes.

`core_attn`, `mlp`, `moe` and `shared_experts` are checkpoints: they keep their input
and run again, with their collectives. `layernorm`, `moe_act` and `mla_up_proj` discard
their output, which the next operator would have saved, and compute it again.

Source: Megatron-LM d98e8a64, core/transformer/transformer_config.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Linear, Operator

_Operators = Sequence[Operator]


class RecomputeSelection(NamedTuple):
    """Indices of a block's operators that are recomputed, and of those that save nothing."""

    recomputed: frozenset[int]
    discarded: frozenset[int]


def _make_selection(recomputed: Sequence[int], discarded: Sequence[int]) -> RecomputeSelection:
    return RecomputeSelection(frozenset(recomputed), frozenset(discarded))


def _find_by_name(operators: _Operators, *names: str) -> list[int]:
    return [index for index, op in enumerate(operators) if op.name in names]


def _select_core_attention(operators: _Operators) -> RecomputeSelection:
    indices = [index for index, op in enumerate(operators) if op.is_core_attention]
    return _make_selection(indices, indices)


def _select_up_projections(operators: _Operators) -> RecomputeSelection:
    if not _find_by_name(operators, "kv up"):
        return _make_selection((), ())
    indices = _find_by_name(operators, "q", "q up", "kv up", "qkv layout")
    return _make_selection(indices, _find_by_name(operators, "qkv layout"))


def _select_discarded_outputs(operators: _Operators, indices: list[int]) -> RecomputeSelection:
    """Select operators whose output only the next GEMM saves."""
    gemms = [index for index, op in enumerate(operators) if isinstance(op, Linear | ExpertLinear)]
    later_gemms = ([gemm for gemm in gemms if gemm > index] for index in indices)
    return _make_selection(indices, [candidates[0] for candidates in later_gemms if candidates])


def _select_checkpointed_range(
    operators: _Operators, first_names: Sequence[str], end_prefix: str
) -> RecomputeSelection:
    """Select the operators from one of `first_names` up to one named `end_prefix`*."""
    start = next(iter(_find_by_name(operators, *first_names)), len(operators))
    remaining = range(start, len(operators))
    stop = next((n for n in remaining if operators[n].name.startswith(end_prefix)), len(operators))
    # The first operator still saves its input, from which the checkpoint restarts.
    return _make_selection(range(start, stop), range(start + 1, stop))


_SELECTORS: Mapping[str, Callable[[_Operators], RecomputeSelection]] = {
    "core_attn": _select_core_attention,
    "mla_up_proj": _select_up_projections,
    "layernorm": lambda ops: _select_discarded_outputs(
        ops, _find_by_name(ops, "attention norm", "mlp norm")
    ),
    "moe_act": lambda ops: _select_discarded_outputs(
        ops, _find_by_name(ops, "experts swiglu", "experts gelu")
    ),
    "mlp": lambda ops: _select_checkpointed_range(ops, ("fc1", "gate up"), "mlp "),
    "moe": lambda ops: _select_checkpointed_range(ops, ("router",), "mlp "),
    "shared_experts": lambda ops: _select_checkpointed_range(
        ops, ("shared fc1", "shared gate up"), "shared sum"
    ),
}


def select_recomputed(layer: Layer) -> RecomputeSelection:
    """Return which operators of a block selective checkpointing recomputes or discards."""
    selections = [_SELECTORS[name](layer.operators) for name in layer.recompute_modules]
    return _make_selection(
        [index for selection in selections for index in selection.recomputed],
        [index for selection in selections for index in selection.discarded],
    )


def has_recompute_module(model: Model, name: str) -> bool:
    """Return whether any block has the module that a `--recompute-modules` name selects."""
    blocks = (layer for layer in model.layer_counts if layer.role == "block")
    return any(_SELECTORS[name](layer.operators).recomputed for layer in blocks)


def set_recompute_modules(model: Model, modules: tuple[str, ...]) -> Model:
    """Return the model with selective checkpointing applied to `modules`."""
    return model.map_layers(
        lambda layer: replace(layer, recompute_modules=modules) if layer.is_block else layer
    )
