"""Warn where a time rests on an unmeasured host for offloading."""

from __future__ import annotations

from collections.abc import Iterable

from rehearsal.simulator.prediction.oom_remedies import (
    MIN_NOTED_SLOWDOWN,
    OFFLOADING,
    find_offload_slowdown,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio


def list_host_warnings(result: Prediction) -> list[str]:
    """Return the warnings of one prediction."""
    slowdown = find_offload_slowdown(result)
    return _list_offload_warnings(slowdown)


def list_table_host_warnings(points: Iterable[SweepPoint]) -> list[str]:
    """Return the warnings that apply to any row of a table, each once."""
    rows = [
        point.measures
        for point in points
        if point.plan and point.measures and point.plan.training.offloads
    ]
    slowdowns = (metrics.whole_uncertainty.get_range(OFFLOADING).high for metrics in rows)
    return _list_offload_warnings(max(slowdowns, default=1.0))


def list_host_notes(points: Iterable[SweepPoint]) -> list[str]:
    """Return those warnings as the notes below a table."""
    return [f"Warning: {warning}." for warning in list_table_host_warnings(points)]


def _list_offload_warnings(slowdown: Ratio) -> list[str]:
    if slowdown <= MIN_NOTED_SLOWDOWN:
        return []
    warning = (
        "the speed of the host is assumed, and on a slow one offloading makes a step up to"
        f" {slowdown:.1f} times as long; measure a step and run"
        " `simulate calibrate --from-run PLAN TIME --trust-runs`, or state site.cpu_optimizer and"
        " site.host_copy in a profile"
    )
    return [warning]
