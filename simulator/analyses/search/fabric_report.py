"""Present what a search found on a shared fabric, in words and as data."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.analyses.search.fabric_check import FabricCheck
from rehearsal.simulator.analyses.search.layout_evaluation import step_time
from rehearsal.simulator.analyses.search.layout_formatting import (
    describe_layout,
    format_gpu_count,
    format_step_time,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.search_data import SearchData
from rehearsal.simulator.output.table import Column, build_row
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

FABRIC_HINT = (
    "To rank on your own fabric, set cluster.network.bus_bandwidth and ring_step, or fit them with"
    " `simulate calibrate --from-nccl-tests` to logs on several node counts."
)


def _describe_alternative(check: FabricCheck) -> str | None:
    if not check.has_alternative:
        return None
    layout, num_gpus = describe_layout(Layout.from_point(check.robust)), check.robust.devices
    if num_gpus is None or num_gpus == check.best.devices:
        return layout
    return f"{format_gpu_count(num_gpus)}, {layout}"


def _alternative_time(check: FabricCheck, point: SweepPoint) -> float | None:
    return step_time(point) if check.has_alternative else None


_COLUMNS: tuple[Column[FabricCheck], ...] = (
    Column("needs_tuned_fabric", None, lambda check: check.needs_tuned_fabric),
    Column("shared_fabric_step_time_s", None, lambda check: step_time(check.best_if_shared)),
    Column("robust_layout", None, _describe_alternative),
    Column("robust_step_time_s", None, lambda check: _alternative_time(check, check.robust)),
    Column(
        "robust_shared_fabric_step_time_s",
        None,
        lambda check: _alternative_time(check, check.robust_if_shared),
    ),
)


def build_fabric_row(check: FabricCheck | None) -> dict[str, Any]:
    """Return the last columns of a winner's row; without a check, all are None."""
    return build_row(_COLUMNS, check) if check else {str(column.key): None for column in _COLUMNS}


def build_fabric_json(check: FabricCheck, search: SearchData) -> dict[str, Any]:
    """Return the same columns, and the plan keys that select the robust layout."""
    settings = search.list_overrides(check.robust)
    return build_fabric_row(check) | {"robust_set": settings if check.has_alternative else None}


def format_fabric_check(check: FabricCheck | None) -> list[str]:
    """Say that the winner needs a tuned fabric, and name its alternative; empty if it does not."""
    if check is None or not check.needs_tuned_fabric:
        return []
    best, best_if_shared, robust, robust_if_shared = (
        format_step_time(point.measures) for point in check if point.measures
    )
    alternative = "No other layout that was tried is better there."
    if check.has_alternative:
        alternative = (
            f"This layout is better there, with {robust_if_shared} ({robust} on a tuned fabric):"
            f" {_describe_alternative(check)}."
        )
    times = f"on a shared one, its step takes {best_if_shared} instead of {best}"
    return [f"The best layout depends on a tuned fabric: {times}. {alternative}"]
