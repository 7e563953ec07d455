"""The peak of live tensors, which `torch.cuda.max_memory_allocated` reports.

`MemoryTracker` sums the blocks that the caching allocator reserves. Not all of them are live at
once, because a freed block serves neither a larger tensor nor another CUDA stream:

* FSDP allocates sharded gradients and reduce-scatter buffers on its own streams, and
  none of them exists yet when the backward pass of a single micro-batch begins.
* The 16-bit logits are freed before the loss needs its fp32 temporaries.
* A layer's backward frees its activations while it allocates its weight gradients.

This module follows the backward passes operator by operator. The difference between the two peaks
is reported as allocator memory.

XLA has no caching allocator. It assigns all buffers at compile time, and all-gathers one weight
matrix at a time instead of a layer.

Limits: covers transformers and captured models in native PyTorch or XLA without a pipeline.
Otherwise all tracked blocks count as live.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Embedding
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    ShardingUnit,
    count_stored_padding,
    get_unit_spans,
)
from rehearsal.simulator.lowering.layers.expert_parallel import iter_operator_shards
from rehearsal.simulator.lowering.layers.per_layer_sharding import (
    apply_layer_overrides,
    block_input_bytes,
)
from rehearsal.simulator.lowering.stage_partition import count_layer_params, count_operator_params
from rehearsal.simulator.memory.buffers import build_segment_table
from rehearsal.simulator.memory.layer_memory import (
    LayerMemory,
    activation_grad_bytes,
    weight_grad_bytes,
)
from rehearsal.simulator.memory.lazy_gradients import frees_gradients, sum_layer_bytes
from rehearsal.simulator.memory.loss_memory import (
    LogitsMemory,
    get_loss_setup,
    logits_memory,
)
from rehearsal.simulator.memory.model_states import state_bytes_per_param
from rehearsal.simulator.memory.pass_buffers import LiveBuffers, PassSegment
from rehearsal.simulator.memory.pass_memory import MemorySnapshot
from rehearsal.simulator.memory.tracker import OBJECTIVE_LAYER, MemoryTracker
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.schedules.actions import Action, RankSchedule
from rehearsal.topologies.units import Bytes

_XLA_GATHERED_MATRICES = 3
"""XLA holds three gathered matrices: the weight in use, the next one and a gradient."""


class _LayerCall(NamedTuple):
    """The activation, parameter and gradient bytes of one layer call under FSDP.

    Fields:
        gathered_bytes: Unsharded parameters of its FSDP unit; 0 for the root unit.
        grad_bytes: Its unsharded gradients in the compute dtype.
        new_grad_bytes: The gradient shards that its reduce-scatter allocates.
    """

    layer: Layer
    memory: LayerMemory
    unit: ShardingUnit
    gathered_bytes: Bytes
    grad_bytes: Bytes
    output_bytes: Bytes
    new_grad_bytes: Bytes


def is_captured_fsdp(plan: ResolvedPlan) -> bool:
    """Return whether a plan runs a captured model under FSDP2's default prefetch."""
    sharding, training = plan.sharding, plan.training
    if sharding is None or plan.built_model.layers[0].measurements is None:
        return False
    is_default = sharding.prefetch == 1 and sharding.reduces_every_microbatch
    is_fsdp2 = sharding.zero_stage == 3 and sharding.has_copy_out
    is_unsupported = (
        sharding.gathers_per_weight or plan.traits.keeps_gradient_partitions or training.offload
    )
    return is_fsdp2 and is_default and not (is_unsupported or plan.parallelism.layers)


