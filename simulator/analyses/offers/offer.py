"""An offer with its layout, and whether its run meets the limits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.simulator.analyses.learn_command import PlanOrigin
from rehearsal.simulator.analyses.limits import (
    BUDGET_TOTALS,
    get_limited_figure,
    is_within_limits,
    list_exceeded_limits,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint


class Offer(NamedTuple):
    """One of several plans, with the layout that a table shows for it.

    Fields:
        position: The index of its row.
        point: Its prediction, which may miss the limits or lack a price.
        origin: How a command loads its plan.
        others: Its layouts on further node counts, which may be cheaper at another price.
    """

    name: str
    position: int
    point: SweepPoint
    origin: PlanOrigin
    others: tuple[SweepPoint, ...] = ()


def list_missed_at_any_price(point: SweepPoint, limits: Mapping[str, float]) -> list[str]:
    """Return the limits that a run misses, except those on its cost."""
    others = {name: value for name, value in limits.items() if get_limited_figure(name) != "money"}
    return list_exceeded_limits(point, others)


def list_limits_at_risk(point: SweepPoint, limits: Mapping[str, float]) -> dict[str, float]:
    """Return the limits on a run's duration and cost that its budget misses, as limits on that."""
    budgets = {name: limits[total] for name, total in BUDGET_TOTALS.items() if total in limits}
    return {name: budgets[name] for name in list_exceeded_limits(point, budgets)}


def is_at_risk(point: SweepPoint, limits: Mapping[str, float]) -> bool:
    """Return whether a run meets the limits as predicted, but not with its budget."""
    return is_within_limits(point, limits) and bool(list_limits_at_risk(point, limits))
