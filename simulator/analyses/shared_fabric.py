"""Which row of a sweep or a search wins on a shared fabric, from the ranges of the rows."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio

Candidate = tuple[float, SweepPoint]
"""A figure that grows with the step time, such as a cost, and the point that has it."""


def get_shared_fabric_slowdown(point: SweepPoint) -> Ratio:
    """Return the factor on a point's step time if its fabric is shared instead of tuned."""
    metrics = point.measures
    assert metrics and metrics.uncertainty  # noqa: PT018 - narrows types
    return metrics.uncertainty.get_range("shared-fabric").high


def find_better_on_shared_fabric(winner: Candidate, rivals: Sequence[Candidate]) -> int | None:
    """Return the index of the best rival on a shared fabric, if it clearly beats the winner."""
    value, point = winner
    to_beat = value * get_shared_fabric_slowdown(point) / MIN_LEAD
    best = None
    for index, (value, point) in enumerate(rivals):
        # No row is faster on a shared fabric, so most are ruled out without their range.
        if value >= to_beat:
            continue
        shared_value = value * get_shared_fabric_slowdown(point)
        if shared_value < to_beat:
            best = index
            to_beat = shared_value
    return best
