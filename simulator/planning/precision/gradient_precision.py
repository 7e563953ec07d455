"""Choose the gradient dtype for plans that do not set one."""

from __future__ import annotations

from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection


def resolve_gradient_precision(
    training: TrainingSection, batch: BatchSection, parallelism: ParallelismSection
) -> TrainingSection:
    """Default to fp32 gradients with gradient accumulation, DP or CP, and to bf16 otherwise.

    Applies only to bf16 plans with `framework = "megatron"` that name no library.
    """
    is_unset = "gradient_precision" not in training.model_fields_set
    if not (
        is_unset and training.traits.defaults_to_fp32_gradients and training.precision == "bf16"
    ):
        return training
    accumulates_gradients = parallelism.context > 1 or batch.global_ > batch.micro
    return training.with_derived(gradient_precision="fp32" if accumulates_gradients else "bf16")
