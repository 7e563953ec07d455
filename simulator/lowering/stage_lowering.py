"""Lower each virtual stage to its per-micro-batch kernels and parameter counts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import reduce
from typing import NamedTuple

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer, Model
from rehearsal.models.records import record
from rehearsal.simulator.lowering.data_parallel.embedding_tables import shard_embedding_tables
from rehearsal.simulator.lowering.data_parallel.model_parallel_dense import (
    DenseChunks,
    build_dense_chunks,
    without_dense_layers,
)
from rehearsal.simulator.lowering.layers.context_parallel import ContextParallelOptions
from rehearsal.simulator.lowering.layers.fp8_amax_reduction import build_amax_all_reduces
from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses, build_layer_passes
from rehearsal.simulator.lowering.layers.library_calls import add_library_calls
from rehearsal.simulator.lowering.layers.offload import add_offload_copies
from rehearsal.simulator.lowering.layers.pass_options import PassOptions
from rehearsal.simulator.lowering.layers.per_layer_sharding import apply_layer_overrides
from rehearsal.simulator.lowering.layers.recompute_early_stop import uses_early_stop
from rehearsal.simulator.lowering.layers.shared_experts import overlap_shared_experts
from rehearsal.simulator.lowering.layers.split_backward import add_weight_recomputation
from rehearsal.simulator.lowering.layers.tensor_parallel import activation_all_gather
from rehearsal.simulator.lowering.library_parallelism import (
    resends_moe_tokens,
    without_unused_input_gradient,
)
from rehearsal.simulator.lowering.pipeline_sends import sends_activation_shards
from rehearsal.simulator.lowering.stage_partition import (
    ParamCounts,
    PipelineStage,
    count_local_params,
    partition_model,
    sum_by_zero_stage,
)
from rehearsal.simulator.planning.post_training.objectives import runs_reference_in_step
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.value_types import Recompute
from rehearsal.simulator.primitives.schedules.actions import PassKind
from rehearsal.simulator.primitives.workload import (
    HostTask,
    KernelSequence,
    MeasuredKernels,
    Phase,
    Repeat,
    SequenceItem,
)
from rehearsal.units import Bytes, Count, Seconds

_PASS_NAMES: dict[PassKind, str] = {
    "F": "forward",
    "B": "backward",
    "I": "input gradients",
    "W": "weight gradients",
}


def build_profiled_pass(plan: ResolvedPlan, stage: PipelineStage, kind: PassKind) -> KernelSequence:
    """Build a forward or backward pass from the profiled times in `plan.stage_times`.

    A rank's time is split evenly across its virtual stages. The slowdown factor
    `stage_times.slowest` is applied to the middle rank, because the plan names no rank.
    """
    stage_times = plan.stage_times
    assert stage_times is not None
    time_by_kind: dict[PassKind, Seconds] = {
        "F": stage_times.forward,
        "B": stage_times.backward_input + stage_times.backward_weight,
        "I": stage_times.backward_input,
        "W": stage_times.backward_weight,
    }
    parallelism = plan.parallelism
    pass_time = time_by_kind[kind] * parallelism.pipeline / parallelism.num_stages
    if parallelism.pipeline // 2 in parallelism.placement[stage.index]:
        pass_time *= stage_times.slowest
    sequence = _name_pass(stage, kind, ())
    return replace(sequence, items=(MeasuredKernels(sequence.name, pass_time),))


@record(eq=False)
class LoweredStage:
    """The work and the parameters of one virtual stage on one GPU.

    Fields:
        ranks: Pipeline ranks that hold the stage, each for its own micro-batches.
        sequences: The kernels of one micro-batch, by pass kind.
        forward_prologue, backward_prologue: Work that starts the pass, such as all-gathering a
            received tensor.
        layer_passes: `(passes, count)` for each group of consecutive identical layers.
        num_params, grad_bytes: Per tensor-parallel rank.
        num_expert_params: The expert-parallel subset of `num_params`.
        dense_chunks: The model-parallel dense layers after the stage, if any.
        reference: The same stage of a frozen model whose weights are all-gathered. The forward
            pass of an unsharded one is part of `forward_prologue`.
    """

    stage: PipelineStage
    ranks: tuple[int, ...]
    sequences: dict[PassKind, KernelSequence]
    forward_prologue: tuple[SequenceItem, ...]
    backward_prologue: tuple[SequenceItem, ...]
    layer_passes: tuple[tuple[LayerPasses, int], ...]
    num_params: Count
    grad_bytes: Bytes
    num_expert_params: Count
    params_by_zero_stage: Mapping[int, ParamCounts]
    dense_chunks: DenseChunks | None = None
    reference: ReferenceStage | None = None

    def prologue(self, kind: PassKind) -> tuple[SequenceItem, ...]:
        """Return the work before the first layer of a pass."""
        if kind == "W":
            return ()
        return self.forward_prologue if kind == "F" else self.backward_prologue

    def passes_per_layer(self) -> list[LayerPasses]:
        """Return the passes of each of `stage.layers`."""
        return [passes for passes, count in self.layer_passes for _ in range(count)]


class ReferenceStage(NamedTuple):
    """One virtual stage of a reference model or teacher, and the plan that it was lowered from."""

    plan: ResolvedPlan
    lowered: LoweredStage


def lower_stages(
    plan: ResolvedPlan, blocks_per_stage: tuple[int, ...] | None = None
) -> tuple[LoweredStage, ...]:
    """Lower every virtual stage of the model.

    `blocks_per_stage` overrides the plan's partition.
    """
    parallelism = plan.parallelism
    model = shard_embedding_tables(plan.built_model, parallelism.num_replicas)
    model = without_unused_input_gradient(plan, model)
    passes_by_layer = {
        layer: lower_layer(plan, layer, plan.timing_shard_spec) for layer in set(model.layers)
    }
    params_by_layer = {layer: count_local_params(plan, layer) for layer in passes_by_layer}
    dense_chunks = build_dense_chunks(plan)
    replicated_model = without_dense_layers(model, dense_chunks)
    receive_items = _build_receive_items(plan) if parallelism.num_stages > 1 else ()
    lowered_stages = []
    stage_cache: dict[tuple[tuple[Layer, ...], bool, bool], LoweredStage] = {}
    stages = partition_model(
        replicated_model, parallelism.num_stages, blocks_per_stage or parallelism.stages
    )
    for stage, ranks in zip(stages, parallelism.placement, strict=True):
        is_first, is_last = stage is stages[0], stage is stages[-1]
        cache_key = (stage.layers, is_first, is_last)
        # A profiled pass is not cloned, because its time depends on the stage's rank.
        if cache_key in stage_cache and plan.stage_times is None:
            lowered_stages.append(_clone_stage(stage_cache[cache_key], stage, ranks))
            continue
        layer_runs = stage.layer_runs()
        passes = tuple((passes_by_layer[layer], count) for layer, count in layer_runs)
        params_by_zero_stage = sum_by_zero_stage(
            (plan.layer_settings(layer).zero_stage, params_by_layer[layer].times(count))
            for layer, count in layer_runs
        )
        replicated_params = reduce(ParamCounts.plus, params_by_zero_stage.values(), ParamCounts())
        dense_params = ParamCounts(dense_chunks.num_params if dense_chunks else 0.0)
        forward_prologue: tuple[SequenceItem, ...] = (HostTask("batch and loss", "pass"),)
        if not is_first:
            forward_prologue = (*forward_prologue, *receive_items)
        backward_prologue = () if is_last else receive_items
        stage_cache[cache_key] = LoweredStage(
            stage,
            ranks,
            _build_pass_sequences(plan, stage, passes, forward_prologue, backward_prologue),
            forward_prologue,
            backward_prologue,
            passes,
            replicated_params.num_params + dense_params.num_params,
            # Model-parallel dense layers have no replicas, so their gradients are not reduced.
            plan.grad_dtype_bytes * replicated_params.num_params,
            replicated_params.num_expert_params,
            sum_by_zero_stage([*params_by_zero_stage.items(), (parallelism.zero, dense_params)]),
            dense_chunks,
        )
        lowered_stages.append(stage_cache[cache_key])
    if runs_reference_in_step(plan.training) and plan.stage_times is None:
        return _add_reference(plan, tuple(lowered_stages))
    return tuple(lowered_stages)


def _add_reference(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...]
) -> tuple[LoweredStage, ...]:
    """Start each stage's forward pass with the same stage of the reference model.

    The time is the same if the reference runs after the policy, or as a pipeline of its own.
    """
    reference_plan = derive_role_plan(plan, "reference")
    partition = match_partition(stages, reference_plan.built_model)
    is_sharded = plan.parallelism.zero == 3 and plan.parallelism.num_replicas > 1
    result = []
    for lowered, frozen in zip(stages, lower_stages(reference_plan, partition), strict=True):
        # Both models read the same batch, which is loaded once.
        prologue = frozen.forward_prologue[1:]
        if is_sharded:
            reference = ReferenceStage(reference_plan, replace(frozen, forward_prologue=prologue))
            result.append(replace(lowered, reference=reference))
            continue
        layers = (Repeat(passes.forward, count) for passes, count in frozen.layer_passes)
        prologue = (*lowered.forward_prologue, *prologue, *layers)
        forward = lowered.sequences["F"]
        items = (*prologue, *forward.items[len(lowered.forward_prologue) :])
        sequences = lowered.sequences.copy()
        sequences["F"] = replace(forward, items=items)
        result.append(replace(lowered, sequences=sequences, forward_prologue=prologue))
    return tuple(result)


def match_partition(stages: tuple[LoweredStage, ...], model: Model) -> tuple[int, ...]:
    """Return another model's blocks per stage: those of `stages`, or else an even split."""
    partition = tuple(
        sum(layer.role == "block" for layer in lowered.stage.layers) for lowered in stages
    )
    return partition if sum(partition) == model.num_blocks else model.even_partition(len(stages))


