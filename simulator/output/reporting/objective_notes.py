"""Describe a plan's post-training objective, and what its prediction assumes."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.models.objective_heads import find_tiled_logits
from rehearsal.simulator.memory.other_models import reference_weight_bytes
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.objectives import (
    has_reference,
    is_reinforcement_learning,
    other_reference_name,
    reference_shares_weights,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.role_plans import derive_role_plan
from rehearsal.simulator.prediction.step.job import partition_plan
from rehearsal.topologies.units import format_memory

_LABELS = {
    "dpo": "DPO on pairs (a sample is two sequences)",
    "distillation": "distillation",
    "grpo": "GRPO",
    "ppo": "PPO with a critic of the same size",
}


def describe_objective(plan: ResolvedPlan) -> list[str]:
    """Return the heading's line on the objective and its frozen model; none if it is supervised."""
    training = plan.training
    if training.objective == "supervised":
        return []
    if plan.built_model.shape and plan.built_model.shape.is_classifier:
        return ["reward model on pairs (a sample is two sequences)"]
    noun = "teacher" if training.objective == "distillation" else "reference model"
    if training.reference_model == "precomputed":
        reference = f"the {noun}'s outputs are precomputed"
    elif not has_reference(training):
        reference = f"no {noun}"
    elif reference_shares_weights(plan.model, training):
        reference = f"{noun}: the base weights without adapters"
    else:
        name = "a frozen copy"
        if other_reference_name(training):
            name = derive_role_plan(plan, "reference").built_model.name
        stages, ranks = partition_plan(plan).stages, range(plan.parallelism.pipeline)
        size = max(reference_weight_bytes(plan, stages, rank) for rank in ranks)
        reference = f"{noun}: {name}, {format_memory(size)} of weights per GPU"
    return [f"{_LABELS[training.objective]}; {reference}"]


def iter_objective_assumptions(plan: ResolvedPlan) -> Iterator[str]:
    """Yield what the prediction assumes about the trainer of DPO or distillation."""
    training, shape = plan.training, plan.built_model.shape
    if training.objective == "supervised" or is_reinforcement_learning(training) or shape is None:
        return
    is_tiled = find_tiled_logits(plan.built_model.layers[-1]) is not None
    if (
        shape.hf_implementation
        and plan.model.fused_loss is None
        and not (is_tiled or shape.is_classifier)
    ):
        yield "the loss holds all logits, as in TRL until 1.14 (later: model.fused_loss = true)"
    is_fsdp2 = plan.parallelism.zero == 3 and plan.parallelism.fsdp_version == 2
    is_separate = has_reference(training) and not reference_shares_weights(plan.model, training)
    is_trl = training.traits.gathers_whole_reference and training.objective == "dpo"
    if is_trl and is_fsdp2 and is_separate and plan.parallelism.num_replicas > 1:
        model = derive_role_plan(plan, "reference").built_model
        size = get_dtype_bytes(training.precision) * model.parameters / plan.parallelism.tensor
        yield (
            "the reference is all-gathered layer by layer; TRL under FSDP2 gathers it whole,"
            f" which takes {format_memory(size)} more"
        )
