"""The memory of an evaluation between two steps: a forward pass without gradients.

It saves no activations, but its loss holds the logits of the whole evaluation batch. Liger fuses
the loss only in training, unless the trainer asks for it, and Unsloth always returns the logits.

Limits: the logits that `compute_metrics` collects and the KV cache of generation are not counted.

Source: transformers 5.27, `Trainer.prediction_step`; Liger 0.8, `skip_logits`; Unsloth,
`unsloth_prediction_step`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.model import Layer
from rehearsal.models.objective_heads import ObjectiveLoss, find_logits
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, distinct_layers
from rehearsal.simulator.memory.buffers import build_segment_table
from rehearsal.simulator.memory.lazy_gradients import frees_gradients
from rehearsal.simulator.memory.loss_memory import get_loss_setup
from rehearsal.simulator.memory.other_models import forward_only_bytes, objective_bytes_by_stage
from rehearsal.simulator.memory.pass_memory import MemorySnapshot
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.pricing.scheduled_plan import ScheduledPlan
from rehearsal.topologies.units import Bytes

_FP32_BYTES = 4.0


def find_evaluation_peak(
    job: ScheduledPlan, rank: int, stages: tuple[LoweredStage, ...]
) -> MemorySnapshot:
    """Return the peak of a pipeline rank. It gathers weights as its first forward passes do."""
    plan, size = job.resolved, job.resolved.batch.evaluation or 1
    batch = plan.batch.with_derived(micro=size, global_=size * plan.parallelism.data)
    evaluated = replace(plan, source=plan.source.model_copy(update={"batch": batch}))
    working = {layer: forward_only_bytes(evaluated, layer) for layer in distinct_layers(stages)}
    if (head := job.stages[-1].stage.layers[-1]) in working:
        working[head] += _loss_bytes(evaluated, head, job.stages)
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


def freed_gradient_bytes(plan: ResolvedPlan, stages: tuple[LoweredStage, ...]) -> Bytes:
    """Return at most how many bytes `zero_grad` frees. DDP's buckets and flat shards stay."""
    is_flat = plan.traits.keeps_gradient_partitions and plan.parallelism.zero == 3
    is_freed = frees_gradients(plan) and not is_flat
    return is_freed * plan.grad_dtype_bytes * sum(lowered.num_params for lowered in stages)


def _loss_bytes(plan: ResolvedPlan, head: Layer, stages: tuple[LoweredStage, ...]) -> Bytes:
    """Return what the logits and their copies add to the forward pass of a language model."""
    shape, shard, loss = plan.built_model.shape, plan.shard_spec, head.operators[-1]
    if shape is None or shape.is_classifier:
        return 0.0
    if isinstance(loss, ObjectiveLoss):  # the trainer runs the same code as in training
        held_bytes = objective_bytes_by_stage(plan, stages).get(len(stages) - 1, 0.0)
        return loss.saved_bytes(shard) + held_bytes
    tool = TOOLS.get(plan.training.tool or "")
    skips_logits = plan.model.kernels == "liger" and tool and tool.evaluates_with_liger_loss
    has_liger_loss = shape.has_liger and plan.model.loss_chunks is None
    # An unfused loss holds the logits, their fp32 cast and, unless chunked, the log-softmax.
    upcast_size = _FP32_BYTES + shard.dtype_bytes * (shard.dtype_bytes < _FP32_BYTES)
    if shape.has_fused_loss and (skips_logits or not has_liger_loss):
        size = shard.dtype_bytes / shape.loss_chunks
    elif shape.loss_chunks > 1 and not has_liger_loss:  # Transformers returns all logits
        size = upcast_size / (1 if shape.hf_implementation else shape.loss_chunks)
    else:
        size = upcast_size + _FP32_BYTES * shape.upcasts_logits
    linear = find_logits(head)
    columns = linear.out_features / (1 if get_loss_setup(plan).is_gathered else shard.tp_size)
    return size * shard.samples * linear.rows_per_sample * columns
