"""Assign gradients to the buckets that are reduced during the backward pass.

Megatron-LM fills buckets with whole layers. DDP, after its first backward pass, fills them with
whole parameter tensors and counts bytes in the parameter dtype, whatever dtype it sends.

With `sum_on="devices"`, as in BytePS, buckets are split so that none exceeds
`synchronization.bucket`. Parameter servers can thus reply to one part while the next is sent.

The last bucket takes the remaining gradients. Under PyTorch these include all expert-parallel
gradients, which DDP ignores.

Limits: a bucket's reduction starts when the backward pass of its last layer ends, even if a tensor
in the middle of that layer filled it.

Source: torch 2.13, c10/d/reducer.cpp, compute_bucket_assignment_by_size.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.layers.parameter_tensors import ParamTensor, layer_param_tensors
from rehearsal.simulator.lowering.library_parallelism import (
    first_bucket_bytes,
    has_projection_modules,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.lowering.stage_partition import (
    ParamCounts,
    count_expert_params,
    count_local_params,
)
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes


class GradBucket(NamedTuple):
    """Gradients that are reduced together, in bytes as sent.

    `expert_bytes` is the expert-parallel subset of `size`. `tensors` are those of a bucket that
    the backward pass fills, and are not known for a partition of one.
    """

    size: Bytes
    expert_bytes: Bytes
    tensors: tuple[ParamTensor, ...] = ()


def merge_buckets(buckets: Sequence[GradBucket]) -> GradBucket:
    """Return one bucket with the gradients of all."""
    sizes, expert_sizes, tensors = zip(*buckets, strict=True)
    return GradBucket(sum(sizes), sum(expert_sizes), sum(tensors, ()))


def assign_buckets(plan: ResolvedPlan, layers: Sequence[Layer]) -> list[tuple[GradBucket, ...]]:
    """Return the gradient buckets that each layer fills; `layers` are in backward order."""
    grad_dtype_bytes = plan.grad_dtype_bytes
    is_ddp = plan.traits.uses_torch_ddp
    param_precision = plan.training.parameter_precision or plan.training.precision
    counted_dtype_bytes = get_dtype_bytes(param_precision) if is_ddp else grad_dtype_bytes
    buckets_by_layer: list[tuple[GradBucket, ...]] = []
    num_params = 0.0
    num_expert_params = 0.0
    tensors: tuple[ParamTensor, ...] = ()
    limit = first_bucket_bytes(plan)
    # Identical blocks are one `Layer`, so the groups are computed once for all of them.
    groups_by_layer = {layer: _list_param_groups(plan, layer) for layer in set(layers)}
    for layer in layers:
        layer_buckets: list[GradBucket] = []
        for (group_params, group_expert_params), group_tensors in groups_by_layer[layer]:
            num_params += group_params
            num_expert_params += group_expert_params
            tensors += group_tensors
            if counted_dtype_bytes * num_params >= limit:
                limit = plan.synchronization.bucket
                bucket_bytes = grad_dtype_bytes * num_params, grad_dtype_bytes * num_expert_params
                layer_buckets += _partition_bucket(plan, GradBucket(*bucket_bytes, tensors))
                num_params = 0.0
                num_expert_params = 0.0
                tensors = ()
        buckets_by_layer.append(tuple(layer_buckets))
    if is_ddp:
        tp_size = plan.parallelism.tensor
        num_expert_params = sum(
            count_expert_params(layer, tp_size, plan.layer_settings(layer).ep_size)
            for layer in layers
        )
        num_params += num_expert_params
    if num_params:
        bucket_bytes = grad_dtype_bytes * num_params, grad_dtype_bytes * num_expert_params
        buckets_by_layer[-1] += tuple(_partition_bucket(plan, GradBucket(*bucket_bytes, tensors)))
    return buckets_by_layer


def _partition_bucket(plan: ResolvedPlan, bucket: GradBucket) -> list[GradBucket]:
    """Split a gradient bucket into equal partitions of at most the bucket size (BytePS)."""
    synchronization = plan.synchronization
    if synchronization.sum_on != "devices":
        return [bucket]
    num_partitions = math.ceil(bucket.size / synchronization.bucket)
    partition = GradBucket(bucket.size / num_partitions, bucket.expert_bytes / num_partitions)
    return [partition] * num_partitions


def all_grads_as_bucket(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> GradBucket:
    """Return all gradients of `stages` as one bucket."""
    return GradBucket(
        sum(lowered.grad_bytes for lowered in stages),
        plan.grad_dtype_bytes * sum(lowered.num_expert_params for lowered in stages),
    )


def list_grad_tensors(plan: ResolvedPlan, layer: Layer) -> tuple[ParamTensor, ...]:
    """Return the gradients of a layer that all replicas share, in backward order."""
    return layer_param_tensors(
        layer,
        plan.parallelism.tensor,
        plan.layer_settings(layer).ep_size,
        is_tied_copy=plan.has_tied_embedding_copy,
        splits_projections=has_projection_modules(plan),
    )


def _list_param_groups(
    plan: ResolvedPlan, layer: Layer
) -> list[tuple[ParamCounts, tuple[ParamTensor, ...]]]:
    """Return the parameters and tensors of each part of a layer that a bucket cannot split."""
    tensors = list_grad_tensors(plan, layer)
    if not plan.traits.uses_torch_ddp:
        return [(count_local_params(plan, layer), tensors)]
    return [(ParamCounts(tensor.elements), (tensor,)) for tensor in tensors]