def iter_fsdp_snapshots(
    tracker: MemoryTracker, rank_schedule: RankSchedule, new_grad_bytes: Mapping[Layer, Bytes]
) -> Iterator[MemorySnapshot]:
    """Yield the live GPU memory at each FSDP event of the last micro-batch.

    An all-gather fills a flat buffer, which is then copied out into the parameters. The forward
    pass keeps that buffer until the next unit's copy-out. The backward pass frees it after the copy
    and prefetches the next unit into a new one. Unsharded gradients are copied into the
    reduce-scatter input, which lives until the next reduce-scatter starts. The root unit's
    parameters and unsharded gradients live until the backward pass ends.

    Source: torch 2.13, `_fsdp_param_group.py` (`wait_for_unshard`, `pre_backward`, `post_backward`)
    and `_fsdp_collectives.py` (`foreach_reduce`).
    """
    plan, sharding = tracker.plan, tracker.plan.sharding
    assert sharding
    parallelism, default_shard = plan.parallelism, plan.shard_spec
    spans = get_unit_spans(plan, sharding, tracker.stages)[0]
    layer_calls = []
    for layer, span in zip(tracker.stages[0].stage.layers, spans, strict=True):
        shard = apply_layer_overrides(plan, layer, default_shard)
        num_params = count_layer_params(
            layer, parallelism.tensor, parallelism.expert, is_tied_copy=False
        )
        layer_calls.append(
            _LayerCall(
                layer,
                tracker.layer_memory[layer],
                span.unit,
                0.0 if span.unit.is_root else _gathered_bytes(sharding, span.unit),
                sharding.param_dtype_bytes * num_params,
                block_input_bytes(layer, shard),
                new_grad_bytes.get(layer, 0.0),
            )
        )
    root_unit = next((span.unit for span in spans if span.unit.is_root), ShardingUnit("root", 0.0))
    forward = next(action for action in reversed(rank_schedule) if action.kind == "F")
    yield from _forward_snapshots(layer_calls, _gathered_bytes(sharding, root_unit), forward)
    yield from _backward_snapshots(layer_calls, sharding, root_unit, rank_schedule[-1])


def _gathered_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    return sharding.param_dtype_bytes * (unit.num_gathered_params + unit.padding)


def _forward_snapshots(
    calls: Sequence[_LayerCall], root_bytes: Bytes, action: Action
) -> Iterator[MemorySnapshot]:
    saved_bytes, gathered_bytes, flat_buffer_bytes = 0.0, root_bytes, root_bytes
    for layer_call in calls:
        unit_bytes, name = layer_call.gathered_bytes, layer_call.layer.name
        if unit_bytes:
            buffer_bytes = gathered_bytes + flat_buffer_bytes + 2 * unit_bytes
            yield MemorySnapshot(saved_bytes, 0.0, 0.0, buffer_bytes, action, name)
            flat_buffer_bytes = unit_bytes
        buffer_bytes = gathered_bytes + flat_buffer_bytes + unit_bytes
        yield MemorySnapshot(
            saved_bytes, layer_call.memory.forward_peak, 0.0, buffer_bytes, action, name
        )
        saved_bytes += layer_call.memory.saved
        gathered_bytes += unit_bytes * _stays_gathered(layer_call)


def _stays_gathered(call: _LayerCall) -> bool:
    """Return whether a block stays gathered from its forward to its backward pass."""
    return not call.unit.reshard_after_forward


