"""Speedup and scaling efficiency of sweep points, each relative to its baseline."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from rehearsal.simulator.analyses.one_node_baseline import predict_on_one_node
from rehearsal.simulator.analyses.ratio_range import Range, error_range
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    is_comparable,
)
from rehearsal.topologies.units import Ratio

FindBaseline = Callable[[SweepPoint], SweepPoint | None]


class Baselines:
    """Compares a point with its baseline in the same sweep; `Scaling` documents the choice.

    Args:
        one_node: Returns the baseline of the efficiency if all points have one size. None keeps
            that of the speedup, as among the layouts of a search.

    Fields:
        uses_one_node: Whether efficiency is relative to one node, since all points have one size.
    """

    def __init__(
        self, *sweeps: Sequence[SweepPoint], one_node: FindBaseline | None = predict_on_one_node
    ) -> None:
        sizes = {point.devices for points in sweeps for point in points if point.measures}
        self.uses_one_node = len(sizes) == 1 and one_node is not None
        self._find_per_gpu = one_node if one_node and self.uses_one_node else self._find_baseline
        # By the id of a point and whether the ratio is an efficiency.
        self._ratios: dict[tuple[int, bool], tuple[SweepPoint, Ratio] | None] = {}
        self._ranges: dict[tuple[int, bool], Range] = {}
        self._curves = {
            id(point): curve
            for points in sweeps
            for curve in _group_into_curves(points)
            for point in curve
        }

    def add(self, point: SweepPoint, baseline: SweepPoint | None) -> None:
        """Compare a further point, which is not part of the sweep, with a baseline."""
        self._curves[id(point)] = [baseline, point] if baseline else []

    def get_ratio(self, point: SweepPoint, *, per_gpu: bool = False) -> Ratio | None:
        """Return a point's speedup or, `per_gpu`, its efficiency; None without a baseline."""
        if (key := (id(point), per_gpu)) not in self._ratios:
            self._ratios[key] = None
            find = self._find_per_gpu if per_gpu else self._find_baseline
            if (own := point.measures) and (baseline := find(point)) and baseline.measures:
                share = baseline.measures.devices / own.devices if per_gpu else 1
                self._ratios[key] = baseline, share * own.throughput / baseline.measures.throughput
        known = self._ratios[key]
        return known[1] if known else None

    def estimate_range(self, point: SweepPoint, *, per_gpu: bool = False) -> Range | None:
        """Return the 90 % range of `get_ratio`."""
        self.get_ratio(point, per_gpu=per_gpu)
        if (known := self._ratios[key := (id(point), per_gpu)]) and key not in self._ranges:
            self._ranges[key] = error_range(known[0], point).times(known[1])
        return self._ranges.get(key)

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
