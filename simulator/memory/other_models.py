"""The memory of a reference model or teacher, and of forward passes without gradients.

Such a pass saves nothing, so it needs only the tensors of its largest operator and, under FSDP, its
all-gathered units. TRL runs the reference after the policy's forward pass, while the policy's
activations and logits are live.

The reference is sharded like the policy under TP, PP, EP and ZeRO-3, and is otherwise replicated.

Limits: trainers that score the whole batch before the policy runs need less.

Source: TRL 1.20.0, `DPOTrainer._compute_loss`, `prepare_deepspeed` and `prepare_fsdp`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.fine_tuning.objective_heads import find_tiled_logits
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import get_unit_spans
from rehearsal.simulator.lowering.layers.offload import weight_shard_bytes
from rehearsal.simulator.lowering.layers.per_layer_sharding import (
    apply_layer_overrides,
    block_input_bytes,
)
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    count_params_by_zero_stage,
    distinct_layers,
    get_rank_stages,
)
from rehearsal.simulator.lowering.stage_partition import frozen_shard_bytes
from rehearsal.simulator.memory.buffers import build_segment_table
from rehearsal.simulator.memory.fsdp2_buffers import whole_reference_bytes
from rehearsal.simulator.memory.layer_memory import no_grad_peak_bytes
from rehearsal.simulator.memory.loss_memory import (
    evaluation_logits_bytes,
    get_loss_setup,
    objective_loss_bytes,
)
from rehearsal.simulator.memory.pass_memory import MemorySnapshot
from rehearsal.simulator.planning.post_training.objectives import (
    has_reference,
    reference_shares_weights,
    runs_reference_in_step,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Bytes


def reference_weight_bytes(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], rank: int
) -> Bytes:
    """Return the bytes of the reference's own weights on one GPU of a pipeline rank."""
    size = 0.0 if plan.training.offload_parameters else reference_shard_bytes(plan, stages, rank)
    if _is_trl_fsdp_copy(plan) and plan.parallelism.fsdp_version == 1 and plan.sharding:
        # FSDP1 would free the root unit only after a backward pass.
        root = (layer for layer in plan.built_model.layers if not layer.is_block)
        size += plan.dtype_bytes * sum(layer.parameters for layer in root)
    return size


def _is_trl_fsdp_copy(plan: ResolvedPlan) -> bool:
    """Return whether TRL loads the reference as it loads the policy, and wraps it in FSDP."""
    is_copy = plan.training.reference_model in {None, True, "copy"} and not plan.model.lora_rank
    return is_copy and plan.training.objective == "dpo" and plan.traits.gathers_whole_reference


def reference_shard_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...], rank: int) -> Bytes:
    """Return one GPU's shard of the reference's own weights, even if it is offloaded."""
    training = plan.training
    if not has_reference(training) or reference_shares_weights(plan.model, training):
        return 0.0
    reference_plan, reference_stages = get_role_stages(plan, stages, "reference")
    rank_stages = get_rank_stages(reference_stages, rank)
    sharding = plan.sharding
    num_params = 0.0
    for zero_stage, (total, experts) in count_params_by_zero_stage(rank_stages).items():
        if sharding and zero_stage == 3:
            num_params += (total - experts) / sharding.num_shards
            num_params += experts / sharding.num_expert_shards
        else:
            num_params += total
    is_as_policy = _is_cast(plan) or _is_trl_fsdp_copy(plan)
    dtype_bytes = plan.param_dtype_bytes if is_as_policy else plan.dtype_bytes
    layers = (layer for lowered in rank_stages for layer in lowered.stage.layers)
    frozen_bytes = sum(frozen_shard_bytes(reference_plan, layer, dtype_bytes) for layer in layers)
    return num_params * dtype_bytes + frozen_bytes


def uncast_head_bytes(plan: ResolvedPlan, rank_stages: tuple[LoweredStage, ...]) -> Bytes:
    """Return the part of autocast's weight cache that a tiled head, which casts tiles, lacks."""
    logits = _is_cast(plan) and find_tiled_logits(rank_stages[-1].stage.layers[-1])
    if not logits or plan.training.offload_parameters:
        return 0.0
    num_weights = logits.in_features * logits.out_features / plan.parallelism.tensor
    if plan.sharding and plan.sharding.zero_stage == 3:
        num_weights /= plan.sharding.num_shards
    return plan.dtype_bytes * num_weights


def _is_cast(plan: ResolvedPlan) -> bool:
    """Return whether the policy, and so its reference, has fp32 weights under autocast."""
    training = plan.training
    is_fp32 = training.parameter_precision == "fp32" and plan.model.lora_rank is None
    return training.autocast and is_fp32 and plan.dtype_bytes < 4