def _clone_stage(
    lowered: LoweredStage, stage: PipelineStage, ranks: tuple[int, ...]
) -> LoweredStage:
    """Copy `lowered` for another pipeline stage with the same layers, sharing its kernels."""
    sequences = {
        kind: _name_pass(stage, kind, sequence.items)
        for kind, sequence in lowered.sequences.items()
    }
    return replace(lowered, stage=stage, ranks=ranks, sequences=sequences)


def _build_pass_sequences(
    plan: ResolvedPlan,
    stage: PipelineStage,
    passes: tuple[tuple[LayerPasses, int], ...],
    forward_prologue: tuple[SequenceItem, ...],
    backward_prologue: tuple[SequenceItem, ...],
) -> dict[PassKind, KernelSequence]:
    """Build a stage's kernel sequence for each pass kind."""
    if plan.stage_times is not None:
        return {kind: build_profiled_pass(plan, stage, kind) for kind in _PASS_NAMES}
    forward_amax, backward_amax = build_amax_all_reduces(plan, stage)
    forward = [Repeat(layer.forward, count) for layer, count in passes]
    backward = [Repeat(layer.backward, count) for layer, count in reversed(passes)]
    dgrad = [Repeat(layer.backward_input, count) for layer, count in reversed(passes)]
    wgrad = [Repeat(layer.backward_weight, count) for layer, count in reversed(passes)]
    return {
        "F": _name_pass(stage, "F", (*forward_prologue, *forward, *forward_amax)),
        "B": _name_pass(stage, "B", (*backward_prologue, *backward, *backward_amax)),
        "I": _name_pass(stage, "I", (*backward_prologue, *dgrad, *backward_amax)),
        "W": _name_pass(stage, "W", tuple(wgrad)),
    }


