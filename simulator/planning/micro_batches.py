"""Choose a micro-batch size for plans that do not set one.

Limits: a pipeline gets at least four micro-batches per rank, which keeps the bubble below a quarter
of the compute time. Sizes are not compared by step time.
"""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.planning.rules.parallel_sizes import sorted_divisors
from rehearsal.simulator.planning.rules.pipeline import check_batch
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection

# With this many, the pipeline bubble is negligible (Huang et al., arXiv:1811.06965).
MIN_MICROBATCHES_PER_RANK = 4


def iter_micro_batch_sizes(
    batch: BatchSection, parallelism: ParallelismSection, dp_size: int
) -> Iterator[int]:
    """Yield the micro-batch sizes valid for the DP size and pipeline schedule, largest first."""
    samples_per_rank, remainder = divmod(batch.global_, dp_size)
    if remainder and batch.balance == "even":
        return
    pp_size = parallelism.pipeline
    min_microbatches = MIN_MICROBATCHES_PER_RANK * pp_size if pp_size > 1 else 1
    max_size = 1 if batch.max_tokens else samples_per_rank // min_microbatches
    for size in reversed(sorted_divisors(batch.global_ if remainder else samples_per_rank)):
        if size <= max_size and not any(
            check_batch(batch.with_derived(micro=size), parallelism, dp_size)
        ):
            yield size


def resolve_micro_batch_size(
    batch: BatchSection, parallelism: ParallelismSection, dp_size: int | None
) -> BatchSection:
    """Use the largest valid micro-batch size, unless the plan sets one."""
    if "micro" in batch.model_fields_set:
        return batch
    sizes = iter_micro_batch_sizes(batch, parallelism, dp_size) if dp_size else iter(())
    return batch.with_derived(micro=next(sizes, 1))
