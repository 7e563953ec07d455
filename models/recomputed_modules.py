"""The operators of a block that Megatron's `--recompute-modules` name.

`core_attn`, `mlp`, `moe` and `shared_experts` are checkpoints: they keep their input
and run again, with their collectives. `layernorm`, `moe_act` and `mla_up_proj` discard
their output, which the next operator would have saved, and compute it again.

Source: Megatron-LM d98e8a64, core/transformer/transformer_config.py.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Linear, Operator

_Operators = Sequence[Operator]


class Selection(NamedTuple):
    """Places of a block's operators that run again, and that save nothing."""

    repeated: frozenset[int]
    dropped: frozenset[int]


def _of(repeated: Sequence[int], dropped: Sequence[int]) -> Selection:
    return Selection(frozenset(repeated), frozenset(dropped))


def _named(operators: _Operators, *names: str) -> list[int]:
    return [place for place, each in enumerate(operators) if each.name in names]


def _core_attention(operators: _Operators) -> Selection:
    places = [place for place, each in enumerate(operators) if each.is_core_attention]
    return _of(places, places)


def _up_projections(operators: _Operators) -> Selection:
    if not _named(operators, "kv up"):
        return _of((), ())
    places = _named(operators, "q", "q up", "kv up", "qkv layout")
    return _of(places, _named(operators, "qkv layout"))


def _readers(operators: _Operators, places: list[int]) -> Selection:
    """Operators whose output only the next GEMM saves."""
    gemms = [
        place for place, each in enumerate(operators) if isinstance(each, Linear | ExpertLinear)
    ]
    later = ([gemm for gemm in gemms if gemm > place] for place in places)
    return _of(places, [each[0] for each in later if each])


def _checkpoint(operators: _Operators, first: Sequence[str], end: str) -> Selection:
    """The operators from one of `first` until a name that starts with `end`."""
    begin = next(iter(_named(operators, *first)), len(operators))
    rest = range(begin, len(operators))
    stop = next((n for n in rest if operators[n].name.startswith(end)), len(operators))
    return _of(range(begin, stop), range(begin + 1, stop))


_MODULES: Mapping[str, Callable[[_Operators], Selection]] = {
    "core_attn": _core_attention,
    "mla_up_proj": _up_projections,
    "layernorm": lambda ops: _readers(ops, _named(ops, "attention norm", "mlp norm")),
    "moe_act": lambda ops: _readers(ops, _named(ops, "experts swiglu", "experts gelu")),
    "mlp": lambda ops: _checkpoint(ops, ("fc1", "gate up"), "mlp "),
    "moe": lambda ops: _checkpoint(ops, ("router",), "mlp "),
    "shared_experts": lambda ops: _checkpoint(ops, ("shared fc1", "shared gate up"), "shared sum"),
}


@lru_cache(maxsize=1024)
def selection(layer: Layer) -> Selection:
    """What selective recomputation repeats and drops of a block."""
    parts = [_MODULES[name](layer.operators) for name in layer.selective]
    return _of(
        [place for part in parts for place in part.repeated],
        [place for part in parts for place in part.dropped],
    )


def has_module(model: Model, name: str) -> bool:
    """Whether any block of a model has a module."""
    blocks = (layer for layer in set(model.layers) if layer.role == "block")
    return any(_MODULES[name](layer.operators).repeated for layer in blocks)


@lru_cache(maxsize=256)
def with_recomputed_modules(model: Model, modules: tuple[str, ...]) -> Model:
    """The model whose selective recomputation covers `modules`."""
    layers = {layer: replace(layer, selective=modules) for layer in set(model.layers)}
    return replace(model, layers=tuple(layers[layer] for layer in model.layers))
