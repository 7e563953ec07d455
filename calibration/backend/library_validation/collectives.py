"""Compare one rank's collectives in a training library with the plan's.

A collective is *small* if it has at most 8 bytes per token of a micro-batch, or per hidden feature:
the loss, token counts, the gradient norm and the gradients of norms. Libraries issue different
numbers of them, and they cost only latency. All others must equal the prediction.
"""

from __future__ import annotations

from collections import Counter
from math import isclose
from typing import NamedTuple

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.step_breakdown import (
    CallCounts,
    CommTableRow,
    comm_table_from_calls,
    count_calls,
)
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.primitives.mesh import ParallelDims, find_group
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.units import Bytes, Ratio

_AXES: tuple[Axis, ...] = (
    *("tensor", "data", "shard", "replicate", "context"),
    *("expert", "expert-data", "expert-shard", "stage"),
)
_SMALL_BYTES_PER_ELEMENT = 8
_BYTES_TOLERANCE: Ratio = 0.02
NEGLIGIBLE_SHARE: Ratio = 0.005  # of all bytes
_MAX_PADDING_PERCENT = 0.1
"""FSDP pads each parameter to a multiple of the shard group, which predictions ignore."""


class CollectiveComparison(NamedTuple):
    """The predicted and measured calls of one collective in one process group, on one rank."""

    predicted: CommTableRow
    measured: CommTableRow

    @property
    def is_equal(self) -> bool:
        """Whether the call counts are equal, and the bytes up to padding."""
        return self.predicted.count == self.measured.count and isclose(
            self.predicted.bytes, self.measured.bytes, rel_tol=_MAX_PADDING_PERCENT / 100
        )


def has_similar_bytes(measured: Bytes, predicted: Bytes, total: Bytes) -> bool:
    """Return whether a collective's bytes agree, or differ by little of all collectives' bytes."""
    return abs(measured - predicted) <= max(_BYTES_TOLERANCE * predicted, NEGLIGIBLE_SHARE * total)


def find_axis(ranks: tuple[int, ...], dims: ParallelDims) -> Axis | None:
    """Return the first axis along which rank 0 has this group; several may have the same."""
    return next((axis for axis in _AXES if find_group(dims.group_layout(axis), 0) == ranks), None)


def count_rank_calls(job: Job) -> CallCounts:
    """Return one rank's predicted collectives in a job without a pipeline."""
    dims = job.resolved.parallelism.parallel_dims
    calls = Counter[tuple[Pattern, Axis, Bytes]]()
    for (pattern, axis, size), count in count_calls(job.workload, dims).items():
        group = find_group(dims.group_layout(axis), 0)
        if len(group) > 1:
            num_groups = int(dims.ranks_per_stage) // len(group)
            calls[pattern, find_axis(group, dims) or axis, size] += count // num_groups
    return calls


def small_message_limit(plan: ResolvedPlan) -> Bytes:
    """Return the size of the largest collective that counts as small [B]."""
    model = plan.built_model
    hidden = model.shape.hidden if model.shape else 0
    return _SMALL_BYTES_PER_ELEMENT * max(plan.batch.micro * model.tokens_per_sample, hidden)


def compare_large_collectives(
    predicted: CallCounts, measured: CallCounts, limit: Bytes
) -> tuple[CollectiveComparison, ...]:
    """Pair the collectives above `limit` bytes by pattern and axis."""
    tables = [
        comm_table_from_calls({call: count for call, count in calls.items() if call[2] > limit})
        for calls in (predicted, measured)
    ]
    rows = [{(row.op, row.axis): row for row in table} for table in tables]
    return tuple(
        CollectiveComparison(*(side.get(kind, CommTableRow(*kind, 0.0, 0)) for side in rows))
        for kind in sorted({*rows[0], *rows[1]})
    )
