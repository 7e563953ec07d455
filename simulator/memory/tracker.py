"""Track a rank's GPU memory through the passes of its pipeline schedule.

A pass changes the memory equally for every micro-batch, so that is computed once. If a forward and
a backward pass overlap, counting the forward pass first gives an upper bound.

With `recompute_early` a stage saves only its input, and holds all activations once its backward
pass starts. A micro-batch that skips recomputation saves everything.

DeepSpeed's pipeline keeps a stage's output until the micro-batch's backward pass ends. Other
frameworks free it once it is sent.

Source: DeepSpeed, `runtime/pipe/engine.py`, `_exec_backward_pass`, as copied by others.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate
from operator import add

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.data_parallel.pass_buffers import PassSegment
from rehearsal.simulator.lowering.data_parallel.scheme_selection import DataParallelScheme
from rehearsal.simulator.lowering.early_recomputation import first_microbatch_skips_recompute
from rehearsal.simulator.lowering.layers.offload import weight_shard_bytes
from rehearsal.simulator.lowering.layers.per_layer_sharding import apply_layer_overrides
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, distinct_layers
from rehearsal.simulator.memory.layer_memory import LayerMemory, estimate_layer_memory
from rehearsal.simulator.memory.lazy_gradients import lazy_grad_bytes_by_layer
from rehearsal.simulator.memory.loss_memory import get_loss_setup
from rehearsal.simulator.memory.other_models import objective_bytes_by_stage
from rehearsal.simulator.memory.pass_memory import (
    LayerWithMemory,
    MemorySnapshot,
    PassMemoryChange,
    compute_pass_memory_change,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import PassKind, RankSchedule
from rehearsal.topologies.units import Bytes

OBJECTIVE_LAYER = "log-probabilities"
"""Where a peak is that the reference model or the loss of a post-training objective causes."""


def apply_offloading(plan: ResolvedPlan, layer: Layer, memory: LayerMemory) -> LayerMemory:
    """Return the GPU memory that a layer needs under the plan's offloading.

    During its backward pass, its own activations and the next layer's prefetched ones are on the
    GPU. The same holds for weights if no all-gather buffer holds them.
    """
    training = plan.training
    if training.offload_activations and layer.role == "block":
        memory = memory._replace(saved=0.0, recomputed=memory.recomputed + 2 * memory.saved)
    if training.offload_parameters and plan.parallelism.num_replicas == 1:
        weight_bytes = 2 * weight_shard_bytes(plan, layer)
        memory = memory._replace(
            activation_grads=memory.activation_grads + weight_bytes,
            backward_peak=memory.backward_peak + weight_bytes,
        )
    return memory


def estimate_memory_by_layer(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], recompute: str | None = None
) -> dict[Layer, LayerMemory]:
    """Return each layer's memory per micro-batch; `recompute` overrides the plan."""
    shard, parallelism = plan.shard_spec, plan.parallelism
    layers = distinct_layers(stages)
    loss = get_loss_setup(plan)
    memory_by_layer = {}
    for layer in layers:
        settings = plan.layer_settings(layer)
        memory = estimate_layer_memory(
            layer,
            apply_layer_overrides(plan, layer, shard),
            recompute or settings.recompute,
            loss_copies=plan.training.loss_copies,
            cp_method=settings.context_method,
            shards_saved_input=parallelism.recompute_divided,
            loss=loss,
        )
        memory_by_layer[layer] = apply_offloading(plan, layer, memory)
    return memory_by_layer


