"""What is sent for a unit: its gathering, and the reduction of its gradients.

Sizes are those of the whole unit on one tensor rank, as NCCL counts them. What a unit
has of experts that not all replicas hold is gathered and reduced among those that do,
after the rest. What pads tensors to equal parts is sent with them.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from rehearsal.models.work import Work, memory_work
from rehearsal.simulator.lowering.layers.experts import gradient_sums
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding
from rehearsal.simulator.lowering.replicas.sharding.units import Unit
from rehearsal.simulator.primitives.workload import Message, Pattern, Stream
from rehearsal.topologies.units import Count

_once = lru_cache(maxsize=1024)
"""The same for a unit in every micro-batch, and on every rank that has it."""


class Reduction(NamedTuple):
    """Messages of a reduction in a row, and the stream that they are on."""

    stream: Stream
    messages: tuple[Message, ...]


@_once
def gathering(rule: Sharding, unit: Unit) -> tuple[Message, ...]:
    """Gathering of a unit's parameters: of all, or of each weight."""
    if unit.stage == 0:
        return ()
    sizes = (_dense(unit) + unit.padding + unit.frozen - unit.frozen_experts,)
    message = Message("parameters", "all-gather", "shard", rule.element)
    return _divided(
        rule,
        (*unit.weights, *unit.frozen_parts) if rule.gathers_weights else sizes,
        unit.experts + unit.frozen_experts,
        message,
    )


def gathering_again(rule: Sharding, unit: Unit) -> tuple[Message, ...]:
    """Messages that gather parts of a unit a second time after recomputation.

    Weights that are dropped after each use, but for the last, which is used next.
    """
    return gathering(rule, unit)[:-1] if unit.is_regathered else ()


@_once
def reductions(rule: Sharding, unit: Unit) -> tuple[Reduction, ...]:
    """Reductions that sum a unit's gradients, each after the one before.

    Over all replicas a reduce-scatter; in hybrid groups that, and an all-reduce of the
    parts among the ranks that hold the same. Of what is not divided, an all-reduce, and
    of all where whole gradients are summed.
    """
    if unit.stage == 0:
        whole = rule.sent * unit.parameters, rule.sent * unit.experts
        has_copies = rule.copies * rule.expert_shards > 1
        sums = gradient_sums(*whole, has_copies=has_copies)
        return (Reduction("data", sums),)
    weights = unit.weights if rule.gathers_weights else ()
    sizes = (*weights, _dense(unit) + unit.padding - sum(weights))
    pattern: Pattern = "all-reduce" if rule.sums_whole else "reduce-scatter"
    message = Message("gradients", pattern, "shard", rule.sent)
    scattered = _divided(rule, sizes, unit.experts, message)
    found = [Reduction("reduce", scattered)] if scattered else []
    if rule.copies > 1:
        part = (_dense(unit) + unit.padding) / rule.shards
        size = rule.sent * (part + unit.experts / rule.expert_shards)
        summed = Message("gradients", "all-reduce", "replicate", size)
        found.append(Reduction("data", (summed,)))
    return tuple(found)


@_once
def casting(rule: Sharding, unit: Unit) -> tuple[Work, ...]:
    """Kernels that make a unit's gradients narrower before they are reduced."""
    if rule.sent == rule.gradient:
        return ()
    size = (rule.gradient + rule.sent) * unit.parameters
    return (memory_work("gradient cast", size),)


@_once
def casting_back(rule: Sharding, unit: Unit) -> tuple[Work, ...]:
    """Kernels that make a unit's sums as wide as the gradients; a rank's part of it."""
    if rule.sent == rule.gradient:
        return ()
    own = _dense(unit) / rule.shards + unit.experts / rule.expert_shards
    is_whole = unit.stage == 0 or rule.sums_whole
    size = (rule.gradient + rule.sent) * (unit.parameters if is_whole else own)
    return (memory_work("gradient cast back", size),)


def copying_out(rule: Sharding, unit: Unit) -> Work:
    """Copying of a gathered unit to where kernels read it: in and out."""
    gathered = sum(message.size for message in gathering(rule, unit))
    return memory_work("copy out", 2 * gathered)


def _dense(unit: Unit) -> Count:
    """Parameters of a unit that all replicas hold [1]."""
    return unit.parameters - unit.experts


@_once
def _divided(
    rule: Sharding, sizes: tuple[Count, ...], of_experts: Count, each: Message
) -> tuple[Message, ...]:
    """A unit's messages over the ranks that divide it; none over one rank.

    Equal units share the result, which is therefore priced once.

    Args:
        rule: how states are divided.
        sizes: parameters of the dense ones [1].
        of_experts: parameters of experts that not all replicas hold [1].
        each: one of them, with the size of a parameter.
    """
    name, pattern = each.name, each.pattern
    dense = [Message(name, pattern, each.axis, each.size * size) for size in sizes]
    experts = Message(f"expert {name}", pattern, rule.expert_axis, each.size * of_experts)
    sent = (*((one, rule.shards) for one in dense), (experts, rule.expert_shards))
    return tuple(message for message, ranks in sent if ranks > 1 and message.size)
