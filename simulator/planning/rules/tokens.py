"""Validates context and expert parallelism."""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd, lcm

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Model
from rehearsal.models.recurrence import ChunkedScan
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.building import divided, has_attention
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.rules.splits import nearest_divisor, quotient
from rehearsal.simulator.planning.tables.index import ParallelismSection

_MODEL = ("model.name", "model.family", "model.file")


def context_faults(
    parallelism: ParallelismSection, model: Model, devices: int | None
) -> Iterator[Fault]:
    """Reasons why the tokens of a sample cannot be divided over the context ranks."""
    context, key = parallelism.context, "parallelism.context"
    if context == 1:
        return
    if reason := model.refusals.get("context"):
        problem = f"context parallelism is not supported for {model.name}: {reason}"
        yield Fault(key, problem, "remove context, or set it to 1", involves=_MODEL)
        return
    if not has_flash(model):
        if has_attention(model):
            problem = f"context parallelism (context = {context}) requires FlashAttention"
            remedy = 'set attention = "flash" in [model]'
        else:
            problem = (
                f"context parallelism (context = {context}) requires attention layers,"
                f" and {model.name} has none"
            )
            remedy = "remove context, or set it to 1"
        yield Fault(key, problem, remedy, involves=("model.attention", *_MODEL))
        return
    if state := _state_layer(model):
        problem = (
            "context parallelism is not supported for the recurrent (state-space or"
            f" linear-attention) layer {state} of {model.name}"
        )
        remedy = "remove context, and use tensor parallelism instead"
        yield Fault(key, problem, remedy, involves=_MODEL)
        return
    methods = {
        layer_settings(parallelism, layer).context_method
        for layer in set(model.layers)
        if layer.role == "block"
    }
    if "ulysses" in methods:
        yield from _ulysses_faults(parallelism, model)
    tokens = model.tokens_per_sample
    is_balanced = parallelism.context_balanced and methods != {"ulysses"}
    per_rank = 2 if is_balanced and model.attention == "causal" else 1
    wanted = f"{per_rank} x {context} chunks" if per_rank > 1 else f"{context} chunks"
    if parallelism.sequence:
        wanted += f" with sequence parallelism across {parallelism.tensor} TP ranks"
        per_rank = lcm(per_rank, parallelism.tensor)
    if tokens % (per_rank * context):
        pieces = gcd(tokens // gcd(tokens, per_rank), _replicas(parallelism, devices))
        near = nearest_divisor(pieces, context)
        remedy = f"try context = {near}"
        if tokens % per_rank:
            remedy = f"the sequence length must be a multiple of {per_rank * context}"
        problem = f"sequence length {tokens} does not split evenly into {wanted}"
        involves = ("model.sequence_length", *_MODEL)
        yield Fault(key, problem, remedy, involves=involves)


def _ulysses_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """Ulysses gives each context rank whole attention heads."""
    heads, tensor = divided(model).get("heads", 0), parallelism.tensor
    context = parallelism.context
    if heads % tensor == 0 and heads // tensor % context:
        problem = (
            f"Ulysses splits attention heads, but {heads} heads are not divisible by"
            f" TP {tensor} x CP {context}"
        )
        near = nearest_divisor(heads // tensor, context)
        remedy = f'try context = {near}, or context_method = "ring"'
        involves = ("parallelism.context_method", "parallelism.tensor")
        yield Fault("parallelism.context", problem, remedy, involves=involves)


def _state_layer(model: Model) -> str | None:
    """Name of a layer that carries a state along the tokens, if there is one."""
    return next(
        (
            layer.name
            for layer in dict.fromkeys(model.layers)
            if any(isinstance(operator, ChunkedScan) for operator in layer.operators)
        ),
        None,
    )


def expert_faults(
    parallelism: ParallelismSection, model: Model, devices: int | None
) -> Iterator[Fault]:
    """Reasons why experts cannot be divided over devices, or not be so uneven."""
    expert, load = parallelism.expert, parallelism.expert_imbalance
    if expert > 1 and (reason := model.refusals.get("expert")):
        problem = f"expert parallelism is not supported for {model.name}: {reason}"
        yield Fault("parallelism.expert", problem, "remove expert", involves=_MODEL)
        return
    if load > expert:
        problem = (
            f"with EP size {expert}, a rank can receive at most {expert} times the mean token load"
        )
        remedy = f"use at most {expert}, or increase expert"
        involves = ("parallelism.expert",)
        key = "parallelism.expert_imbalance"
        yield Fault(key, f"{problem}, got {load:g}", remedy, involves=involves)
    yield from _neighbour_faults(parallelism)
    yield from _whole_expert_faults(parallelism)
    if expert == 1:
        return
    key, count = "parallelism.expert", num_experts(model)
    if not count:
        problem = (
            f"expert parallelism (expert = {expert}) requires an MoE model, and"
            f" {model.name} has no experts"
        )
        remedy = "remove expert, or set it to 1"
        yield Fault(key, problem, remedy, involves=("model.experts", *_MODEL))
    elif count % expert:
        problem = f"the {count} experts of {model.name} are not divisible by EP size {expert}"
        common = gcd(count, _replicas(parallelism, devices))
        remedy = f"try expert = {nearest_divisor(common, expert)}"
        yield Fault(key, problem, remedy, involves=("model.experts", *_MODEL))


def _whole_expert_faults(parallelism: ParallelismSection) -> Iterator[Fault]:
    """Reasons why tensor ranks cannot be among the devices that divide the experts."""
    key, expert_tensor = "parallelism.expert_tensor", parallelism.expert_tensor
    tensor = parallelism.tensor
    if expert_tensor not in {None, 1, tensor}:
        problem = f"the expert TP size must be 1 or equal to TP size {tensor}, got {expert_tensor}"
        remedy = f"use 1 or {tensor} (the default)"
        yield Fault(key, problem, remedy, involves=("parallelism.tensor",))
    if not parallelism.has_whole_experts:
        return
    if not parallelism.sequence:
        problem = (
            "expert_tensor = 1 requires sequence parallelism, or every TP rank would"
            " dispatch the same tokens"
        )
        remedy = "set sequence = true, or remove expert_tensor"
        yield Fault(key, problem, remedy, involves=("parallelism.sequence",))
    if parallelism.expert % tensor:
        problem = (
            f"with expert_tensor = 1, EP size {parallelism.expert} must be"
            f" divisible by TP size {tensor}"
        )
        remedy = f"set expert to a multiple of {tensor}"
        yield Fault(key, problem, remedy, involves=("parallelism.expert",))
    for index, rule in enumerate(parallelism.layers):
        if rule.expert:
            problem = "per-layer expert = 1 cannot be combined with expert_tensor = 1"
            yield Fault(f"parallelism.layers[{index}].expert", problem, "remove one of them")


def _neighbour_faults(parallelism: ParallelismSection) -> Iterator[Fault]:
    """Reasons why tokens cannot go to experts by way of neighbours."""
    expert, neighbours = parallelism.expert, parallelism.expert_neighbours
    if expert % neighbours:
        yield Fault(
            "parallelism.expert_neighbours",
            (f"EP size {expert} is not divisible by the dispatch group size {neighbours}"),
            f"try expert_neighbours = {nearest_divisor(expert, neighbours)}",
            involves=("parallelism.expert",),
        )
    if parallelism.expert_nodes is not None and neighbours == 1:
        yield Fault(
            "parallelism.expert_nodes",
            ("node-limited routing requires hierarchical dispatch, but expert_neighbours = 1"),
            ("set expert_neighbours, usually to the GPUs per node, or remove expert_nodes"),
            involves=("parallelism.expert_neighbours",),
        )


def _replicas(parallelism: ParallelismSection, devices: int | None) -> int:
    """D · c, or 0 if that is not known or not whole."""
    return quotient(devices, parallelism.tensor * parallelism.pipeline)


def has_flash(model: Model) -> bool:
    """Whether attention stores no scores, so that devices can divide its tokens."""
    return any(
        isinstance(operator, FlashAttention)
        for layer in set(model.layers)
        for operator in layer.operators
    )


def num_experts(model: Model) -> int:
    """Experts of a block; 0 if it has none."""
    counts = (
        operator.experts
        for layer in set(model.layers)
        for operator in layer.operators
        if isinstance(operator, ExpertLinear)
    )
    return next(counts, 0)