@dataclass(frozen=True, slots=True)
class MemoryTracker:
    """Accumulates the memory that a rank's passes allocate and free, to find the peak.

    Fields:
        memory_without_recompute: For micro-batches that skip recomputation; may be None.
        early_input_bytes: Each stage's saved input with `recompute_early`.
        retained_output_bytes: Each stage's output, if it is kept after the send.
        workspaces: Convolution workspace bytes.
        new_grad_bytes: The gradients that each layer's backward pass allocates.
        objective_bytes: What a reference model and the loss need after each stage's forward pass.
    """

    plan: ResolvedPlan
    scheme: DataParallelScheme
    stages: tuple[LoweredStage, ...]
    layer_memory: Mapping[Layer, LayerMemory]
    memory_without_recompute: Mapping[Layer, LayerMemory] | None
    early_input_bytes: Mapping[int, Bytes]
    retained_output_bytes: Mapping[int, Bytes]
    workspaces: Mapping[tuple[Layer, PassKind], Bytes]
    new_grad_bytes: Mapping[Layer, Bytes]
    objective_bytes: Mapping[int, Bytes]
    effect_cache: dict[tuple[object, ...], PassMemoryChange] = field(default_factory=dict)

    @classmethod
    def build(
        cls,
        plan: ResolvedPlan,
        scheme: DataParallelScheme,
        stages: tuple[LoweredStage, ...],
        workspaces: Mapping[tuple[Layer, PassKind], Bytes],
    ) -> MemoryTracker:
        """Estimate the memory of each layer of a plan, and return a tracker that uses it."""
        default_memory = estimate_memory_by_layer(plan, stages)
        is_early = plan.parallelism.recompute_early
        skips_first = first_microbatch_skips_recompute(plan)
        full_memory = (
            estimate_memory_by_layer(plan, stages, "none") if skips_first or is_early else None
        )
        retains_outputs = plan.traits.retains_stage_outputs
        input_bytes = _stage_input_bytes(plan, stages) if is_early or retains_outputs else {}
        early_inputs = input_bytes if is_early else {}
        layer_memory = full_memory if is_early and full_memory else default_memory
        # A stage's output is the next stage's input.
        output_bytes = {stage - 1: size for stage, size in input_bytes.items() if stage}
        retained_outputs = output_bytes if retains_outputs else {}
        new_grad_bytes = lazy_grad_bytes_by_layer(plan, stages)
        return cls(
            plan,
            scheme,
            stages,
            layer_memory,
            full_memory,
            early_inputs,
            retained_outputs,
            workspaces,
            new_grad_bytes,
            objective_bytes_by_stage(plan, stages),
        )

    def lazy_grad_bytes(self, rank_stages: tuple[LoweredStage, ...]) -> Bytes:
        """Return the bytes of a rank's gradients that the step allocates lazily."""
        if not self.new_grad_bytes:
            return 0.0
        return sum(
            self.new_grad_bytes.get(layer, 0.0)
            for lowered in rank_stages
            for layer in lowered.stage.layers
        )

    def find_peak_snapshot(
        self, rank_stages: tuple[LoweredStage, ...], rank_schedule: RankSchedule
    ) -> MemorySnapshot:
        """Return the memory in use at the first moment when a rank's passes need the most."""
        actions, distinct_segments, indices = self.scheme.pass_segments(rank_schedule, rank_stages)
        memory_changes = [
            self._get_memory_change(segment, skips_recompute=False) for segment in distinct_segments
        ]
        buffer_sizes = [segment.buffer_bytes for segment in distinct_segments]
        if first_microbatch_skips_recompute(self.plan):
            # Micro-batch 0 skips recomputation, so it indexes a second copy of the tables.
            memory_changes += [
                self._get_memory_change(segment, skips_recompute=True)
                for segment in distinct_segments
            ]
            buffer_sizes *= 2
            indices = [
                index + len(distinct_segments) * (action.microbatch == 0)
                for action, index in zip(actions, indices, strict=True)
            ]
        saved_deltas, snapshots, peak_sizes, new_grads = zip(*memory_changes, strict=True)
        saved_bytes = list(accumulate([saved_deltas[i] for i in indices], initial=0.0))
        resident_bytes = saved_bytes
        allocated_grads = [0.0] * len(saved_bytes)
        if self.new_grad_bytes:
            allocated_grads = list(accumulate([new_grads[i] for i in indices], initial=0.0))
            resident_bytes = list(map(add, saved_bytes, allocated_grads))
        total_bytes = [
            current_bytes + peak_sizes[i] + buffer_sizes[i]
            for current_bytes, i in zip(resident_bytes, indices, strict=False)
        ]
        peak_bytes, peak_index = _max_with_index(total_bytes)
        all_chunks = (lowered.dense_chunks for lowered in rank_stages if lowered.dense_chunks)
        dense_chunk_bytes = max((chunks.activation_bytes for chunks in all_chunks), default=0.0)
        if dense_chunk_bytes:
            dense_totals = [
                current_bytes + dense_chunk_bytes + buffer_sizes[i] if action.kind == "F" else 0.0
                for current_bytes, action, i in zip(saved_bytes[1:], actions, indices, strict=True)
            ]
            dense_peak, dense_index = _max_with_index(dense_totals)
            # On a tie, the earlier segment wins.
            if (dense_peak, -dense_index) > (peak_bytes, -peak_index):
                activations = saved_bytes[dense_index + 1] + dense_chunk_bytes
                buffer_bytes = buffer_sizes[indices[dense_index]]
                return MemorySnapshot(
                    activations, buffers=buffer_bytes, action=actions[dense_index]
                )
        if peak_bytes <= 0:
            return MemorySnapshot()
        segment_peak = snapshots[indices[peak_index]]
        return MemorySnapshot(
            activations=saved_bytes[peak_index] + segment_peak.activations,
            working=segment_peak.working,
            workspace=segment_peak.workspace,
            buffers=buffer_sizes[indices[peak_index]],
            action=actions[peak_index],
            layer=segment_peak.layer,
            gradients=allocated_grads[peak_index] + segment_peak.gradients,
        )

    def _get_memory_change(
        self, segment: PassSegment, *, skips_recompute: bool
    ) -> PassMemoryChange:
        """Return the cached net and peak memory change of a pass through a range of layers."""
        (stage, kind, _), layer_range, _, has_separate_wgrads, _ = segment
        layers = self.stages[stage].stage.layers
        last_index = len(layers) - 1
        first_layer, last_layer = layer_range or (0, last_index)
        segment_layers = layers[first_layer : last_layer + 1]
        early_input = None
        if self.early_input_bytes and not skips_recompute:
            early_input = self.early_input_bytes[stage] if last_layer == last_index else 0.0
        retained_output = self.retained_output_bytes.get(stage) if first_layer == 0 else None
        ends_forward = kind == "F" and last_layer == last_index
        objective_bytes = self.objective_bytes.get(stage) if ends_forward else None
        cache_key = (
            segment_layers,
            kind,
            has_separate_wgrads,
            skips_recompute,
            early_input,
            retained_output,
            objective_bytes,
        )
        memory_change = self.effect_cache.get(cache_key)
        if memory_change is None:
            memory_by_layer = self.layer_memory
            if skips_recompute and self.memory_without_recompute:
                memory_by_layer = self.memory_without_recompute
            entry_by_layer = {
                layer: LayerWithMemory(
                    layer, memory_by_layer[layer], self.new_grad_bytes.get(layer, 0.0)
                )
                for layer in set(segment_layers)
            }
            layer_memories = tuple(map(entry_by_layer.__getitem__, segment_layers))
            if early_input is not None:
                layer_memories = _merge_for_early_recompute(layer_memories, early_input)
            if retained_output is not None:
                layer_memories = (
                    _retained_output_entry(layer_memories[0].layer, retained_output),
                    *layer_memories,
                )
            if objective_bytes:
                layer_memories = (*layer_memories, _objective_entry(layers[-1], objective_bytes))
            memory_change = compute_pass_memory_change(
                layer_memories, kind, self.workspaces, has_separate_wgrads=has_separate_wgrads
            )
            self.effect_cache[cache_key] = memory_change
        return memory_change


