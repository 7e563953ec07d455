"""The buffers that DeepSpeed's ZeRO holds during the forward and backward passes.

* Gradients are copied into a bucket of `reduce_bucket_size`, however few there are. ZeRO-3 keeps
  it for the whole run. ZeRO-2 frees it after each backward pass, and ZeRO-1 after the last one.
* ZeRO-3 prefetches weights until `stage3_max_live_parameters` are gathered.
* Autograd saves a view of stacked experts for their GEMM. It outlives ZeRO-3's release, so without
  checkpointing the experts of all layers stay gathered until their backward pass.
* bitsandbytes keeps a view of each 4-bit weight in the autograd graph, so all of them stay gathered
  until the backward pass has ended. Only a reentrant checkpoint builds no such graph.

Limits: this is the first rank, whose partition has the embedding and is reduced last. Older
releases allocate the bucket before the loss's backward pass.

Source: DeepSpeed 0.20.3, `runtime/zero/`: `stage_1_and_2.py` (`setup_buckets`, `allreduce_bucket`,
`copy_grads_in_partition`), `stage3.py` and `partitioned_param_coordinator.py`; bitsandbytes 0.50,
`MatMul4Bit` in `autograd/_functions.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.quantization import BLOCKWISE_4_BIT, Dequantize
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import MAX_LIVE_PARAMS
from rehearsal.simulator.lowering.layers.parameter_tensors import layer_param_tensors
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    count_params_by_zero_stage,
    distinct_layers,
)
from rehearsal.simulator.lowering.stage_partition import (
    count_local_params,
    frozen_weight_bytes,
    ungathered_frozen_bytes,
)
from rehearsal.simulator.memory.pass_buffers import LiveBuffers, SegmentFields, SegmentTable
from rehearsal.simulator.planning.model_setup.moe_implementation import has_expert_modules
from rehearsal.simulator.planning.post_training.objectives import runs_reference_in_step
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Action, RankSchedule
from rehearsal.units import Bytes, Count


def has_deepspeed_buffers(plan: ResolvedPlan) -> bool:
    """Return whether DeepSpeed's ZeRO optimizer trains a transformer."""
    traits = plan.traits
    parallelism = plan.parallelism
    is_zero = traits.has_zero_3_hooks and traits.keeps_gradient_partitions and parallelism.zero > 0
    is_plain = parallelism.num_stages == 1 and parallelism.schedule == "1f1b"
    is_custom = parallelism.layers or parallelism.overlaps_passes or plan.stage_times
    return is_zero and is_plain and not is_custom and plan.built_model.shape is not None


