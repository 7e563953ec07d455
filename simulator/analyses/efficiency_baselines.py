"""Speedup and scaling efficiency of sweep points, each relative to its baseline.

Points that differ only in their size and layout are one job, and share a baseline. Otherwise a
layout that needs many GPUs would be compared with itself, and look efficient however slow it is.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

from rehearsal.simulator.analyses.named_variants import expand_variant
from rehearsal.simulator.analyses.one_node_baseline import (
    compare_capacity,
    has_other_gpu_mix,
    predict_on_one_node,
)
from rehearsal.simulator.planning.parallelism_kinds import is_layout_key
from rehearsal.simulator.planning.variants import is_size_key
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    is_comparable,
)
from rehearsal.simulator.prediction.sweeping.ratio_range import error_range
from rehearsal.units import Ratio

FindBaseline = Callable[[SweepPoint], SweepPoint | None]
Points = Sequence[SweepPoint]


class Baselines:
    """Compares a point with its baseline in the same sweep; `Scaling` documents the choice.

    Args:
        sweeps: The points of each plan.
        peers: For each sweep, the points of all plans that are layouts of its job.
            Default: its own.
        one_node: Returns the baseline of the efficiency if all points have one size. None keeps
            that of the speedup, as among the layouts of a search.

    Fields:
        uses_one_node: Whether efficiency is relative to one node, since all points have one size.
    """

    def __init__(
        self,
        *sweeps: Points,
        peers: Sequence[Points] = (),
        one_node: FindBaseline | None = predict_on_one_node,
    ) -> None:
        peers = peers or sweeps
        sizes = {point.devices for points in peers for point in points if point.measures}
        self.uses_one_node = len(sizes) == 1 and one_node is not None
        self._one_node = one_node if self.uses_one_node else None
        # By the id of a point and whether the ratio is an efficiency.
        self._ratios: dict[tuple[int, bool], tuple[SweepPoint, Ratio] | None] = {}
        self._ranges: dict[tuple[int, bool], Range] = {}
        # By the id of a point: the points among which its baseline is, and the layouts of its job.
        self._curves: dict[int, Points] = {}
        self._jobs: dict[int, Points] = {}
        for points, peer_points in zip(sweeps, peers, strict=True):
            jobs = _group_into_jobs(peer_points)
            self._jobs |= {id(point): job for job in jobs for point in job}
            for curve in _list_curves(points, jobs):
                self._curves |= dict.fromkeys(map(id, curve), curve)

    def add(self, point: SweepPoint, leader: SweepPoint | None) -> None:
        """Compare a further point, which is not part of the sweep, with its `find_leader`."""
        self._jobs[id(point)] = [leader] if leader else []
        if not self.uses_one_node:
            self._curves[id(point)] = self._jobs[id(point)]

    def get_ratio(self, point: SweepPoint, *, per_gpu: bool = False) -> Ratio | None:
        """Return a point's speedup or, `per_gpu`, its efficiency; None without a baseline."""
        if (key := (id(point), per_gpu)) not in self._ratios:
            self._ratios[key] = None
            own = point.measures
            baseline = self.find_baseline(point, per_gpu=per_gpu) if own else None
            if own and baseline and baseline.measures:
                share = compare_capacity(baseline, point) if per_gpu else 1
                self._ratios[key] = baseline, share * own.throughput / baseline.measures.throughput
        known = self._ratios[key]
        return known[1] if known else None

    def estimate_range(self, point: SweepPoint, *, per_gpu: bool = False) -> Range | None:
        """Return the 90 % range of `get_ratio`."""
        self.get_ratio(point, per_gpu=per_gpu)
        if (known := self._ratios[key := (id(point), per_gpu)]) and key not in self._ranges:
            baseline, ratio = known
            ends = error_range(baseline, point).times(ratio)
            if per_gpu and has_other_gpu_mix(baseline, point) and not _is_mixed(baseline):
                # The range allows for faster GPUs than predicted, but those count for more too.
                ends = Range(ends.low, min(ends.high, max(ratio, 1.0)))
            self._ranges[key] = ends
        return self._ranges.get(key)

    def find_baseline(self, point: SweepPoint, *, per_gpu: bool = False) -> SweepPoint | None:
        """Return the point to which a speedup or, `per_gpu`, an efficiency is relative."""
        if not (per_gpu and self._one_node):
            return self._find_on_curve(point)
        leader = self.find_leader(point)
        return leader and self._one_node(leader)

    def find_leader(self, point: SweepPoint) -> SweepPoint | None:
        """Return the swept point that gives the baseline of an efficiency.

        That is the baseline itself or, if all points have one size, the layout to run on one node.
        """
        if not (one_node := self._one_node):
            return self._find_on_curve(point)
        job = self._jobs.get(id(point), [point])
        layouts = [other for other in job if is_comparable(other, point)]
        layouts = [other for other in layouts if other.is_feasible] or layouts
        if len(layouts) == 1:
            return layouts[0]
        return max(layouts, key=lambda other: _get_rate_per_gpu(one_node(other)), default=None)

    def has_other_layouts(self, point: SweepPoint) -> bool:
        """Return whether the job of a point also runs in another way on equally many GPUs."""
        sizes = [other.devices for other in self._jobs.get(id(point), ())]
        return len({*sizes}) < len(sizes)

    def _find_on_curve(self, point: SweepPoint) -> SweepPoint | None:
        curve = [other for other in self._curves.get(id(point), ()) if other.measures]
        peers = [other for other in curve if is_comparable(other, point)]
        # The only point of its model would show a speedup of 1, as if it tied with the others.
        if not peers or len(peers) == 1 < len(curve):
            return None
        first = find_reference(peers)
        if first is None or len({other.devices for other in curve}) == 1:
            return first
        # Of the job's layouts at that size, the fastest is the baseline, in any order of the sweep.
        layouts = (p for p in peers if self._jobs.get(id(p)) is self._jobs.get(id(first)))
        rivals = (p for p in layouts if (p.devices, p.status) == (first.devices, first.status))
        return max(rivals, key=_get_rate_per_gpu)


