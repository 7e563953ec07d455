"""Sizes of micro-batches, for plans that give none.

Limits: a pipeline gets four micro-batches a rank or more, which leaves it idle for less
than a quarter of its work; whether another number is faster is not tried.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import isqrt

from rehearsal.simulator.planning.rules.pipeline import batch_faults
from rehearsal.simulator.planning.tables.index import BatchSection, ParallelismSection

_PER_RANK = 4  # beyond which a bubble hardly counts: Huang et al., arXiv:1811.06965


def possible_sizes(
    batch: BatchSection, parallelism: ParallelismSection, data: int
) -> Iterator[int]:
    """Sizes that suit the mesh and its schedule, the largest first.

    Args:
        batch: whose global size is given.
        parallelism: the mesh and its schedule.
        data: replicas [1].
    """
    samples, rest = divmod(batch.global_, data)
    if rest:
        return
    pipeline = parallelism.pipeline
    most = samples // (_PER_RANK * pipeline) if pipeline > 1 else samples
    for size in _divisors(samples):
        if size <= most and not any(batch_faults(with_size(batch, size), parallelism, data)):
            yield size


def with_size(batch: BatchSection, size: int) -> BatchSection:
    """A batch with such micro-batches, which count as left out where they were."""
    return batch.with_derived(micro=size)


def settled_batch(
    batch: BatchSection, parallelism: ParallelismSection, data: int | None
) -> BatchSection:
    """A batch whose micro-batches are the largest possible, if none are given."""
    if "micro" in batch.model_fields_set:
        return batch
    sizes = possible_sizes(batch, parallelism, data) if data else iter(())
    return with_size(batch, next(sizes, 1))


def _divisors(number: int) -> list[int]:
    """Divisors of a number, the largest first.

    >>> _divisors(12)
    [12, 6, 4, 3, 2, 1]
    """
    small = [d for d in range(1, isqrt(number) + 1) if number % d == 0]
    return sorted({*small, *(number // d for d in small)}, reverse=True)
