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

from collections.abc import Hashable, Mapping
from dataclasses import replace
from itertools import accumulate
from operator import add

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.early_recomputation import first_microbatch_skips_recompute
from rehearsal.simulator.lowering.layers.per_layer_sharding import (
    block_input_bytes,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, distinct_layers
from rehearsal.simulator.memory.buffers import build_segment_table
from rehearsal.simulator.memory.layer_memory import (
    LayerMemory,
    get_layer_memory,
)
from rehearsal.simulator.memory.lazy_gradients import lazy_grad_bytes_by_layer
from rehearsal.simulator.memory.other_models import objective_bytes_by_stage
from rehearsal.simulator.memory.pass_buffers import PassSegment
from rehearsal.simulator.memory.pass_memory import (
    LayerWithMemory,
    MemorySnapshot,
    PassMemoryChange,
    compute_pass_memory_change,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import PassKind, RankSchedule
from rehearsal.units import Bytes

OBJECTIVE_LAYER = "log-probabilities"
"""Where a peak is that the reference model or the loss of a post-training objective causes."""


def estimate_memory_by_layer(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], recompute: str | None = None
) -> dict[Layer, LayerMemory]:
    """Return each layer's memory per micro-batch; `recompute` overrides the plan."""
    return {layer: get_layer_memory(plan, layer, recompute) for layer in distinct_layers(stages)}


class MemoryTracker:
    """Accumulates the memory that a rank's passes allocate and free, to find the peak.

    Fields:
        layer_memory: Each layer's memory per micro-batch.
        early_input_bytes: Each stage's saved input with `recompute_early`.
        retained_output_bytes: Each stage's output, if it is kept after the send.
        new_grad_bytes: The gradients that each layer's backward pass allocates.
        objective_bytes: What a reference model and the loss need after each stage's forward pass.
    """

    def __init__(
        self,
        plan: ResolvedPlan,
        stages: tuple[LoweredStage, ...],
        workspaces: Mapping[tuple[Layer, PassKind], Bytes],
    ) -> None:
        """Estimate the memory of each layer. `workspaces` are those of its convolutions."""
        self.plan = plan
        self.stages = stages
        self._workspaces = workspaces
        is_early = plan.parallelism.recompute_early
        self.layer_memory = estimate_memory_by_layer(plan, stages, "none" if is_early else None)
        self._memory_without_recompute = {}
        if first_microbatch_skips_recompute(plan):
            self._memory_without_recompute = estimate_memory_by_layer(plan, stages, "none")
        # A stage's output is the next stage's input.
        last_layers = (lowered.stage.layers[-1] for lowered in stages[:-1])
        outputs = [block_input_bytes(layer, plan.shard_spec) for layer in last_layers]
        self.early_input_bytes = [0.0, *outputs] if is_early else []
        self.retained_output_bytes = (
            dict(enumerate(outputs)) if plan.traits.retains_stage_outputs else {}
        )
        self.new_grad_bytes = lazy_grad_bytes_by_layer(plan, stages)
        self.objective_bytes = objective_bytes_by_stage(plan, stages)
        self._memory_changes: dict[Hashable, PassMemoryChange] = {}

    def find_peak_snapshot(
        self, rank_stages: tuple[LoweredStage, ...], rank_schedule: RankSchedule
    ) -> MemorySnapshot:
        """Return the memory in use at the first moment when a rank's passes need the most.

        Overlapped passes of one stage alternate layer by layer, so the backward pass frees what the
        forward pass allocates. They need one layer more than sequential passes.
        """
        parallelism = self.plan.parallelism
        is_paired = parallelism.num_stages == 1 and parallelism.overlaps_passes
        if not is_paired or self.plan.num_microbatches == 1:
            return self._follow_schedule(rank_stages, rank_schedule)
        unpaired = tuple(sorted(rank_schedule, key=lambda action: action.microbatch))
        snapshot = self._follow_schedule(rank_stages, unpaired)
        blocks = (layer for layer in self.layer_memory if layer.role == "block")
        block_bytes = max(get_layer_memory(self.plan, layer).saved for layer in blocks)
        return snapshot._replace(activations=snapshot.activations + block_bytes)

    def _follow_schedule(
        self, rank_stages: tuple[LoweredStage, ...], rank_schedule: RankSchedule
    ) -> MemorySnapshot:
        """Return the first peak of passes that run one after the other."""
        table = build_segment_table(self.plan, rank_schedule, rank_stages)
        actions, distinct_segments, indices = table
        memory_changes = [
            self._get_memory_change(segment, skips_recompute=False) for segment in distinct_segments
        ]
        buffer_sizes = [segment.buffer_bytes for segment in distinct_segments]
        if self._memory_without_recompute:
            # Micro-batch 0 skips recomputation, so it indexes a second copy of the tables.
            memory_changes += [
                self._get_memory_change(segment, skips_recompute=True)
                for segment in distinct_segments
            ]
            buffer_sizes *= 2
            indices = [
                index + len(distinct_segments) if action.microbatch == 0 else index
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
        peak_bytes = max(total_bytes)
        peak_index = total_bytes.index(peak_bytes)
        all_chunks = (lowered.dense_chunks for lowered in rank_stages if lowered.dense_chunks)
        dense_chunk_bytes = max((chunks.activation_bytes for chunks in all_chunks), default=0.0)
        if dense_chunk_bytes:
            dense_totals = [
                current_bytes + dense_chunk_bytes + buffer_sizes[i] if action.kind == "F" else 0.0
                for current_bytes, action, i in zip(saved_bytes[1:], actions, indices, strict=True)
            ]
            dense_peak = max(dense_totals)
            dense_index = dense_totals.index(dense_peak)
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
        if cache_key in self._memory_changes:
            return self._memory_changes[cache_key]
        memory_by_layer = self._memory_without_recompute if skips_recompute else self.layer_memory
        entry_by_layer = {
            layer: LayerWithMemory(
                layer, memory_by_layer[layer], self.new_grad_bytes.get(layer, 0.0)
            )
            for layer in set(segment_layers)
        }
        entries = [entry_by_layer[layer] for layer in segment_layers]
        if early_input is not None:
            entries = [_merge_for_early_recompute(entries, early_input)]
        if retained_output is not None:  # like an extra first layer that only saves it
            output = replace(layers[0], name="output")
            entries.insert(0, LayerWithMemory(output, LayerMemory(saved=retained_output)))
        if objective_bytes:  # like an extra last layer that saves nothing
            objective = replace(layers[-1], name=OBJECTIVE_LAYER)
            entries.append(LayerWithMemory(objective, LayerMemory(forward_peak=objective_bytes)))
        self._memory_changes[cache_key] = change = compute_pass_memory_change(
            entries, kind, self._workspaces, has_separate_wgrads=has_separate_wgrads
        )
        return change


def _merge_for_early_recompute(
    entries: list[LayerWithMemory], input_bytes: Bytes
) -> LayerWithMemory:
    """Merge layers into one that saves its input and is recomputed as a whole."""
    memories = [entry.memory for entry in entries]
    stage_memory = LayerMemory(
        saved=input_bytes,
        recomputed=sum(memory.saved for memory in memories),
        saved_for_wgrad=sum(memory.saved_for_wgrad for memory in memories),
        activation_grads=max(memory.activation_grads for memory in memories),
        weight_grad=max(memory.weight_grad for memory in memories),
        backward_peak=max(memory.backward_peak for memory in memories),
    )
    new_grad_bytes = sum(entry.new_grad_bytes for entry in entries)
    return LayerWithMemory(entries[-1].layer, stage_memory, new_grad_bytes)