def count_largest_tensor(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> Count:
    """Return the elements of the largest trainable tensor, before ZeRO sharding."""
    by_layer = (
        layer_param_tensors(
            layer, plan.parallelism.tensor, is_tied_copy=plan.has_tied_embedding_copy
        )
        for layer in distinct_layers(stages)
    )
    return max((tensor.elements for tensors in by_layer for tensor in tensors), default=0.0)


class ZeroBuffers(NamedTuple):
    """The sizes of DeepSpeed's gradient buffers on one GPU.

    Fields:
        resident: ZeRO-3's bucket, or the buffer through which offloaded gradients accumulate.
        buckets: The buckets of ZeRO-1 and ZeRO-2.
        message: The copy of a bucket, or of a larger tensor, that a collective reduces.
        norm: The fp64 copy of the rank's part of the largest gradient, for its norm.
        partition: The reduced gradients of ZeRO-1 and ZeRO-2, which include whole tensors.
        shard: The part of `partition` that counts as model state.
    """

    resident: Bytes
    buckets: Bytes
    message: Bytes
    norm: Bytes
    partition: Bytes = 0.0
    shard: Bytes = 0.0


def size_zero_buffers(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> ZeroBuffers:
    """Return the sizes of the gradient buffers of a plan without a pipeline."""
    zero = plan.parallelism.zero
    bucket = plan.synchronization.bucket
    size = plan.grad_dtype_bytes
    largest = count_largest_tensor(plan, stages)
    num_params = stages[0].num_params
    num_updated = select_scheme(plan).num_updated_params(count_params_by_zero_stage(stages))
    if zero == 3:
        norm = 8 * largest / plan.parallelism.num_replicas
        return ZeroBuffers(bucket, 0.0, min(bucket, size * num_params), norm)
    buckets = 2 * bucket if plan.synchronization.overlap else bucket
    norm = 8 * min(largest, num_updated)
    message = min(max(bucket, size * largest), size * num_params)
    if plan.training.has_cpu_optimizer:
        return ZeroBuffers(size * largest, buckets, message, norm)
    partition = size * max(num_updated, largest)
    shard = size * num_updated if zero == 2 else 0.0
    return ZeroBuffers(0.0, buckets, message, norm, partition, shard)


def build_zero_table(
    plan: ResolvedPlan, rank_schedule: RankSchedule, stages: tuple[LoweredStage, ...]
) -> SegmentTable:
    """Return the buffer memory during each part of the passes, without the resident buffers."""
    sizes = size_zero_buffers(plan, stages)
    layers = stages[0].stage.layers
    last = rank_schedule[-1].microbatch  # a shortened step has fewer than the plan
    gathered = [0.0] * len(layers)
    reference_bytes = 0.0
    reserved_bytes = 0.0
    if plan.sharding and plan.sharding.zero_stage == 3:
        gathered, largest_bytes = _estimate_gathered_bytes(plan, layers)
        if runs_reference_in_step(plan.training) and not plan.model.lora_rank:
            reference_bytes = min(max(gathered), plan.dtype_bytes * MAX_LIVE_PARAMS)
        # Each engine gathers and reduces on streams of its own, whose blocks serve nothing else.
        # Several weights are gathered into one buffer, and then copied out of it.
        reserved_bytes = max(gathered) + 2 * largest_bytes + reference_bytes + sizes.message
        reference_bytes = max(reference_bytes - largest_bytes, 0.0)  # its pass counts one layer

    def split_pass(action: Action) -> list[SegmentFields]:
        grads = list(_iter_grad_buffers(plan, layers, sizes, action.microbatch, last))
        if action.kind == "F":
            grads = [(grads[-1][0] + reference_bytes,) * 3] * len(layers)
        live = [
            LiveBuffers(*(weight_bytes + size for size in layer_sizes))
            for weight_bytes, layer_sizes in zip(gathered, grads, strict=True)
        ]
        runs = (list(run) for _, run in groupby(range(len(layers)), live.__getitem__))
        parts: list[SegmentFields] = [
            ((run[0], run[-1]), reserved_bytes, True, live[run[0]]) for run in runs
        ]
        return parts if action.kind == "F" else parts[::-1]

    # The micro-batches between the first and the last need no more than the last.
    actions = (action for action in rank_schedule if action.microbatch in {0, last})
    segments = ((action, fields) for action in actions for fields in split_pass(action))
    return SegmentTable.build(*zip(*segments, strict=True))


def _iter_grad_buffers(
    plan: ResolvedPlan, layers: tuple[Layer, ...], sizes: ZeroBuffers, microbatch: int, last: int
) -> Iterator[tuple[Bytes, Bytes, Bytes]]:
    """Yield each layer's gradient buffers before, during and after its backward pass."""
    zero = plan.parallelism.zero
    bucket = plan.synchronization.bucket
    counts = {layer: count_local_params(plan, layer).num_params for layer in set(layers)}
    num_ready = sum(map(counts.__getitem__, layers))
    held = sizes.partition - sizes.shard if zero == 2 and microbatch else 0.0
    has_buckets = zero == 1 and microbatch > 0  # otherwise the first gradient allocates them
    for index, layer in enumerate(layers):
        is_reducing = zero > 1 and layer.is_block and plan.grad_dtype_bytes * num_ready > bucket
        before = held
        if has_buckets or index < len(layers) - 1:
            before += sizes.buckets
        during = before + sizes.message if is_reducing else before
        after = held + sizes.buckets
        if index == 0 and zero > 1:
            # Offloading takes a gradient's norm once it is reduced.
            norm_bytes = sizes.norm if plan.training.has_cpu_optimizer else 0.0
            after += max(sizes.message, norm_bytes)
            after += sizes.partition - sizes.shard if microbatch == 0 else sizes.partition
        elif index == 0 and microbatch == last:  # the bucket frees gradients
            oversized_message = sizes.message if sizes.message > bucket else 0.0
            after += max(sizes.partition - bucket, oversized_message)
        yield before, during, after
        num_ready -= counts[layer]


def _estimate_gathered_bytes(
    plan: ResolvedPlan, layers: tuple[Layer, ...]
) -> tuple[list[Bytes], Bytes]:
    """Return ZeRO-3's gathered weights while each layer runs, and those of the largest layer."""
    tp_size = plan.parallelism.tensor
    ep_size = plan.parallelism.expert
    size = plan.dtype_bytes
    weights = {
        layer: size * count_local_params(plan, layer).num_params
        + frozen_weight_bytes(plan, layer, size, include_tied=False)[0]
        - ungathered_frozen_bytes(plan, layer)
        for layer in set(layers)
    }
    saves_experts = not has_expert_modules(plan.source) and plan.parallelism.recompute != "full"
    # The stack of experts that crosses the limit is gathered whole, and exceeds it by half.
    operators = (op for layer in weights for op in (*layer.operators, *layer.frozen_operators))
    stack = max((op.parameters for op in operators if isinstance(op, ExpertLinear)), default=0)
    excess = 0.0 if has_expert_modules(plan.source) else stack / (2 * tp_size * ep_size)
    # ZeRO-3 gathers the weights that it has released again, next to the views of their old copies.
    pinned_bytes = _pinned_4_bit_bytes(plan, layers)
    if pinned_bytes:
        released_bytes = sum(weights[layer] for layer in layers) - size * MAX_LIVE_PARAMS
        pinned_bytes += min(max(released_bytes, 0.0), size * MAX_LIVE_PARAMS)
    gathered = []
    total_bytes = 0.0
    saved_bytes = 0.0
    for layer in layers:
        total_bytes += weights[layer]
        prefetched_bytes = min(total_bytes, size * (MAX_LIVE_PARAMS + excess))
        gathered.append(max(prefetched_bytes, saved_bytes + max(weights[layer], pinned_bytes)))
        if saves_experts:
            saved_bytes += size * layer.expert_parameters / (tp_size * ep_size)
    return gathered, max(weights.values())


def _pinned_4_bit_bytes(plan: ResolvedPlan, layers: tuple[Layer, ...]) -> Bytes:
    """Return the gathered 4-bit weights that the autograd graph of a micro-batch keeps alive."""
    parallelism = plan.parallelism
    is_reentrant = parallelism.recompute == "full" and parallelism.recompute_stops is False
    if is_reentrant or not plan.uses_bitsandbytes:
        return 0.0
    return sum(
        op.value_bytes * op.local_weights(parallelism.tensor, parallelism.expert)
        for layer in layers
        for op in layer.operators
        if isinstance(op, Dequantize) and op.format in BLOCKWISE_4_BIT
    )
