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

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Embedding
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    count_stored_padding,
)
from rehearsal.simulator.lowering.layers.expert_parallel import iter_operator_shards
from rehearsal.simulator.lowering.layers.per_layer_sharding import (
    apply_layer_overrides,
    block_input_bytes,
)
from rehearsal.simulator.lowering.library_parallelism import is_fsdp_block
from rehearsal.simulator.lowering.stage_partition import count_layer_params, count_operator_params
from rehearsal.simulator.memory.buffers import build_segment_table
from rehearsal.simulator.memory.fsdp2_buffers import (
    accumulates_in_place,
    is_captured_fsdp,
    runs_torch_fsdp,
)
from rehearsal.simulator.memory.layer_memory import (
    activation_grad_bytes,
    block_forward_peak_bytes,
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
from rehearsal.simulator.memory.pass_memory import MemorySnapshot, saved_bytes_change
from rehearsal.simulator.memory.tracker import OBJECTIVE_LAYER, MemoryTracker
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import RankSchedule
from rehearsal.units import Bytes

_XLA_GATHERED_MATRICES = 3
"""XLA holds three gathered matrices: the weight in use, the next one and a gradient."""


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

    @property
    def net_bytes(self) -> Bytes:
        """The memory on top of the layer's saved activations."""
        return self.transient_bytes + self.wgrad_bytes - self.freed_bytes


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


def list_live_snapshots(
    tracker: MemoryTracker, rank_schedule: RankSchedule
) -> tuple[list[MemorySnapshot], Bytes]:
    """Return the live tensors wherever they can peak, and the lazily allocated gradient bytes."""
    new_grad_bytes = _new_grad_bytes_by_layer(tracker)
    segments = build_segment_table(tracker.plan, rank_schedule, tracker.stages).iter_segments()
    if is_captured_fsdp(tracker.plan):
        microbatch = rank_schedule[-1].microbatch  # no earlier one needs more
        segments = (segment for segment in segments if segment.action.microbatch == microbatch)
        snapshots = _iter_captured_snapshots(tracker, segments, new_grad_bytes)
    else:
        snapshots = _iter_snapshots(tracker, segments, new_grad_bytes)
    lazy_grad_bytes = sum_layer_bytes(new_grad_bytes, tracker.stages)
    return list(snapshots), lazy_grad_bytes


def _iter_captured_snapshots(
    tracker: MemoryTracker, segments: Iterable[PassSegment], new_grad_bytes: Mapping[Layer, Bytes]
) -> Iterator[MemorySnapshot]:
    """Yield the live memory of a captured model under FSDP2, from its layers' measured peaks.

    The root unit's unsharded gradients live until the pass ends.
    """
    plan = tracker.plan
    layers = tracker.stages[0].stage.layers
    tp_size = plan.parallelism.tensor
    ep_size = plan.parallelism.expert
    output_sizes = [block_input_bytes(layer, plan.shard_spec) for layer in layers]
    saved_bytes = root_grads = grad_shards = 0.0

    def snapshot(working: Bytes, buffer_bytes: Bytes) -> MemorySnapshot:
        buffer_bytes += root_grads
        return MemorySnapshot(
            saved_bytes, working, 0.0, buffer_bytes, action, layer.name, grad_shards
        )

    for action, layer_range, _, has_separate_wgrads, buffers in segments:
        assert buffers
        first_layer, last_layer = layer_range or (0, len(layers) - 1)
        indices = range(first_layer, last_layer + 1)
        if action.kind != "F":
            indices = indices[::-1]
        for index in indices:
            layer = layers[index]
            memory = tracker.layer_memory[layer]
            measurements = layer.measurements
            assert measurements
            if action.kind == "F":
                yield snapshot(0.0, buffers.during_copy_out)
                yield snapshot(memory.forward_peak, buffers.during_compute)
                saved_bytes += memory.saved
                continue
            if measurements.has_backward:
                yield snapshot(output_sizes[index], buffers.during_copy_out)
                working = memory.recomputed + (memory.allocating_peak or 0.0)
                yield snapshot(working, buffers.during_compute)
            saved_bytes += saved_bytes_change(memory, action.kind)
            if not has_separate_wgrads:  # the unit is reduced, and its buffers hold its gradients
                if not is_fsdp_block(plan, layer):
                    root_grads = 0.0
                yield snapshot(output_sizes[index - 1] if index else 0.0, buffers.during_reduce)
                grad_shards += new_grad_bytes.get(layer, 0.0)
            elif not is_fsdp_block(plan, layer):
                num_params = count_layer_params(layer, tp_size, ep_size, is_tied_copy=False)
                root_grads += plan.dtype_bytes * num_params


def _iter_snapshots(
    tracker: MemoryTracker, segments: Iterable[PassSegment], new_grad_bytes: Mapping[Layer, Bytes]
) -> Iterator[MemorySnapshot]:
    """Yield the live memory wherever it can peak, following backward passes by operator."""
    plan = tracker.plan
    memory_by_layer = tracker.layer_memory
    layers = tracker.stages[0].stage.layers
    peaks_by_layer = {
        layer: _backward_peaks(plan, layer, new_grad_bytes.get(layer, 0.0))
        for layer in memory_by_layer
    }
    forward_peaks = _forward_peaks_by_layer(tracker)
    max_buffer_bytes = _max_buffer_bytes(plan, layers)
    # The output of the previous layer, or its gradient, waits while a unit is all-gathered.
    hidden_bytes = block_input_bytes(layers[0], plan.shard_spec)
    saved_bytes = allocated_grads = pending_tied_grads = 0.0
    for segment in segments:
        first_layer, last_layer = segment.layer_range or (0, len(layers) - 1)
        sizes = segment.live_buffers or (segment.buffer_bytes,) * 3
        buffers = LiveBuffers(*(min(size, max_buffer_bytes) for size in sizes))
        is_forward = segment.action.kind == "F"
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
                if working := forward_peaks[layer]:
                    yield snapshot._replace(
                        activations=saved_bytes, working=working, layer=layer.name
                    )
                saved_bytes += memory.saved
                if working := peaks_by_layer[layer].loss_forward_bytes:
                    yield snapshot._replace(
                        activations=saved_bytes, working=working, layer=layer.name
                    )
            if tracker.objective_bytes and last_layer == len(layers) - 1:
                working = tracker.objective_bytes[0]  # a reference model or post-training loss
                yield snapshot._replace(
                    activations=saved_bytes, working=working, layer=OBJECTIVE_LAYER
                )
            continue
        has_grads = segment.action.microbatch > 0 and accumulates_in_place(plan)
        for layer in reversed(layers[first_layer : last_layer + 1]):
            memory = memory_by_layer[layer]
            peaks = peaks_by_layer[layer]
            keeps_grads = layer in new_grad_bytes or not (segment.has_separate_wgrads or has_grads)
            # Autograd adds the two gradients of a tied table into a third tensor.
            is_table = layer.role == "embedding" and not (layer.measurements or layer.is_vision)
            tied_sum_bytes = pending_tied_grads if is_table else 0.0
            for peak, buffer_bytes in (
                (peaks.loss, buffers.before_prefetch),
                (peaks.allocating if keeps_grads else peaks.accumulating, buffers.during_compute),
            ):
                if peak:
                    yield MemorySnapshot(
                        activations=saved_bytes + memory.recomputed - peak.freed_bytes,
                        working=peak.transient_bytes + peak.wgrad_bytes + tied_sum_bytes,
                        buffers=buffer_bytes + pending_tied_grads,
                        action=segment.action,
                        layer=layer.name,
                        gradients=allocated_grads,
                    )
            saved_bytes -= memory.saved
            allocated_grads += new_grad_bytes.get(layer, 0.0)
            if layer.tied_to:  # its gradient waits for that of the embedding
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


def _forward_peaks_by_layer(tracker: MemoryTracker) -> dict[Layer, Bytes]:
    """Return the peak of each layer's forward pass; 0 where its backward pass needs more.

    Without resharding, FSDP2 holds an all-gather buffer only in the forward pass. A frozen block
    has no weight gradients that would outweigh it in the backward pass.
    """
    plan = tracker.plan
    is_gathered_once = runs_torch_fsdp(plan) and not plan.parallelism.reshard
    peaks = {}
    for layer, memory in tracker.layer_memory.items():
        peaks[layer] = memory.forward_peak  # measured in a capture, or without a backward pass
        if is_gathered_once and layer.is_block and not memory.forward_peak:
            peaks[layer] = block_forward_peak_bytes(layer, plan.shard_spec, memory.saved)
    return peaks


def _max_buffer_bytes(plan: ResolvedPlan, layers: tuple[Layer, ...]) -> Bytes:
    """Return the upper bound on the ZeRO-3 buffers, which is finite only for XLA."""
    parallelism = plan.parallelism
    if plan.model.kernels != "xla" or parallelism.zero != 3 or not parallelism.reshard:
        return float("inf")
    sizes = (
        count_operator_params(operator, parallelism.tensor, parallelism.ep_replicas)
        / (2 if operator.name.endswith("gate up") else 1)  # two fused matrices
        for layer in set(layers)
        if layer.is_block
        for operator in layer.operators
    )
    return _XLA_GATHERED_MATRICES * plan.dtype_bytes * max(sizes, default=0.0)


def _new_grad_bytes_by_layer(tracker: MemoryTracker) -> Mapping[Layer, Bytes]:
    """Return the gradient bytes, sharded or not, that each layer allocates."""
    plan = tracker.plan
    parallelism = tracker.plan.parallelism
    is_one_pass = frees_gradients(plan) and plan.num_microbatches == 1
    if tracker.new_grad_bytes:  # which omit a tied table, as the tracker holds it throughout
        table = tracker.stages[0].stage.layers[0]
        num_params = count_layer_params(table, parallelism.tensor, 1, is_tied_copy=False)
        return {table: plan.grad_dtype_bytes * num_params, **tracker.new_grad_bytes}
    has_partitions = plan.traits.keeps_gradient_partitions
    if not is_one_pass or parallelism.zero != 3 or parallelism.layers or has_partitions:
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
    if not layer.has_backward:
        nothing = _OperatorBackwardMemory(0.0, 0.0, 0.0)
        return _BackwardPeaks(None, nothing, nothing, 0.0)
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
    table_grads = 1 + parallelism.tensor if is_table_sharded else 1
    accumulating_peaks = list(_iter_operator_memory(layer, shard, cp_method, logits, table_grads))
    loss = accumulating_peaks.pop(0) if logits.temporaries else None
    total_wgrad_bytes = sum(peak.wgrad_bytes for peak in accumulating_peaks)
    # Under autocast, each 16-bit gradient is replaced by its cast to fp32.
    upcast_factor = max(new_grad_bytes / total_wgrad_bytes, 1.0) if total_wgrad_bytes else 1.0
    retained_bytes = 0.0
    allocating_peaks = []
    for peak in accumulating_peaks:
        allocating_peaks.append(peak._replace(wgrad_bytes=retained_bytes + peak.wgrad_bytes))
        retained_bytes += upcast_factor * peak.wgrad_bytes
    # Transformers computes the loss before the model returns and FSDP frees its last buffer.
    shape = plan.built_model.shape
    return _BackwardPeaks(
        loss,
        max(accumulating_peaks, key=lambda peak: peak.net_bytes),
        max(allocating_peaks, key=lambda peak: peak.net_bytes),
        total_wgrad_bytes,
        logits.forward_temporaries if shape and shape.hf_implementation else 0.0,
    )


def _iter_operator_memory(
    layer: Layer, shard: ShardSpec, method: str, logits: LogitsMemory, table_grads: int
) -> Iterator[_OperatorBackwardMemory]:
    """Yield the memory of each operator of a layer, in backward order.

    `table_grads` is the peak of an embedding's backward pass, in units of its weight gradient.
    """
    residual_bytes = 0.0
    if layer.is_block:
        residual_bytes = shard.dtype_bytes * shard.samples * layer.output_elements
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
        saved_bytes = operator.saved_bytes(operator_shard)
        if index == 0:
            saved_bytes += logits.extra_saved
        freed_bytes += saved_bytes
