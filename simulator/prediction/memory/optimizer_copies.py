"""The allocator blocks that DeepSpeed's gradient copies leave behind.

At the end of a step, ZeRO-1 and ZeRO-2 copy gradients into buckets for the reduction. They then
copy each tensor of the local shard to fp32 for the fp16 overflow check, and to fp64 for the norm.
Finally they copy the whole shard into one flat buffer of its own dtype and one of fp32. Each copy
takes the smallest free block that fits, or a new one. Activation blocks are too small, and torch
releases none.

Limits: the local shard is assumed to contain as much of the largest tensor as fits.

Source: DeepSpeed of February 2022, `runtime/zero/stage_1_and_2.py` (`allreduce_bucket`,
`_has_inf_or_nan`, `get_grad_norm_direct`, `step`), `stage3.py` and `config.py`.
"""

from __future__ import annotations

from collections.abc import Iterable

from rehearsal.simulator.lowering.data_parallel.model_states import (
    optimizer_temp_bytes,
    param_storage_precision,
)
from rehearsal.simulator.lowering.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.lowering.layers.parameter_tensors import layer_param_sizes
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, has_tied_embedding_copy
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Bytes, Count

_REDUCE_BUCKET_SIZE: Count = 5e8
_SUB_GROUP_SIZE: Count = 2 * _REDUCE_BUCKET_SIZE


def num_updated_at_once(plan: Plan, shard_params: Count) -> Count:
    """Return how many parameters of a shard are copied and updated together.

    DeepSpeed's ZeRO-3 updates one sub-group at a time (`sub_group_size`).
    """
    has_groups = plan.training.gradient_copies and plan.parallelism.zero > 2
    return min(shard_params, _SUB_GROUP_SIZE) if has_groups else shard_params


def update_temp_bytes_per_param(plan: Plan) -> Bytes:
    """Return the temporary bytes of the optimizer step, including `foreach`.

    Adam's foreach implementation takes the square root of all second moments at once.

    Source: torch 2.13, `torch/optim/adam.py`, `_multi_tensor_adam`.
    """
    training = plan.training
    if not training.foreach or training.optimizer != "adam" or training.offload:
        return optimizer_temp_bytes(plan)
    moment_precision = "fp32" if training.master_weights else param_storage_precision(plan)
    return optimizer_temp_bytes(plan) + get_dtype_bytes(moment_precision)


def grad_copy_block_bytes(
    plan: Plan, stages: tuple[LoweredStage, ...], shard_params: Count
) -> Bytes:
    """Return the bytes of the blocks that the copies of one update occupy."""
    parallelism, training = plan.parallelism, plan.training
    dtype_bytes = get_dtype_bytes(training.gradient_precision)
    has_tied_copy = has_tied_embedding_copy(plan)
    sizes_by_layer = (
        layer_param_sizes(layer, parallelism.tensor, is_tied_copy=has_tied_copy)
        for layer in {layer for lowered in stages for layer in lowered.stage.layers}
    )
    max_tensor_size = max((size for sizes in sizes_by_layer for size in sizes), default=0.0)
    transient_sizes: list[Bytes] = []
    if parallelism.zero == 1:  # ZeRO-2 and ZeRO-3 keep their buckets allocated
        num_grads = sum(lowered.num_params for lowered in stages)
        bucket_size = min(num_grads, max(_REDUCE_BUCKET_SIZE, max_tensor_size))
        transient_sizes.append(dtype_bytes * bucket_size)
    tensor_size = min(max_tensor_size, shard_params)
    transient_sizes += [4.0 * tensor_size] * (training.precision == "fp16") + [8.0 * tensor_size]
    return _simulate_allocator(transient_sizes, (dtype_bytes * shard_params, 4.0 * shard_params))


def _simulate_allocator(
    transient_sizes: Iterable[Bytes], persistent_sizes: Iterable[Bytes]
) -> Bytes:
    """Return the bytes that a best-fit allocator reserves.

    Each transient block is freed before the next. The persistent blocks follow and are live
    together.
    """
    free_blocks: list[Bytes] = []
    allocated_bytes = 0.0
    for size in transient_sizes:
        if size > max(free_blocks, default=0.0):
            free_blocks.append(size)
    for size in persistent_sizes:
        allocated_bytes += size
        best_fit = min((block for block in free_blocks if block >= size), default=None)
        if best_fit is not None:
            free_blocks.remove(best_fit)
            free_blocks.append(best_fit - size)
    return allocated_bytes + sum(free_blocks)