def _name_pass(
    stage: PipelineStage, kind: PassKind, items: tuple[SequenceItem, ...]
) -> KernelSequence:
    """Wrap the kernels of a stage's pass in a named kernel sequence."""
    phase: Phase = "forward" if kind == "F" else "backward"
    return KernelSequence(f"{_PASS_NAMES[kind]} of stage {stage.index}", phase, items)


def lower_layer(
    plan: ResolvedPlan, layer: Layer, shard: ShardSpec, recompute: Recompute | None = None
) -> LayerPasses:
    """Build a layer's forward and backward kernels; `recompute` overrides the plan's mode."""
    parallelism = plan.parallelism
    settings = plan.layer_settings(layer)
    context_options = ContextParallelOptions(
        settings.context_method,
        is_balanced=parallelism.context_balanced,
        is_eager=plan.traits.uses_torch_cp,
        exchanges_states=plan.traits.uses_torch_cp,
        num_samples=1.0 if parallelism.context_balanced else _count_joined_samples(plan, shard),
    )
    is_transformers_tp = plan.uses_transformers_tp
    has_fp32_stream = is_transformers_tp and plan.model.kernels == "huggingface-autocast"
    options = PassOptions(
        parallelism.overlap_tensor,
        context_options,
        parallelism.async_tensor,
        plan.traits.uses_torch_tp,
        uses_early_stop(plan),
        parallelism.distribute_saved_activations,
        reduces_each_projection=is_transformers_tp,
        input_grad_ratio=get_dtype_bytes("fp32") / shard.dtype_bytes if has_fp32_stream else 1.0,
        gathers_logits=plan.training.loss_parallel is False and parallelism.tensor > 1,
        resends_tokens=resends_moe_tokens(plan),
    )
    shard = apply_layer_overrides(plan, layer, shard)
    recompute = recompute or settings.recompute
    passes = build_layer_passes(layer, shard, recompute, options)
    if plan.training.shared_expert_overlap and not parallelism.overlaps_passes:
        passes = replace(
            passes,
            forward=overlap_shared_experts(passes.forward),
            backward=overlap_shared_experts(passes.backward),
            backward_input=overlap_shared_experts(passes.backward_input),
        )
    passes = add_weight_recomputation(plan, layer, recompute, passes)
    passes = add_offload_copies(plan, layer, shard, passes)
    return add_library_calls(plan, layer, recompute, passes)


