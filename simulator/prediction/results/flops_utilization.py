"""Model and hardware FLOPs utilization (MFU and HFU).

Both are relative to the peak of all devices in the plan's precision. If GEMMs run in formats with
different peaks (fp8), neither shows how well any one format is used.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from itertools import groupby

from rehearsal.models.attention_layers.attention_softmax import MaskedSoftmax
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.fine_tuning.objective_heads import find_tiled_logits
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer, Model
from rehearsal.simulator.lowering.layers.checkpoint_policy import (
    iter_recomputed_operators,
    select_recomputed_operators,
)
from rehearsal.simulator.lowering.layers.recompute_early_stop import (
    operators_until_early_stop,
    uses_early_stop,
)
from rehearsal.simulator.lowering.library_parallelism import without_unused_input_gradient
from rehearsal.simulator.planning.hardware.node_devices import mean_peak_flops
from rehearsal.simulator.planning.post_training.objectives import (
    Role,
    runs_reference_in_step,
    sequences_per_sample,
)
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.precision.low_precision import peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import (
    non_padding_work_fractions,
    samples_per_sequence,
)
from rehearsal.simulator.planning.sections.value_types import PER_OP_RECOMPUTE_MODES
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Count, Flop, Ratio, Seconds


def model_flop_utilization(job: ScheduledPlan, step_time: Seconds) -> Ratio:
    """Return the MFU: model FLOP/s, without recomputation, over the total peak.

    MFU = global batch · FLOP of a sample's forward and backward / (step time · devices · peak)

    Source: Chowdhery et al., PaLM, arXiv:2204.02311, appendix B.
    """
    return float(model_flop(job) / (step_time * peak_flop_rate(job)))


def hardware_flop_utilization(job: ScheduledPlan, step_time: Seconds) -> Ratio:
    """Return the HFU: executed FLOP/s over the total peak.

    HFU = (model FLOP + recomputed forward FLOP) / (step time · devices · peak)

    Convolutions count as GEMMs, whichever algorithm computes them.

    Source: Korthikanti et al., arXiv:2205.05198 (from memory).
    """
    return float(hardware_flop(job) / (step_time * peak_flop_rate(job)))


def peak_flop_rate(job: ScheduledPlan) -> float:
    """Return the total peak FLOP/s of all devices in the plan's precision."""
    plan = job.resolved
    if plan.simulates_workers:
        return plan.world_size * mean_peak_flops(plan.source)
    return plan.world_size * peak_flops(job.cluster.device, plan.training.precision)


def model_flop(job: ScheduledPlan) -> Flop:
    """Return the model FLOP of one step, with a reference model's and without padding."""
    plan = job.resolved
    flop = training_flop(plan)
    if runs_reference_in_step(plan.training):
        flop += forward_flop(plan, "reference")
    return _num_sequences(plan) * flop


def bound_gpu_time(plan: ResolvedPlan) -> Seconds:
    """Return the time that one GPU would need for a whole step at the mean peak FLOP/s."""
    flop = _num_sequences(plan) * training_flop(plan) * causal_flop_fraction(plan.built_model)
    if plan.simulates_workers:
        return flop / mean_peak_flops(plan.source)
    return flop / peak_flops(plan.built_cluster.device, plan.training.precision)


def count_step_tokens(plan: ResolvedPlan) -> Count:
    """Return the tokens of one step without padding, or its samples if they have no tokens."""
    model = plan.built_model
    token_fraction = non_padding_work_fractions(plan.batch, model).token_fraction
    return _num_sequences(plan) * (model.tokens_per_sample * token_fraction)


def training_flop(plan: ResolvedPlan) -> Flop:
    """Return the forward and backward FLOP of the trained model for an average sequence."""
    model = plan.built_model
    if plan.training.objective != "supervised":
        model = without_unused_input_gradient(plan, model)
    elif plan.batch.mean_length is None:
        return _sample_flop(model)
    return sum(
        count * (layer.forward_flop(shard) + layer.backward_flop(shard))
        for layer, count, shard in _iter_mean_work(plan, model)
    )


