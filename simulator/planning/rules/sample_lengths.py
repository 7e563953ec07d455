"""Validate the keys of `[batch]` that describe variable-length samples."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.models.model import Model
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.tables.index import BatchSection


def check_sample_lengths(batch: BatchSection, model: Model) -> Iterator[PlanIssue]:
    """Check that `mean_length` is set where required and suits the model."""
    mean_length, max_length = batch.mean_length, model.tokens_per_sample
    if mean_length is None:
        if batch.length_deviation is not None:
            problem = "requires mean_length"
            yield PlanIssue("batch.length_deviation", problem, "set it, or remove this key")
    elif model.shape is None:
        problem = f"applies only to transformers, not to {model.name}"
        yield PlanIssue("batch.mean_length", problem, "remove it")
    elif mean_length > max_length:
        yield PlanIssue(
            "batch.mean_length",
            f"{mean_length:g} exceeds the maximum length of {max_length} tokens",
            "lower it, or raise model.sequence_length",
            related_keys=("model.sequence_length",),
        )