def _count_joined_samples(plan: ResolvedPlan, shard: ShardSpec) -> Count:
    """Return how many samples one sequence of the batch holds, weighted by their attention."""
    if plan.batch.padding not in {"none", "packed"}:
        return 1.0
    relative_length = shard.samples if plan.batch.padding == "none" else 1.0
    return max(relative_length / shard.attended_fraction, 1.0)


def _build_receive_items(plan: ResolvedPlan) -> tuple[SequenceItem, ...]:
    """Build the all-gather that reassembles a received activation.

    Under Megatron's scatter/gather optimization (arXiv:2104.04473, section 4.1), each TP rank
    receives only its shard. Sequence and spatial parallelism compute on shards, so they need no
    all-gather.
    """
    needs_gather = plan.parallelism.tensor > 1 and not plan.parallelism.sequence
    if not needs_gather or not sends_activation_shards(plan.parallelism, plan.traits):
        return ()
    if plan.built_model.smallest_spatial_output is not None:
        return ()
    block = plan.built_model.first_block
    elements = block.output_elements * plan.timing_shard_spec.samples
    return (activation_all_gather(plan.dtype_bytes * elements),)


def get_rank_stages(stages: tuple[LoweredStage, ...], rank: int) -> tuple[LoweredStage, ...]:
    """Return the virtual stages of one pipeline rank."""
    return tuple([lowered for lowered in stages if rank in lowered.ranks])


def get_stage_layers(stages: tuple[LoweredStage, ...]) -> tuple[tuple[Layer, ...], ...]:
    """Return each stage's layers as a hashable tuple, for use as a cache key."""
    return tuple([lowered.stage.layers for lowered in stages])


def distinct_layers(stages: tuple[LoweredStage, ...]) -> set[Layer]:
    """Return the set of layers in `stages`."""
    return set().union(*get_stage_layers(stages))


def count_params_by_zero_stage(stages: tuple[LoweredStage, ...]) -> dict[int, ParamCounts]:
    """Return the parameter counts of `stages`, grouped by ZeRO stage."""
    return sum_by_zero_stage(
        stage_and_counts
        for lowered in stages
        for stage_and_counts in lowered.params_by_zero_stage.items()
    )
