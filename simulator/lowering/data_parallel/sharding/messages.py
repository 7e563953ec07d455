"""What is sent for a unit: its gathering, and the reduction of its gradients.

Sizes are those of the whole unit on one tensor rank, as NCCL counts them. What a unit
has of experts that not all replicas hold is gathered and reduced among those that do,
after the rest. What pads tensors to equal parts is sent with them.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork, memory_kernel
from rehearsal.simulator.lowering.data_parallel.sharding.config import ShardingConfig
from rehearsal.simulator.lowering.data_parallel.sharding.units import ShardingUnit
from rehearsal.simulator.lowering.layers.expert_parallel import build_grad_all_reduces
from rehearsal.simulator.primitives.workload import Message, Pattern, Stream
from rehearsal.topologies.units import Count

_cache_per_unit = lru_cache(maxsize=1024)
"""The same for a unit in every micro-batch, and on every rank that has it."""


class GradReduction(NamedTuple):
    """The consecutive messages of a gradient reduction, and their stream."""

    stream: Stream
    messages: tuple[Message, ...]


@_cache_per_unit
def all_gather_messages(sharding: ShardingConfig, unit: ShardingUnit) -> tuple[Message, ...]:
    """Return the all-gathers of a unit: one in total, or one per weight."""
    if unit.zero_stage == 0:
        return ()
    sizes = (_num_dense_params(unit) + unit.padding + unit.num_frozen - unit.num_frozen_expert,)
    message = Message("parameters", "all-gather", "shard", sharding.param_dtype_bytes)
    return _build_unit_messages(
        sharding,
        (*unit.weight_sizes, *unit.frozen_weight_sizes) if sharding.gathers_per_weight else sizes,
        unit.num_expert_params + unit.num_frozen_expert,
        message,
    )


def regather_messages(sharding: ShardingConfig, unit: ShardingUnit) -> tuple[Message, ...]:
    """Return the all-gathers that are repeated after recomputation.

    Weights are freed after each use. The last one stays, because it is used next.
    """
    return all_gather_messages(sharding, unit)[:-1] if unit.is_regathered else ()


@_cache_per_unit
def build_grad_reductions(
    sharding: ShardingConfig, unit: ShardingUnit
) -> tuple[GradReduction, ...]:
    """Build the reductions of a unit's gradients, in execution order.

    A sharded unit is reduce-scattered, or all-reduced with `sum_whole`. HSDP then all-reduces each
    shard across its replicas. An unsharded unit is all-reduced.
    """
    if unit.zero_stage == 0:
        grad_bytes = (
            sharding.reduce_dtype_bytes * unit.num_params,
            sharding.reduce_dtype_bytes * unit.num_expert_params,
        )
        has_expert_replicas = sharding.num_shard_replicas * sharding.num_expert_shards > 1
        all_reduces = build_grad_all_reduces(*grad_bytes, has_expert_replicas=has_expert_replicas)
        return (GradReduction("data", all_reduces),)
    weights = unit.weight_sizes if sharding.gathers_per_weight else ()
    sizes = (*weights, _num_dense_params(unit) + unit.padding - sum(weights))
    pattern: Pattern = "all-reduce" if sharding.all_reduces_grads else "reduce-scatter"
    message = Message("gradients", pattern, "shard", sharding.reduce_dtype_bytes)
    shard_messages = _build_unit_messages(sharding, sizes, unit.num_expert_params, message)
    unit_reductions = [GradReduction("reduce", shard_messages)] if shard_messages else []
    if sharding.num_shard_replicas > 1:
        shard_params = (_num_dense_params(unit) + unit.padding) / sharding.num_shards
        size = sharding.reduce_dtype_bytes * (
            shard_params + unit.num_expert_params / sharding.num_expert_shards
        )
        replica_all_reduce = Message("gradients", "all-reduce", "replicate", size)
        unit_reductions.append(GradReduction("data", (replica_all_reduce,)))
    return tuple(unit_reductions)


@_cache_per_unit
def grad_downcast_kernels(sharding: ShardingConfig, unit: ShardingUnit) -> tuple[KernelWork, ...]:
    """Return the kernels that downcast a unit's gradients before the reduction."""
    if sharding.reduce_dtype_bytes == sharding.grad_dtype_bytes:
        return ()
    size = (sharding.grad_dtype_bytes + sharding.reduce_dtype_bytes) * unit.num_params
    return (memory_kernel("gradient cast", size),)


@_cache_per_unit
def grad_upcast_kernels(sharding: ShardingConfig, unit: ShardingUnit) -> tuple[KernelWork, ...]:
    """Return the kernels that upcast a rank's reduced gradients of a unit."""
    if sharding.reduce_dtype_bytes == sharding.grad_dtype_bytes:
        return ()
    shard_params = (
        _num_dense_params(unit) / sharding.num_shards
        + unit.num_expert_params / sharding.num_expert_shards
    )
    is_unsharded = unit.zero_stage == 0 or sharding.all_reduces_grads
    size = (sharding.grad_dtype_bytes + sharding.reduce_dtype_bytes) * (
        unit.num_params if is_unsharded else shard_params
    )
    return (memory_kernel("gradient cast back", size),)


def copy_out_kernel(sharding: ShardingConfig, unit: ShardingUnit) -> KernelWork:
    """Return the copy from a unit's all-gather buffer into its parameters."""
    gathered_bytes = sum(message.bytes_accessed for message in all_gather_messages(sharding, unit))
    return memory_kernel("copy out", 2 * gathered_bytes)


def _num_dense_params(unit: ShardingUnit) -> Count:
    """Return the parameters of a unit that are not expert-parallel."""
    return unit.num_params - unit.num_expert_params


@_cache_per_unit
def _build_unit_messages(
    sharding: ShardingConfig,
    dense_param_counts: tuple[Count, ...],
    num_expert_params: Count,
    template: Message,
) -> tuple[Message, ...]:
    """Build a unit's dense and expert messages, skipping single-rank groups.

    `template` is the message of one parameter. Identical units share the cached result, so it is
    timed once.
    """
    name, pattern = template.name, template.pattern
    dense_messages = [
        Message(name, pattern, template.axis, template.bytes_accessed * num_params)
        for num_params in dense_param_counts
    ]
    expert_message = Message(
        f"expert {name}", pattern, sharding.expert_axis, template.bytes_accessed * num_expert_params
    )
    candidates = (
        *((dense_message, sharding.num_shards) for dense_message in dense_messages),
        (expert_message, sharding.num_expert_shards),
    )
    return tuple(
        message for message, group_size in candidates if group_size > 1 and message.bytes_accessed
    )
