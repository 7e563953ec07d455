"""Answer which of several plans to choose, where no key is swept."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from math import isclose
from typing import Any

from rehearsal.simulator.analyses.point_columns import COST, DURATION
from rehearsal.simulator.analyses.scaling.answers.best_row import find_best, judge_best
from rehearsal.simulator.analyses.scaling.answers.thresholds import state_thresholds
from rehearsal.simulator.analyses.scaling.quantities import TIE_TOLERANCE, Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import (
    Limit,
    bind_limits,
    measure_slack,
)
from rehearsal.simulator.findings import Finding


def differ_in_hourly_cost(points: Iterable[Any]) -> bool:
    """Return whether all rows that run have a cost, and the fastest need not be the cheapest."""
    totals = [(COST.get(p), DURATION.get(p)) for p in points if p.is_feasible]
    if not (totals and all(cost and duration for cost, duration in totals)):
        return False
    rates = [cost / duration for cost, duration in totals]
    return not isclose(min(rates), max(rates), rel_tol=TIE_TOLERANCE)


def list_missed_limits(grid: SweepGrid, limits: Sequence[Limit]) -> Mapping[int, list[Limit]]:
    """Return the limits that each point misses, by the point's id; all if it cannot run."""
    bound = bind_limits(limits, grid.points.values())
    return {
        id(point): [limit for limit in bound if not _meets(point, limit)]
        for point in grid.points.values()
    }


def _meets(point: Any, limit: Limit) -> bool:
    slack = measure_slack([limit], point)
    return slack is not None and slack >= 0


def name_missed_limits(point: Any, missed: Sequence[Limit]) -> str:
    """Name the limits that a point misses, such as `over duration, over cost`."""
    phrases = []
    for quantity, *_ in missed:
        side = "over" if quantity.best == "lowest" else "under"
        phrases.append(f"{'no' if quantity.get(point) is None else side} {quantity.name}")
    return ", ".join(phrases)


def select_within_limits(grid: SweepGrid, limits: Sequence[Limit]) -> SweepGrid:
    """Return the grid without the points that miss a limit."""
    missed = list_missed_limits(grid, limits)
    return replace(grid, points={k: p for k, p in grid.points.items() if not missed[id(p)]})


def choose_plan(grid: SweepGrid, quantity: Quantity, limits: Sequence[Limit]) -> list[Finding]:
    """Say which plans meet some limits, and compare the best of those with the next."""
    findings = state_thresholds(grid, quantity, limits, ())
    allowed = select_within_limits(grid, limits)
    if (best := find_best(allowed, quantity)) is None:
        return findings
    verdicts = [finding for finding in findings if finding.kind == "verdict"]
    return [*verdicts, *judge_best(allowed, quantity, best)]
