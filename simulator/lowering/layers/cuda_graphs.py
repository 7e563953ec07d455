"""CUDA graphs of single modules of a transformer block, whose kernels need no launches.

The modules are those of Megatron-Core 0.21's `cuda_graph_modules`. `router` reaches from the MLP's
norm to the top-k selection, and includes the shared experts. `preprocess` covers only small
operators of the dispatcher, which `timing/moe_host.py` counts.

Limits: the replay of a graph takes no host time. `attention` also stands for a recurrent mixer.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import TypeVar

from rehearsal.models.experts.moe import TokenExchange
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.model import Layer
from rehearsal.simulator.primitives.workload import Message, OverlappedMessage, Repeat

_Item = TypeVar("_Item")
_FIRST_MLP_OPERATORS = frozenset({"mlp norm", "router", "gate up", "fc1"})


def iter_is_graphed(layer: Layer, modules: Collection[str]) -> Iterator[bool]:
    """Yield for each operator of a layer whether a graph of one of `modules` contains it."""
    is_moe = any(isinstance(operator, TokenExchange) for operator in layer.operators)
    owners = {"attention"}
    for operator in layer.operators:
        if operator.name in _FIRST_MLP_OPERATORS or operator.name.startswith("shared "):
            owners = {"router", "moe"} if is_moe else {"mlp"}
        if isinstance(operator, TokenExchange) or operator.name == "shared sum":
            owners = {"moe"}
        yield layer.role == "block" and not owners.isdisjoint(modules)


def mark_graphed(items: Iterable[_Item], shard: ShardSpec) -> list[_Item]:
    """Return an operator's kernels and messages, marked if a CUDA graph replays them."""
    return [_as_graphed(item) if shard.is_graphed else item for item in items]


def _as_graphed(item: _Item) -> _Item:
    if isinstance(item, KernelWork | Message):
        return replace(item, is_graphed=True)
    if isinstance(item, OverlappedMessage):
        kernels = tuple(map(_as_graphed, item.kernels))
        return replace(item, message=_as_graphed(item.message), kernels=kernels)
    if isinstance(item, Repeat):
        return replace(item, items=tuple(map(_as_graphed, item.items)))
    return item
