"""Parameter counts of one GPU, grouped by ZeRO stage."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rehearsal.topologies.units import Count


class ParamCounts(NamedTuple):
    """The parameters on one TP rank, and their expert-parallel subset."""

    num_params: Count = 0.0
    num_expert_params: Count = 0.0

    def plus(self, other: ParamCounts) -> ParamCounts:
        """Return the sum of both counts."""
        return ParamCounts(
            self.num_params + other.num_params, self.num_expert_params + other.num_expert_params
        )

    def times(self, count: Count) -> ParamCounts:
        """Return the counts of `count` identical layers."""
        return ParamCounts(count * self.num_params, count * self.num_expert_params)


_NO_PARAMS = ParamCounts()


def sum_by_zero_stage(entries: Iterable[tuple[int, ParamCounts]]) -> dict[int, ParamCounts]:
    """Sum `(zero_stage, counts)` entries by ZeRO stage."""
    totals: dict[int, ParamCounts] = {}
    for zero_stage, counts in entries:
        totals[zero_stage] = totals.get(zero_stage, _NO_PARAMS).plus(counts)
    return totals
