"""Summary statistics of how stale gradients or RL samples are."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from itertools import accumulate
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
        total = sum(counts.values())
        if not total:
            return cls(0.0, 0.0, 0.0, 0.0)
        mean = sum(value * count for value, count in counts.items()) / total
        values = sorted(counts)
        cumulative = list(accumulate(counts[value] for value in values))
        median = values[bisect_left(cumulative, 0.5 * total)]
        p99 = values[bisect_left(cumulative, 0.99 * total)]
        return cls(mean, float(median), float(p99), float(values[-1]))