def _is_mixed(point: SweepPoint) -> bool:
    return point.plan is not None and point.plan.cluster.has_unequal_nodes


def _get_rate_per_gpu(point: SweepPoint | None) -> float:
    metrics = point.measures if point else None
    return metrics.throughput / metrics.devices if metrics else 0.0


def _group_into_jobs(points: Points) -> list[Points]:
    """Group the points that differ only in their size and layout, with the fewest devices first."""
    jobs: dict[object, list[SweepPoint]] = {}
    for point in sorted(points, key=lambda point: point.devices or 0):
        settings = select_job_settings(expand_variant(point.settings))
        # A variant may set a whole table, which is not hashable.
        values = {k: v if isinstance(v, Hashable) else repr(v) for k, v in settings.items()}
        jobs.setdefault(frozenset(values.items()), []).append(point)
    return [*jobs.values()]


def _list_curves(points: Points, jobs: Sequence[Points]) -> Sequence[Points]:
    """Return the groups of points that share the baseline of their speedup.

    At one size, that is all of a plan's points. Keys that change in step with the size would leave
    each job a single size, so those points also form one curve.
    """
    if len({point.devices for job in jobs for point in job if point.measures}) < 2:
        return [points]
    if all(len({point.devices for point in job}) == 1 for job in jobs):
        return [sorted((point for job in jobs for point in job), key=lambda p: p.devices or 0)]
    return jobs


def select_job_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that make another job, which are all but those of size and layout."""
    return {
        key: value
        for key, value in settings.items()
        if not is_size_key(key) and not is_layout_key(key)
    }


def find_reference(points: Iterable[SweepPoint]) -> SweepPoint | None:
    """Return the first feasible point, or the first predicted one if none is feasible."""
    predicted = [point for point in points if point.measures]
    feasible = [point for point in predicted if point.is_feasible]
    return next(iter(feasible or predicted), None)
