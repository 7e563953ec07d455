"""Describe a plan's post-training objective and its frozen model."""

from __future__ import annotations

from rehearsal.simulator.memory.other_models import reference_weight_bytes
from rehearsal.simulator.planning.post_training.objectives import (
    has_reference,
    other_reference_name,
    reference_shares_weights,
)
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.units import format_memory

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
        stages = partition_plan(plan).stages
        ranks = range(plan.parallelism.pipeline)
        size = max(reference_weight_bytes(plan, stages, rank) for rank in ranks)
        reference = f"{noun}: {name}, {format_memory(size)} of weights per GPU"
    return [f"{_LABELS[training.objective]}; {reference}"]