def forward_flop(plan: ResolvedPlan, role: Role) -> Flop:
    """Return the FLOP of one model's forward pass for an average sequence."""
    work = _iter_mean_work(plan, derive_role_plan(plan, role).built_model)
    return sum(count * layer.forward_flop(shard) for layer, count, shard in work)


def _iter_mean_work(plan: ResolvedPlan, model: Model) -> Iterator[tuple[Layer, int, ShardSpec]]:
    """Yield each distinct layer, its count, and its work for an average sequence."""
    token_fraction, attention_fraction = non_padding_work_fractions(plan.batch, plan.built_model)
    text = ShardSpec(samples=token_fraction, attended_fraction=attention_fraction)
    images = ShardSpec(samples=samples_per_sequence(plan.batch, plan.built_model))
    for layer, count in model.layer_counts.items():
        yield layer, count, images if layer.is_vision else text


def _num_sequences(plan: ResolvedPlan) -> int:
    return plan.batch.global_ * sequences_per_sample(plan.training)


@lru_cache(maxsize=64)
def _sample_flop(model: Model) -> Flop:
    """Return the forward and backward FLOP of one sample."""
    return model.forward_flop() + model.backward_flop()


def causal_flop_fraction(model: Model) -> Ratio:
    """Return the fraction of model FLOP left if causal attention counts half."""
    masked_flop = sum(count * _masked_flop(layer) for layer, count in model.layer_counts.items())
    return 1 - masked_flop / _sample_flop(model) if masked_flop else 1.0


def _masked_flop(layer: Layer) -> Flop:
    """Return the FLOP per sample above the diagonal of a layer's causal attention."""
    shard = ShardSpec(samples=1)
    flop = 0.0
    # A decoder layer can hold causal self-attention and unmasked cross-attention.
    for is_core, group in groupby(layer.operators, lambda op: op.is_core_attention):
        ops = list(group)
        if is_core and any(
            isinstance(op, FlashAttention | MaskedSoftmax) and op.is_causal for op in ops
        ):
            kernels = (
                kernel for op in ops for kernel in (*op.forward(shard), *op.backward_input(shard))
            )
            flop += sum(kernel.flop for kernel in kernels) / 2
    return flop


def hardware_flop(job: ScheduledPlan) -> Flop:
    """Return the FLOP of one step, including recomputed forward passes.

    For GPT with full recomputation this is 96 B s l h² (1 + s / 6h + V / 16lh), with global batch
    B, sequence length s, l layers, hidden size h and vocabulary size V.

    Source: Narayanan et al., arXiv:2104.04473, appendix.
    """
    plan = job.resolved
    model = job.model
    recomputed_flop = sum(
        count * _recomputed_flop(plan, layer) for layer, count in model.layer_counts.items()
    )
    if plan.batch.mean_length is not None:
        recomputed_flop *= training_flop(plan) / _sample_flop(model)
    return model_flop(job) + _num_sequences(plan) * recomputed_flop


def _recomputed_flop(plan: ResolvedPlan, layer: Layer) -> Flop:
    """Return the FLOP per sample that a layer recomputes in its backward pass."""
    recompute = plan.layer_settings(layer).recompute
    stops_early = uses_early_stop(plan)
    shard = ShardSpec(samples=1)
    if logits := find_tiled_logits(layer):
        return sum(kernel.flop for kernel in logits.forward(shard))
    if not layer.is_block or recompute == "none":
        return 0.0
    if recompute in PER_OP_RECOMPUTE_MODES:
        recomputed_ops = [op for op, _ in iter_recomputed_operators(layer, shard, recompute)]
    elif recompute == "selective":
        selected = select_recomputed_operators(layer, shard, early_stop=stops_early)
        recomputed_ops = [op for op, _ in selected]
    elif stops_early:
        recomputed_ops = list(operators_until_early_stop(layer.operators))
    else:
        recomputed_ops = list(layer.operators)
    return sum(kernel.flop for op in recomputed_ops for kernel in op.forward(shard))
