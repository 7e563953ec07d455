"""Predict collective benchmarks for every combination of the swept values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.named_variants import expand_variant, list_point_overrides
from rehearsal.simulator.analyses.scaling.collective_result import (
    CollectivePoint,
    CollectiveScaling,
)
from rehearsal.simulator.analyses.scaling.sweep import (
    SweepValues,
    expand_sweep,
    list_dropped_findings,
    list_key_groups,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import Position
from rehearsal.simulator.analyses.scaling.sweep_findings import note_interruption
from rehearsal.simulator.analyses.scaling.thresholds.finder import find_thresholds
from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.findings import merge_findings
from rehearsal.simulator.output.reporting.assumptions import list_topology_findings
from rehearsal.simulator.output.reporting.collective import rank_collective_unknowns
from rehearsal.simulator.output.reporting.plausibility_warnings import list_collective_findings
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.points import format_settings, list_issues
from rehearsal.simulator.process.progress import Progress


class _Request(NamedTuple):
    plan: CollectivePlan
    plan_number: int
    settings: Mapping[str, Any]


def sweep_collectives(
    plans: Sequence[CollectivePlan],
    over: SweepValues,
    *,
    show: str | None = None,
    on: str | None = None,
    keep: Callable[[CollectiveScaling], None] | None = None,
) -> CollectiveScaling:
    """Predict each plan for every combination of the values in `over`; see `scale`."""
    tables = CollectivePlan.kind.required_tables
    settings = expand_sweep(over, tables=tables, num_plans=len(plans))
    requests = [
        _Request(plan, number, point_settings)
        for number, plan in enumerate(plans, 1)
        for point_settings in settings
    ]
    changes = [*map(expand_variant, settings)]
    option_notes = [note for plan in plans for note in list_dropped_findings(plan, changes)]
    points: dict[int, CollectivePoint] = {}

    def build_result() -> CollectiveScaling:
        # Points arrive in completion order, and their indices restore the sweep order.
        done = tuple(points[index] for index in sorted(points))
        notes = [*option_notes, *(warning for point in done for warning in point.findings)]
        defaults = list_topology_findings(*(p.plan.cluster for p in done if p.plan))
        notes += [replace(default, is_relevant=False) for default in defaults]
        if is_interrupted := len(done) < len(requests):
            notes.append(note_interruption(len(done), len(requests)))
        return CollectiveScaling(
            plans=tuple(plans),
            keys=tuple(settings[0]),
            points=done,
            _notes=tuple(merge_findings(notes)),
            is_interrupted=is_interrupted,
            key_groups=list_key_groups(over, tables),
            quantity=show,
        )

    # An interrupt ends the sweep but keeps its finished points.
    progress = Progress("scaling", len(requests))
    with SweepExecutor(on) as executor, suppress(KeyboardInterrupt), progress:
        for index, point in executor.map_unordered(_predict_point, requests):
            points[index] = point
            progress.update(len(points), format_settings(point.settings))
            if keep:
                keep(build_result())
    result = build_result()
    try:  # thresholds need further predictions, which can be interrupted too
        return result if result.is_interrupted else _with_thresholds(result)
    except KeyboardInterrupt:
        return replace(result, is_interrupted=True)


def _with_thresholds(result: CollectiveScaling) -> CollectiveScaling:
    view = result._build_view()  # noqa: SLF001 - hidden from users

    def predict(position: Position, changes: Mapping[str, Any]) -> CollectivePoint:
        point = view.grid.points[position]
        plan = result.plans[point.plan_number - 1]
        return _predict_point(_Request(plan, point.plan_number, {**point.settings, **changes}))

    return replace(result, _scans=find_thresholds(view.grid, view.quantity, (), predict))


def _predict_point(request: _Request) -> CollectivePoint:
    """Predict one point; an error becomes its status."""
    base_plan, number, settings = request
    try:
        plan = base_plan.replace(list_point_overrides(base_plan, settings))
        result = predict_collective(plan)
        uncertainty = result.uncertainty
    except RehearsalError as error:
        status = "invalid" if isinstance(error, PlanError) else "infeasible"
        return CollectivePoint(
            settings=settings, plan_number=number, status=status, issues=list_issues(error)
        )
    return CollectivePoint(
        settings=settings,
        plan_number=number,
        plan=plan,
        algorithm=" + ".join(part.algorithm for part in result.parts),
        protocol=" + ".join(part.protocol for part in result.parts),
        time_s=result.time_s,
        interval_s=uncertainty.interval.times(result.time_s),
        unknowns=tuple(rank_collective_unknowns(result, uncertainty).effects),
        algbw=result.algbw,
        busbw=result.busbw,
        findings=tuple(list_collective_findings(result)),
        fastest_time_s=result.fastest_time_s,
    )