def _backward_snapshots(
    calls: Sequence[_LayerCall], sharding: ShardingConfig, root_unit: ShardingUnit, action: Action
) -> Iterator[MemorySnapshot]:
    saved_bytes = sum(call.memory.saved for call in calls)
    gathered_bytes = _gathered_bytes(sharding, root_unit) + sum(
        other_call.gathered_bytes * _stays_gathered(other_call) for other_call in calls
    )
    prefetches = _iter_prefetch_bytes(calls)
    flat_buffer = next(prefetches, 0.0)
    root_grads = reduce_input = grad_shards = 0.0

    def snapshot(call: _LayerCall, working: Bytes, buffers: Bytes) -> MemorySnapshot:
        return MemorySnapshot(
            saved_bytes,
            working,
            0.0,
            gathered_bytes + buffers,
            action,
            call.layer.name,
            grad_shards,
        )

    for index, call in reversed([*enumerate(calls)]):
        memory, unit_bytes = call.memory, 0.0
        if (
            _is_regathered(call)
            and call.layer.measurements
            and call.layer.measurements.has_backward
        ):
            unit_bytes = call.gathered_bytes
            yield snapshot(call, call.output_bytes, root_grads + reduce_input + 2 * unit_bytes)
            flat_buffer = next(prefetches, 0.0)
        working = memory.recomputed + (memory.allocating_peak or 0.0)
        yield snapshot(call, working, root_grads + reduce_input + flat_buffer + unit_bytes)
        saved_bytes -= memory.saved
        gathered_bytes -= call.gathered_bytes * _stays_gathered(call)
        if call.unit.is_root:
            root_grads += call.grad_bytes
        elif call.unit.num_params:
            reduce_input = _reduce_scatter_input_bytes(sharding, call.unit)
            input_grad_bytes = calls[index - 1].output_bytes if index else 0.0
            unsharded_grads = max(call.grad_bytes, reduce_input / sharding.num_shards)
            buffers = root_grads + reduce_input + flat_buffer + unsharded_grads
            yield snapshot(call, input_grad_bytes, buffers)
            grad_shards += call.new_grad_bytes
    gathered_bytes = 0.0
    reduce_input = _reduce_scatter_input_bytes(sharding, root_unit)
    unsharded_grads = max(root_grads, reduce_input / sharding.num_shards)
    yield snapshot(calls[0], 0.0, flat_buffer + reduce_input + unsharded_grads)


def _iter_prefetch_bytes(calls: Sequence[_LayerCall]) -> Iterator[Bytes]:
    """Yield each FSDP all-gather buffer's size in backward order; 0 for a repeated block."""
    previous_block = None
    for index, layer_call in reversed([*enumerate(calls)]):
        if layer_call.layer.measurements and _is_regathered(layer_call):
            block = layer_call.layer.measurements.reused_layer or index
            yield layer_call.gathered_bytes * (block != previous_block)
            previous_block = block


def _is_regathered(call: _LayerCall) -> bool:
    is_resharded_block = bool(call.gathered_bytes) and not _stays_gathered(call)
    return is_resharded_block and call.unit.is_gathered_in_backward


def _reduce_scatter_input_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    return sharding.grad_dtype_bytes * (unit.num_params + unit.padding)


def supports_live_peak(plan: ResolvedPlan) -> bool:
    """Return whether the plan's live tensors can be told apart from the allocator's cache."""
    parallelism = plan.parallelism
    is_native = plan.traits.uses_torch_sharding or plan.model.kernels == "xla"
    has_standard_passes = not (
        parallelism.recompute_early or parallelism.overlaps_passes or plan.stage_times
    )
    if not is_native or not has_standard_passes or parallelism.num_stages > 1:
        return False
    model = plan.built_model
    # Without FSDP, the tracker already follows a captured model's live tensors.
    return model.shape is not None or bool(model.layers[0].measurements and parallelism.zero == 3)


class _OperatorBackwardMemory(NamedTuple):
    """The memory during the backward pass of one operator.

    Fields:
        freed_bytes: Activations already freed by the layer's backward pass.
        transient_bytes: Activation gradients and temporaries.
    """

    freed_bytes: Bytes
    transient_bytes: Bytes
    wgrad_bytes: Bytes


class _BackwardPeaks(NamedTuple):
    """The peak memory of a layer's backward pass, on top of its saved activations.

    Fields:
        loss: The backward pass of the loss, if the layer ends in one.
        accumulating: The peak if weight gradients are added to existing ones.
        allocating: The peak if the new weight gradients stay allocated.
        loss_forward_bytes: Temporaries of the loss's forward pass.
    """

    loss: _OperatorBackwardMemory | None
    accumulating: _OperatorBackwardMemory
    allocating: _OperatorBackwardMemory
    wgrad_bytes: Bytes
    loss_forward_bytes: Bytes = 0.0


