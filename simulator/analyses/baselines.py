"""Speedup and scaling efficiency of sweep points, each relative to its baseline."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    SweepPoint,
    get_non_size_settings,
    group_by_curve_label,
    have_same_sample_flop,
)
from rehearsal.topologies.units import Ratio


class Baselines:
    """Compares a point with its baseline among `points`; `Scaling` documents the choice."""

    def __init__(self, points: Sequence[SweepPoint]) -> None:
        self._points, self._has_several_curves = points, False
        if len({point.measures.devices for point in points if point.measures}) > 1:
            self._points = sorted(points, key=lambda point: point.devices or 0)
            self._has_several_curves = len(group_by_curve_label(points)) > 1

    def compare(self, point: SweepPoint) -> tuple[Ratio | None, Ratio | None]:
        """Return a point's speedup and scaling efficiency; None for both without a baseline."""
        metrics, settings = point.measures, get_non_size_settings(point)
        if metrics is None:
            return None, None
        baseline = find_reference(
            other
            for other in self._points
            if other.measures
            and have_same_sample_flop(other.measures, metrics)
            and (not self._has_several_curves or get_non_size_settings(other) == settings)
        )
        if baseline is None:
            return None, None
        speedup = metrics.samples_per_s / baseline.samples_per_s
        return speedup, speedup * baseline.devices / metrics.devices


def find_reference(points: Iterable[SweepPoint]) -> PointMetrics | None:
    """Return the first feasible point's metrics, or the first metrics if none is feasible."""
    predicted = [point for point in points if point.measures]
    feasible = [point for point in predicted if point.is_feasible]
    return next((point.measures for point in feasible or predicted), None)
