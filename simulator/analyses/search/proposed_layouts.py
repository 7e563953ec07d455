"""Give a finding the overrides that lead to a layout, and their effect."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any

from rehearsal.simulator.analyses.point_columns import COST, DURATION
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, get_layout
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.findings import Effect, Finding
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.dotted_values import iter_dotted_values
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_REPORT_TABLES = {"title", "description", "expect", "imported"}


def propose_layout(finding: Finding, plan: Plan, point: SweepPoint, effect: Effect) -> Finding:
    """Return a finding whose overrides turn a plan into that of a point."""
    assert point.plan
    return replace(finding, overrides=list_changes(plan, point.plan), plan=plan, effect=effect)


def list_changes(plan: Plan, target: Plan) -> dict[str, Any]:
    """Return the overrides that turn a plan into another, those of the layout last.

    A searched layout states every key. Those that only repeat a default are left out.
    """
    # A copy lacks the automatic choices. A placeholder layout has none, and may have no valid copy.
    target = target.replace()
    with suppress(PlanError):
        plan = plan.replace()
    old = _list_values(plan, is_written=True)
    new = _list_values(target, is_written=True)
    keys = sorted(old | new, key=lambda key: key in LAYOUT_KEYS.values())
    changes = {key: new.get(key) for key in keys if old.get(key) != new.get(key)}
    job = _describe_job(target)
    for key in [key for key in changes if key not in old]:
        fewer = {other: value for other, value in changes.items() if other != key}
        with suppress(PlanError):
            if _describe_job(plan.replace(fewer)) == job:
                changes = fewer
    return changes


def _list_values(plan: Plan, *, is_written: bool) -> dict[str, Any]:
    tables = plan.model_dump(by_alias=True, exclude=_REPORT_TABLES, exclude_unset=is_written)
    return dict(iter_dotted_values(tables))


def _describe_job(plan: Plan) -> tuple[object, ...]:
    """Return what decides a prediction: all values, and those that are still to be chosen."""
    return _list_values(plan, is_written=False), get_layout(plan), plan.automatic_keys


def measure_effect(point: SweepPoint, baseline: SweepPoint | None = None) -> Effect:
    """Return the figures of a layout, relative to a baseline if that has a prediction."""
    after = point.measures
    assert after
    cost = COST.get(point)
    effect = Effect(
        step_time_s=after.step_time_s,
        memory_peak_bytes=after.memory_peak_bytes,
        cost_usd=cost,
        status=after.status,
        fits=after.memory_verdict,
        changes_verdict=True,
    )
    if not (baseline and (before := baseline.measures)):
        return effect
    time_ratio = after.step_time_s / before.step_time_s
    if (duration := DURATION.get(point)) and (old_duration := DURATION.get(baseline)):
        time_ratio = duration / old_duration
    old_cost = COST.get(baseline)
    return replace(
        effect,
        time_ratio=time_ratio,
        memory_ratio=after.memory_peak_bytes / before.memory_peak_bytes,
        cost_ratio=cost / old_cost if cost and old_cost else None,
        changes_verdict=(effect.status, effect.fits) != (before.status, before.memory_verdict),
    )
