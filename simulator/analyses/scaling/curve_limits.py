"""What limits each curve of a sweep over sizes and layouts, at the largest size that fits."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    LOSS_NAMES,
    MAX_NOTED_EFFICIENCY,
    TIME_COMPONENTS,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepGrid
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.table import DASH, Column
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.units import Ratio

LIMIT_HEADING = "limited by"
_MEMORY = "memory"
_COMMUNICATION = "exposed_communication_s"
_LOSSES = LOSS_NAMES | {
    "compute_s": "compute that does not scale (the optimizer, and small or overlapped kernels)"
}
# No wider than their heading, so that seven sizes fit beside them.
_CELLS = {
    "compute_s": "compute",
    _COMMUNICATION: "comm",
    "schedule_bubble_s": "bubble",
    "uneven_stages_s": "slow stage",
    "synchronization_s": "stragglers",
    "host_s": "launches",
    "cpu_optimizer_s": "CPU Adam",
    "host_copies_s": "offload",
    "data_loading_s": "data input",
    "other_s": "other",
    _MEMORY: _MEMORY,
}
_GROUPS = {"tensor": "TP", "pipeline": "PP", "context": "CP", "data": "DP", "expert": "EP"}


class CurveLimit(NamedTuple):
    """The end of a curve.

    Fields:
        position: Its largest size that fits or, if none does, that is OOM.
        efficiency: None if it never fits.
        cause: The component of a step that costs most, or `memory`. None if little is lost.
    """

    position: Position
    efficiency: Ratio | None
    cause: str | None


def find_curve_limit(grid: SweepGrid, curve: Position, baselines: Baselines) -> CurveLimit | None:
    """Return the end of the curve through a position; None if it never runs on several GPUs."""
    size = grid.size_axis
    assert size
    line = grid.get_line(size, curve)
    fitting = [label for label, point in line.items() if point.is_feasible]
    if not fitting:
        oom = [label for label, point in line.items() if point.status == "out_of_memory"]
        return CurveLimit(size.move(curve, oom[-1]), None, _MEMORY) if oom else None
    point = line[fitting[-1]]
    baseline = baselines.find_baseline(point, per_gpu=True)
    efficiency = baselines.get_ratio(point, per_gpu=True)
    if point.devices == 1 or efficiency is None:  # a finding says why the curve ends there
        return None
    assert baseline and baseline.measures  # noqa: PT018 - narrows types
    cause = _find_largest_loss(baseline.measures, point.measures)
    return CurveLimit(size.move(curve, fitting[-1]), efficiency, cause)


def _find_largest_loss(baseline: PointMetrics, metrics: PointMetrics) -> str | None:
    """Return the component of a step that costs most beyond the baseline's compute, if any does.

    The baseline's own overhead is no excuse: on many GPUs, it may have a large bubble too.
    """
    costs = {name: metrics.device_seconds_per_sample(name) for name in TIME_COMPONENTS}
    ideal = baseline.device_seconds_per_sample("compute_s")
    if ideal >= MAX_NOTED_EFFICIENCY * sum(costs.values()):
        return None
    costs["compute_s"] -= ideal
    return max(costs, key=costs.__getitem__)


def list_limit_columns(grid: SweepGrid, baselines: Baselines) -> list[Column[Position]]:
    """Return the efficiency and the limit of the curve through a position."""

    def get_efficiency(curve: Position) -> Ratio | None:
        limit = find_curve_limit(grid, curve, baselines)
        return limit.efficiency if limit else None

    def get_cell(curve: Position) -> str:
        limit = find_curve_limit(grid, curve, baselines)
        return _name_cause(limit.cause, grid.points[limit.position]) if limit else DASH

    return [
        Column(None, "efficiency", get_efficiency, _format_efficiency, role="answer"),
        Column(None, LIMIT_HEADING, get_cell, role="answer", is_text=True),
    ]


def _name_cause(cause: str | None, point: SweepPoint) -> str:
    """Name a cause in a cell. Communication gets its process group, if the layout has only one."""
    if cause is None:
        return "nothing"
    assert point.plan
    sizes = {name: getattr(point.plan.parallelism, key) for key, name in _GROUPS.items()}
    groups = [name for name, size in sizes.items() if size > 1]
    if cause == _COMMUNICATION and len(groups) == 1:
        return f"{groups[0]} {_CELLS[cause]}"
    return _CELLS[cause]


def _format_efficiency(efficiency: Ratio) -> str:
    return f"{efficiency:.0%}" if efficiency >= 0.01 else "under 1%"


def explain_limit(grid: SweepGrid, limit: CurveLimit) -> Finding:
    """Return in full words what the two columns say of a curve; a detail, since they say it."""
    assert grid.size_axis
    name = grid.name_on(limit.position, [a for a in grid.axes if a is not grid.size_axis])
    figures = {}
    if limit.efficiency is None:
        text = f"memory limits {name}, with OOM at every valid size"
    else:
        verdict = f"{_LOSSES[limit.cause]} limits" if limit.cause else "little is lost with"
        size = grid.describe(limit.position, [grid.size_axis])
        text = f"{verdict} {name}: {_format_efficiency(limit.efficiency)} efficiency on {size}"
        figures["efficiency"] = limit.efficiency
    rows = grid.find_rows([limit.position])
    return Finding("reason", text, rows=rows, figures=figures, is_relevant=False)