def find_live_peak(
    tracker: MemoryTracker, rank_schedule: RankSchedule
) -> tuple[MemorySnapshot, Bytes]:
    """Return the live tensors at their peak, and the bytes of lazily allocated gradients."""
    new_grad_bytes = _new_grad_bytes_by_layer(tracker)
    iter_snapshots = iter_fsdp_snapshots if is_captured_fsdp(tracker.plan) else _iter_snapshots
    snapshots = iter_snapshots(tracker, rank_schedule, new_grad_bytes)
    lazy_grad_bytes = sum_layer_bytes(new_grad_bytes, tracker.stages)
    return max(snapshots, key=lambda snapshot: snapshot.total), lazy_grad_bytes


def _iter_snapshots(
    tracker: MemoryTracker, rank_schedule: RankSchedule, new_grad_bytes: Mapping[Layer, Bytes]
) -> Iterator[MemorySnapshot]:
    plan, memory_by_layer = tracker.plan, tracker.layer_memory
    layers = tracker.stages[0].stage.layers
    peaks_by_layer = {
        layer: _backward_peaks(plan, layer, new_grad_bytes.get(layer, 0.0))
        for layer in memory_by_layer
    }
    max_buffer_bytes = _max_buffer_bytes(plan, layers)
    is_sharded = plan.parallelism.zero == 3 and plan.parallelism.num_replicas > 1
    # The output of the previous layer, or its gradient, waits while a unit is all-gathered.
    hidden_bytes = block_input_bytes(layers[0], plan.shard_spec)
    saved_bytes = allocated_grads = pending_tied_grads = 0.0
    for segment in build_segment_table(plan, rank_schedule, tracker.stages).iter_segments():
        first_layer, last_layer = segment.layer_range or (0, len(layers) - 1)
        buffers, is_forward = _capped_buffers(segment, max_buffer_bytes), segment.action.kind == "F"
        snapshot = MemorySnapshot(action=segment.action, gradients=allocated_grads)
        if buffers.during_copy_out:
            yield snapshot._replace(
                activations=saved_bytes,
                working=hidden_bytes,
                buffers=buffers.during_copy_out + pending_tied_grads,
                layer=layers[first_layer if is_forward else last_layer].name,
            )
        if is_forward:
            snapshot = snapshot._replace(buffers=buffers.during_compute)
            for layer in layers[first_layer : last_layer + 1]:
                memory = memory_by_layer[layer]
                yield from _forward_peak(
                    snapshot, layer, saved_bytes, memory, peaks_by_layer[layer]
                )
                saved_bytes += memory.saved
            yield from _objective_peak(tracker, snapshot, last_layer, saved_bytes)
            continue
        for layer in reversed(layers[first_layer : last_layer + 1]):
            peaks = peaks_by_layer[layer]
            keeps_grads = layer in new_grad_bytes or not segment.has_separate_wgrads
            peak_operator_memory = peaks.allocating if keeps_grads else peaks.accumulating
            # Autograd adds the two gradients of a tied table into a third tensor.
            is_table = layer.role == "embedding" and not layer.measurements
            tied_sum_bytes = pending_tied_grads * is_table
            for operator_memory, buffer_bytes in (
                (peaks.loss, buffers.before_prefetch),
                (peak_operator_memory, buffers.during_compute),
            ):
                if operator_memory:
                    yield MemorySnapshot(
                        saved_bytes
                        + memory_by_layer[layer].recomputed
                        - operator_memory.freed_bytes,
                        operator_memory.transient_bytes
                        + operator_memory.wgrad_bytes
                        + tied_sum_bytes,
                        buffers=buffer_bytes + pending_tied_grads,
                        action=segment.action,
                        layer=layer.name,
                        gradients=allocated_grads,
                    )
            saved_bytes -= memory_by_layer[layer].saved
            allocated_grads += new_grad_bytes.get(layer, 0.0)
            if is_sharded and layer.tied_to:  # reduced with the embedding's
                pending_tied_grads += peaks.wgrad_bytes
        if first_layer == 0:
            pending_tied_grads = 0.0
        yield MemorySnapshot(
            saved_bytes,
            buffers=buffers.during_reduce,
            action=segment.action,
            layer=layers[first_layer].name,
            gradients=allocated_grads,
        )