def _merge_for_early_recompute(
    layer_memories: tuple[LayerWithMemory, ...], input_bytes: Bytes
) -> tuple[LayerWithMemory, ...]:
    """Merge layers into one that saves its input and is recomputed as a whole."""
    memories = [layer_memory.memory for layer_memory in layer_memories]
    stage_memory = LayerMemory(
        saved=input_bytes,
        recomputed=sum(memory.saved for memory in memories),
        saved_for_wgrad=sum(memory.saved_for_wgrad for memory in memories),
        activation_grads=max(memory.activation_grads for memory in memories),
        weight_grad=max(memory.weight_grad for memory in memories),
        backward_peak=max(memory.backward_peak for memory in memories),
    )
    new_grad_bytes = sum(layer_memory.new_grad_bytes for layer_memory in layer_memories)
    return (LayerWithMemory(layer_memories[-1].layer, stage_memory, new_grad_bytes),)


def _retained_output_entry(layer: Layer, size: Bytes) -> LayerWithMemory:
    """Model a stage output that stays allocated as an extra layer before the first one."""
    memory = LayerMemory(size, 0.0, 0.0, 0.0, 0.0, 0.0)  # only `saved`
    return LayerWithMemory(replace(layer, name="output"), memory)


def _objective_entry(layer: Layer, size: Bytes) -> LayerWithMemory:
    """Model the reference model and the loss as an extra layer that saves nothing."""
    memory = LayerMemory(0.0, 0.0, 0.0, 0.0, 0.0, 0.0, forward_peak=size)
    return LayerWithMemory(replace(layer, name=OBJECTIVE_LAYER), memory)


def _max_with_index(totals: list[Bytes]) -> tuple[Bytes, int]:
    """Return the maximum of `totals` and its first index."""
    maximum = max(totals, default=0.0)
    return maximum, totals.index(maximum) if totals else 0


def _stage_input_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> dict[int, Bytes]:
    """Return each stage's input bytes per micro-batch; 0 for the first stage."""
    shard = plan.shard_spec
    input_sizes = [0, *(lowered.stage.layers[-1].output_elements for lowered in stages[:-1])]
    return {
        stage: shard.dtype_bytes * shard.samples * num_elements / shard.sp_size
        for stage, num_elements in enumerate(input_sizes)
    }
