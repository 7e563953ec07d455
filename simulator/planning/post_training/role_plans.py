"""Derive the plans of a job's reference model and critic, and of the policy's scoring pass.

Each has the policy's GPUs, layout and batch, and no further models of its own.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.model_setup.model_customization import (
    build_customized_model,
    with_role_head,
)
from rehearsal.simulator.planning.post_training.objectives import (
    Role,
    build_reference_section,
    other_reference_name,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


def derive_role_plan(plan: ResolvedPlan, role: Role) -> ResolvedPlan:
    """Return the plan that runs one model of a job alone.

    Only the critic's plan trains. The policy's computes log-probabilities and their entropy.
    """
    section = plan.model
    training = plan.training
    parallelism = plan.parallelism
    if role == "reference":
        section = build_reference_section(section, training)
        if other_reference_name(training):  # per-layer settings are written for the policy
            parallelism = parallelism.with_derived(layers=(), recompute_modules=None)
    model = plan.built_model
    if section is not plan.model:
        model = build_customized_model(section, training, parallelism, plan.cluster.device)
    model = with_role_head(model, training, role)
    training = training.with_derived(
        objective="dpo" if training.objective == "dpo" else "supervised",  # keeps the pairs
        reference_model=False,
        offload_activations=training.offload_activations and role == "critic",
    )
    if role != "critic":  # without gradients, checkpointing does nothing
        parallelism = parallelism.with_derived(recompute="none")
    sections = {"model": section, "training": training, "parallelism": parallelism}
    return replace(plan, source=plan.source.model_copy(update=sections), built_model=model)
