"""Summary statistics of how stale gradients or RL samples are."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class Staleness(NamedTuple):
    """The mean, percentiles and maximum of staleness, counted in updates or RL steps."""

    mean: float
    p50: float
    p99: float
    max: float

    @classmethod
    def from_histogram(cls, counts: Mapping[int, int]) -> Staleness:
        """Summarize a histogram of staleness values."""
        num_gradients = sum(counts.values())
        if not num_gradients:
            return cls(0.0, 0.0, 0.0, 0.0)
        mean = sum(value * count for value, count in counts.items()) / num_gradients
        median, p99 = (_quantile(counts, quantile * num_gradients) for quantile in (0.5, 0.99))
        return cls(mean, median, p99, float(max(counts)))


def _quantile(histogram: Mapping[int, int], target_count: float) -> float:
    """Return the smallest histogram value whose cumulative count reaches `target_count`."""
    cumulative = 0
    for value in sorted(histogram):
        cumulative += histogram[value]
        if cumulative >= target_count:
            return float(value)
    return float(max(histogram))