def objective_bytes_by_stage(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...]
) -> dict[int, Bytes]:
    """Return what the reference and the loss add to the saved activations of a forward pass."""
    if plan.training.objective == "supervised":
        return {}
    reference_bytes = [0.0] * len(stages)
    if runs_reference_in_step(plan.training):
        reference_plan, reference_stages = get_role_stages(plan, stages, "reference")
        is_shared = reference_shares_weights(plan.model, plan.training)
        for index, snapshot in enumerate(forward_only_peaks(reference_plan, reference_stages)):
            if is_shared:
                buffers = 0.0  # shared weights use the policy's all-gather buffers
            elif unit_bytes := whole_reference_bytes(plan):
                # A single unit is held twice: as the all-gather's output, and copied out of it.
                buffers = 2 * unit_bytes
            else:
                buffers = snapshot.buffers
            reference_bytes[index] = snapshot.working + buffers
    head = stages[-1].stage.layers[-1]
    held_bytes, peak_bytes = objective_loss_bytes(head, plan.shard_spec, get_loss_setup(plan))
    reference_bytes[-1] = held_bytes + max(peak_bytes, reference_bytes[-1])
    return dict(enumerate(reference_bytes))


def forward_only_peaks(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...]
) -> list[MemorySnapshot]:
    """Return each stage's transient memory at the peak of a forward pass without gradients."""
    working = {layer: _forward_only_bytes(plan, layer) for layer in distinct_layers(stages)}
    peaks = []
    for lowered in stages:
        buffers = _gathered_bytes_by_layer(plan, lowered)
        snapshots = (
            MemorySnapshot(working=working[layer], buffers=size, layer=layer.name)
            for layer, size in dict.fromkeys(zip(lowered.stage.layers, buffers, strict=True))
        )
        peaks.append(max(snapshots, key=lambda snapshot: snapshot.total, default=MemorySnapshot()))
    return peaks


def find_evaluation_peak(
    job: ScheduledPlan, rank: int, stages: tuple[LoweredStage, ...]
) -> MemorySnapshot:
    """Return a rank's peak in evaluation, which gathers weights as its first forward passes do."""
    plan = job.resolved
    # Find each layer's working memory at the evaluation batch size. No activations are saved.
    size = job.resolved.batch.evaluation or 1
    batch = plan.batch.with_derived(micro=size, global_=size * plan.parallelism.data)
    evaluated = replace(plan, source=plan.source.model_copy(update={"batch": batch}))
    working = {layer: _forward_only_bytes(evaluated, layer) for layer in distinct_layers(stages)}
    if (head := job.stages[-1].stage.layers[-1]) in working:
        working[head] += evaluation_logits_bytes(evaluated, head)
        working[head] += objective_bytes_by_stage(evaluated, job.stages).get(len(job.stages) - 1, 0)

    # Each segment of the first forward pass peaks in its largest layer, on top of its buffers.
    snapshots = []
    for segment in build_segment_table(plan, job.schedule[rank], stages).iter_segments():
        if segment.action.kind != "F" or segment.action.microbatch > 0:
            continue
        layers = job.stages[segment.action.stage].stage.layers
        first, last = segment.layer_range or (0, len(layers) - 1)
        layer = max(layers[first : last + 1], key=working.__getitem__)
        live = segment.live_buffers
        buffers = live.during_compute if live else segment.buffer_bytes
        snapshots.append(MemorySnapshot(working=working[layer], buffers=buffers, layer=layer.name))
    return max(snapshots, key=lambda snapshot: snapshot.total)


def _forward_only_bytes(plan: ResolvedPlan, layer: Layer) -> Bytes:
    """Return the tensors that are live while a layer's largest operator runs."""
    shape = plan.built_model.shape
    shard = apply_layer_overrides(plan, layer, plan.shard_spec)
    cp_method = plan.layer_settings(layer).context_method
    if shape is None or layer.is_vision:
        return no_grad_peak_bytes(layer, shard, cp_method, block_input_bytes(layer, shard))
    stream_bytes = 4.0 if shape.kernels == "huggingface-autocast" else shard.dtype_bytes
    hidden_bytes = stream_bytes * shard.samples * shape.sequence_length * shape.hidden
    hidden_bytes /= shard.sp_size
    if layer.role == "head":
        return hidden_bytes + objective_loss_bytes(layer, shard, get_loss_setup(plan))[1]
    return no_grad_peak_bytes(layer, shard, cp_method, hidden_bytes)


def _gathered_bytes_by_layer(plan: ResolvedPlan, lowered: LoweredStage) -> list[Bytes]:
    """Return the unsharded weights while each layer runs: the root, its unit and the next."""
    sharding = plan.sharding
    layers = lowered.stage.layers
    if sharding is None or sharding.zero_stage < 3:
        is_copied = plan.training.offload_parameters
        return [2 * weight_shard_bytes(plan, layer) if is_copied else 0.0 for layer in layers]
    spans = get_unit_spans(plan, sharding, (lowered,))[lowered.stage.index]
    root = next((span.unit.num_gathered_params for span in spans if span.unit.is_root), 0.0)
    sizes = [0.0 if span.unit.is_root else span.unit.num_gathered_params for span in spans]
    gathered = []
    for index, span in enumerate(spans):
        num_params = root + sum(sizes[index : index + 1 + sharding.prefetch])
        num_layers = span.last_layer + 1 - span.first_layer
        gathered += [sharding.param_dtype_bytes * num_params] * num_layers
    return gathered
