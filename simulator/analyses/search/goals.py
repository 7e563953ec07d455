"""What a search minimizes, and the figures that its table shows for that."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.analyses.limits import (
    get_limited_figure,
)
from rehearsal.simulator.analyses.point_columns import (
    BUDGET_MARGIN,
    COST,
    COST_BUDGET,
    DEVICES,
    DURATION,
    DURATION_BUDGET,
    ENERGY,
    SAMPLES_PER_S,
    TOKENS_PER_S,
    PointColumn,
    metric_column,
)
from rehearsal.simulator.analyses.search.layout_columns import PEAK_MEMORY, STEP_TIME
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.output.reporting.table_formatting import format_rate
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run

_MEMORY_PRIORITY = 40  # above that of every setting
_BUDGET_COLUMNS = {"days_budget": DURATION_BUDGET, "cost_budget": COST_BUDGET}


class Goal(NamedTuple):
    """What a search minimizes: its name, the word for the winner, and the column that shows it.

    Fields:
        is_speed: Whether it is a time, to which the number of GPUs makes no difference.
        is_rate: Whether its column is per second, so that more is better.
    """

    name: str
    superlative: str
    column: PointColumn
    unit: str = ""
    is_speed: bool = False
    is_rate: bool = False


GOALS = {
    "time": Goal("step time", "fastest", STEP_TIME, " per step", is_speed=True),
    "devices": Goal("GPU count", "smallest", replace(DEVICES, heading="GPUs"), " GPUs"),
    "days": Goal("duration", "fastest", DURATION, is_speed=True),
    "money": Goal("cost", "cheapest", COST),
    "energy": Goal("energy", "most energy-efficient", ENERGY),
}


def select_goal(request: SearchRequest, points: Sequence[SweepPoint] = ()) -> Goal:
    """Return the goal of a search. If the steps of `points` differ in work, speed is per token."""
    rows = [point.measures for point in points if point.measures]
    item = "token" if request.resolved.built_model.shape else "sample"
    if request.objective == "throughput":
        unit = f"{item}s/s/GPU"
        rate = metric_column(None, unit, lambda row: format_rate(row.throughput / row.devices))
        return Goal(f"GPU time per {item}", "most efficient", rate, f" {unit}", is_rate=True)
    if request.objective == "time" and len({round(r.throughput * r.step_time_s) for r in rows}) > 1:
        rate = TOKENS_PER_S if item == "token" else SAMPLES_PER_S
        return Goal(f"time per {item}", "fastest", rate, f" {item}s/s", is_speed=True, is_rate=True)
    return GOALS[request.objective]


def list_figure_columns(
    goal: Goal,
    points: Sequence[SweepPoint],
    limits: Collection[str],
    *,
    has_energy: bool,
    has_budgets: bool,
) -> list[PointColumn]:
    """Return the figures of a search's table, which stay even if they are constant."""
    totals = []
    if any(map(get_run, points)):
        totals += [DURATION, COST]
        if has_budgets:
            limited = [column for name, column in _BUDGET_COLUMNS.items() if name in limits]
            totals += limited or [BUDGET_MARGIN]
        if has_energy:
            totals.append(ENERGY)
    if "throughput" in limits:
        totals.append(TOKENS_PER_S if any(map(TOKENS_PER_S.get, points)) else SAMPLES_PER_S)
    columns = dict.fromkeys([STEP_TIME, PEAK_MEMORY, *totals, goal.column])
    # The memory is the last column to go if long labels would otherwise split the table. The
    # margin may go early, since a note has the winner's.
    priorities = {PEAK_MEMORY: _MEMORY_PRIORITY, BUDGET_MARGIN: BUDGET_MARGIN.priority}
    return [replace(column, role="answer", priority=priorities.get(column)) for column in columns]


def list_asked_figures(request: SearchRequest) -> list[str]:
    """Return the figures that a search is about, as `changes_decision` names them."""
    figures = map(get_limited_figure, (request.objective, *request.limits))
    return ["time", "cost"] if "money" in figures else ["time"]