def _forward_peak(
    base: MemorySnapshot, layer: Layer, saved: Bytes, memory: LayerMemory, peaks: _BackwardPeaks
) -> Iterator[MemorySnapshot]:
    """Yield the peak of a layer's forward pass if it was captured, or if it is in the loss."""
    if memory.forward_peak:
        yield base._replace(activations=saved, working=memory.forward_peak, layer=layer.name)
    elif working := peaks.loss_forward_bytes:
        yield base._replace(activations=saved + memory.saved, working=working, layer=layer.name)


def _objective_peak(
    tracker: MemoryTracker, base: MemorySnapshot, last_layer: int, saved: Bytes
) -> Iterator[MemorySnapshot]:
    """Yield the peak of a reference model or post-training loss, after the last layer."""
    if tracker.objective_bytes and last_layer == len(tracker.stages[0].stage.layers) - 1:
        working = tracker.objective_bytes[0]
        yield base._replace(activations=saved, working=working, layer=OBJECTIVE_LAYER)


def _capped_buffers(segment: PassSegment, max_buffer_bytes: Bytes) -> LiveBuffers:
    live = segment.live_buffers or (segment.buffer_bytes,) * 3
    return LiveBuffers(*(min(size, max_buffer_bytes) for size in live))


def _max_buffer_bytes(plan: ResolvedPlan, layers: tuple[Layer, ...]) -> Bytes:
    """Return the upper bound on the ZeRO-3 buffers, which is finite only for XLA."""
    parallelism = plan.parallelism
    if plan.model.kernels != "xla" or parallelism.zero != 3 or not parallelism.reshard:
        return float("inf")
    sizes = (
        count_operator_params(operator, parallelism.tensor, parallelism.ep_replicas)
        / (2 if operator.name.endswith("gate up") else 1)  # two fused matrices
        for layer in set(layers)
        if layer.role == "block"
        for operator in layer.operators
    )
    dtype_bytes = get_dtype_bytes(plan.training.precision)
    return _XLA_GATHERED_MATRICES * dtype_bytes * max(sizes, default=0.0)


def _new_grad_bytes_by_layer(tracker: MemoryTracker) -> Mapping[Layer, Bytes]:
    """Return the gradient bytes, sharded or not, that each layer allocates."""
    plan, parallelism = tracker.plan, tracker.plan.parallelism
    is_one_pass = frees_gradients(plan) and plan.num_microbatches == 1
    if tracker.new_grad_bytes or not is_one_pass or parallelism.zero != 3 or parallelism.layers:
        return tracker.new_grad_bytes
    if plan.traits.keeps_gradient_partitions:
        return {}
    params_by_layer = {
        layer: count_layer_params(layer, parallelism.tensor, 1, is_tied_copy=False)
        + count_stored_padding(plan, layer)
        for layer in tracker.layer_memory
    }
    # Expert parallelism only changes which ranks hold the shards of the experts.
    shard_bytes_per_param = state_bytes_per_param(plan, 3).gradients
    return {layer: shard_bytes_per_param * count for layer, count in params_by_layer.items()}


