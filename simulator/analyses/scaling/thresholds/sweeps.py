"""Add thresholds to the result of `scale`, by predicting its plans between their points."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.simulator.analyses.efficiency_baselines import find_reference, select_job_settings
from rehearsal.simulator.analyses.scaling.point_requests import build_request
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData, build_baselines
from rehearsal.simulator.analyses.scaling.scaling_report import build_view
from rehearsal.simulator.analyses.scaling.sweep_axes import Position
from rehearsal.simulator.analyses.scaling.thresholds.finder import find_thresholds
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.planning.variants import select_size_keys
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio

_MAX_FREE_SLOWDOWN: Ratio = 1.1


def add_thresholds(scalings: Sequence[ScalingData], *, fresh: bool) -> None:
    """Store the thresholds of new sweeps: those of all together, then those of each."""
    for index, group in enumerate(dict.fromkeys([(*scalings,), *zip(scalings)])):
        scans = _find_thresholds(group, fresh=fresh and not index)
        group[0]._scans[len(group)] = scans  # noqa: SLF001 - hidden from users


def _find_thresholds(scalings: Sequence[ScalingData], *, fresh: bool) -> tuple[CurveScan, ...]:
    baselines = build_baselines(scalings)
    view = build_view(scalings, baselines=baselines)
    executor = SweepExecutor(None)
    grid = view.grid
    owners = {id(point): each for each in scalings for point in each.points}
    evaluators = {id(s): PointEvaluator(s.plan, executor, is_fresh=fresh) for s in scalings}

    def vary(point: SweepPoint, changes: Mapping[str, Any]) -> SweepPoint:
        scaling = owners[id(point)]
        settings = {**point.settings, **changes}
        request = build_request(scaling.plan, settings, scaling._method, (), weak=scaling.is_weak)  # noqa: SLF001 - hidden from users
        if isinstance(request, SweepPoint):
            return request
        ((_, varied),) = evaluators[id(scaling)].evaluate([request])
        return varied

    def predict_at(position: Position, changes: Mapping[str, Any]) -> SweepPoint:
        point = vary(grid.points[position], changes)
        names = {view.quantity.name}
        names = {limit.quantity.name for limit in view.limits} or names
        if names & {"efficiency", "speedup"} and (grid.size_axis or baselines.uses_one_node):
            baselines.add(point, find_leader(point, position, changes))
        return point

    def find_leader(
        point: SweepPoint, position: Position, changes: Mapping[str, Any]
    ) -> SweepPoint | None:
        """Return the point that gives the baseline of a new one on a curve."""
        assert grid.numeric_axis
        swept = find_reference(grid.get_line(grid.numeric_axis, position).values())
        if swept is None:
            return None
        if baselines.uses_one_node and not baselines.has_other_layouts(swept):
            return point
        leader = baselines.find_leader(swept)
        others = select_job_settings(changes)
        return vary(leader, others) if leader and others and id(leader) in owners else leader

    with executor:
        return find_thresholds(grid, view.quantity, view.limits, predict_at, _advise)


def _advise(point: SweepPoint, key: str) -> Mapping[str, Any]:
    """Return the report's remedy that saves most, preferably at little cost in time."""
    assert point.plan
    remedies = [
        remedy
        for remedy in find_remedies(predict(freeze_plan(point.plan)))
        if not (remedy.changes_training or remedy.other_library)
        and remedy.change.keys().isdisjoint({*point.settings, key})
        and not select_size_keys(remedy.change)
    ]
    remedies.sort(key=lambda r: (r.step_time_ratio > _MAX_FREE_SLOWDOWN, r.memory_peak_bytes))
    return remedies[0].change if remedies else {}
