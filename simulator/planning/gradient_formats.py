"""Number formats of gradients that nothing is added to."""

from __future__ import annotations

from rehearsal.simulator.planning.tables.index import (
    BatchSection,
    ParallelismSection,
    TrainingSection,
)


def settled_formats(
    training: TrainingSection, batch: BatchSection, mesh: ParallelismSection
) -> TrainingSection:
    """Training whose gradients stay as a pass leaves them, if it is the only one.

    Sums need more digits than their parts; one device that computes its batch at once
    has no sum. Libraries have rules of their own.

    Args:
        training: number formats, with their defaults.
        batch: with the size of its micro-batches.
        mesh: with its number of replicas.
    """
    is_open = "gradient_precision" not in training.model_fields_set
    is_megatron = training.framework == "megatron" and training.library is None
    if not (is_open and is_megatron and training.precision == "bf16"):
        return training
    is_sum = mesh.context > 1 or batch.global_ > batch.micro
    return training.with_derived(gradient_precision="fp32" if is_sum else "bf16")
