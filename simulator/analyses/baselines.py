"""Speedup and scaling efficiency of sweep points, each relative to its baseline."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rehearsal.simulator.analyses.ratio_range import Range, error_range
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    is_comparable,
)
from rehearsal.topologies.units import Ratio


class Baselines:
    """Compares a point with its baseline in the same sweep; `Scaling` documents the choice."""

    def __init__(self, *sweeps: Sequence[SweepPoint]) -> None:
        self._ranges: dict[int, tuple[Range, Range]] = {}  # by the id of a point
        self._curves = {
            id(point): curve
            for points in sweeps
            for curve in _group_into_curves(points)
            for point in curve
        }

    def compare(self, point: SweepPoint) -> tuple[Ratio | None, Ratio | None]:
        """Return a point's speedup and scaling efficiency; None for both without a baseline."""
        baseline = self._find_baseline(point)
        if not (baseline and baseline.measures and point.measures):
            return None, None
        speedup = point.measures.throughput / baseline.measures.throughput
        return speedup, speedup * baseline.measures.devices / point.measures.devices

    def estimate_ranges(self, point: SweepPoint) -> tuple[Range | None, Range | None]:
        """Return the 90 % ranges of the two ratios of `compare`."""
        if id(point) not in self._ranges:
            baseline, (speedup, efficiency) = self._find_baseline(point), self.compare(point)
            if not (baseline and speedup and efficiency):
                return None, None
            error = error_range(baseline, point)
            self._ranges[id(point)] = error.times(speedup), error.times(efficiency)
        return self._ranges[id(point)]

    def _find_baseline(self, point: SweepPoint) -> SweepPoint | None:
        curve = [other for other in self._curves.get(id(point), ()) if other.measures]
        peers = [other for other in curve if is_comparable(other, point)]
        # The only point of its model would show a speedup of 1, as if it tied with the others.
        return None if len(peers) == 1 < len(curve) else find_reference(peers)


def _group_into_curves(points: Sequence[SweepPoint]) -> list[list[SweepPoint]]:
    """Group the points that differ only in their device count, with the fewest devices first.

    Keys that change in step with the device count would leave one point per curve;
    those points form a single curve.
    """
    if len({point.measures.devices for point in points if point.measures}) < 2:
        return [[*points]]
    ascending = sorted(points, key=lambda point: point.devices or 0)
    curves: dict[tuple[object, ...], list[SweepPoint]] = {}
    for point in ascending:
        others = (value for key, value in point.settings.items() if key not in CLUSTER_SIZE_KEYS)
        curves.setdefault(tuple(others), []).append(point)
    return [ascending] if len(curves) == len(points) else [*curves.values()]


def find_reference(points: Iterable[SweepPoint]) -> SweepPoint | None:
    """Return the first feasible point, or the first predicted one if none is feasible."""
    predicted = [point for point in points if point.measures]
    feasible = [point for point in predicted if point.is_feasible]
    return next(iter(feasible or predicted), None)