def _backward_peaks(plan: ResolvedPlan, layer: Layer, new_grad_bytes: Bytes) -> _BackwardPeaks:
    """Return the peak memory of a layer's backward pass on one GPU."""
    parallelism = plan.parallelism
    shard = apply_layer_overrides(plan, layer, plan.shard_spec)
    if layer.measurements:
        accumulating, allocating = (
            _OperatorBackwardMemory(0.0, layer.measurements.peak_bytes(kind, shard), 0.0)
            for kind in ("accumulating", "allocating")
        )
        num_params = count_layer_params(layer, parallelism.tensor, 1, is_tied_copy=False)
        return _BackwardPeaks(None, accumulating, allocating, shard.dtype_bytes * num_params)
    logits = logits_memory(layer, shard, plan.training.loss_copies, get_loss_setup(plan))
    cp_method = plan.layer_settings(layer).context_method
    # DTensor computes a table's gradient for the whole vocabulary, then copies out its shard.
    is_table_sharded = parallelism.tensor > 1 and plan.has_dtensor_parameters
    table_grads = 1 + parallelism.tensor * is_table_sharded
    operator_memories = list(_iter_operator_memory(layer, shard, cp_method, logits, table_grads))
    loss = operator_memories.pop(0) if logits.temporaries else None
    total_wgrad_bytes = sum(operator_memory.wgrad_bytes for operator_memory in operator_memories)
    # Under autocast, each 16-bit gradient is replaced by its cast to fp32.
    upcast_factor = max(new_grad_bytes / total_wgrad_bytes, 1.0) if total_wgrad_bytes else 1.0
    retained_bytes, allocating_memories = 0.0, []
    for operator_memory in operator_memories:
        allocating_memories.append(
            operator_memory._replace(wgrad_bytes=retained_bytes + operator_memory.wgrad_bytes)
        )
        retained_bytes += upcast_factor * operator_memory.wgrad_bytes
    return _BackwardPeaks(
        loss,
        max(operator_memories, key=_net_bytes),
        max(allocating_memories, key=_net_bytes),
        total_wgrad_bytes,
        logits.forward_temporaries if _computes_loss_in_model(plan) else 0.0,
    )


def _computes_loss_in_model(plan: ResolvedPlan) -> bool:
    """Return whether the loss runs before the model returns, and FSDP frees its last buffer."""
    shape = plan.built_model.shape
    return shape is not None and shape.hf_implementation is not None


def _iter_operator_memory(
    layer: Layer, shard: ShardSpec, method: str, logits: LogitsMemory, table_grads: int
) -> Iterator[_OperatorBackwardMemory]:
    """Yield the memory of each operator of a layer, in backward order.

    `table_grads` is the peak of an embedding's backward pass, in units of its weight gradient.
    """
    is_block = layer.role == "block"
    residual_bytes = is_block * shard.dtype_bytes * shard.samples * layer.output_elements
    freed_bytes = 0.0
    operators = list(iter_operator_shards(layer, shard))
    for index, (operator, operator_shard) in enumerate(reversed(operators)):
        transient_bytes = activation_grad_bytes(operator, operator_shard, method)
        transient_bytes += residual_bytes / shard.sp_size
        wgrad_bytes = weight_grad_bytes(operator, operator_shard)
        if isinstance(operator, Embedding):
            num_params = count_operator_params(operator, operator_shard.tp_size)
            wgrad_bytes = operator_shard.dtype_bytes * num_params
            transient_bytes += (table_grads - 1) * wgrad_bytes
        if index == 0:
            transient_bytes += logits.temporaries
        else:
            transient_bytes = max(transient_bytes - logits.chunking_savings, 0.0)
        yield _OperatorBackwardMemory(freed_bytes, transient_bytes, wgrad_bytes)
        freed_bytes += operator.saved_bytes(operator_shard) + logits.extra_saved * (index == 0)


def _net_bytes(operator_memory: _OperatorBackwardMemory) -> Bytes:
    return (
        operator_memory.transient_bytes + operator_memory.wgrad_bytes - operator_memory.freed_bytes
    )
