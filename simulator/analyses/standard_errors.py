"""Add the standard error of the step time to sweep points whose workers are not in lockstep."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.point_ranges import NOISE, complete_ranges, with_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint


def add_standard_errors(
    points: Sequence[SweepPoint], executor: SweepExecutor, *, is_fresh: bool = False
) -> list[SweepPoint]:
    """Return the points, with `standard_error_s` in those that are simulated runs."""
    del executor, is_fresh  # a point knows its cache
    points = [with_ranges(point, [NOISE]) for point in points]
    complete_ranges(points, [NOISE])
    return points
