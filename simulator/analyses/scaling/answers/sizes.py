"""How far a job scales, if only its size is swept."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.scaling.answers.pairs import state_ratio
from rehearsal.simulator.analyses.scaling.answers.reasons import explain_loss
from rehearsal.simulator.analyses.scaling.answers.thresholds import state_range
from rehearsal.simulator.analyses.scaling.quantities import TIE_TOLERANCE
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    MIN_SPEEDUP_PER_DOUBLING,
    SizeIncrease,
    compare_device_counts,
    fastest_per_size,
    find_scaling_limit,
    size_increases,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, are_comparable
from rehearsal.simulator.prediction.sweeping.ratio_range import explain_low_end, format_ratio


def judge_scaling(grid: SweepGrid, scans: Sequence[CurveScan]) -> list[Finding]:
    """Say how far a job scales and what it loses; nothing unless only its size is swept."""
    if not (size := grid.size_axis) or len(grid.axes) > 1:
        return []
    points = [*grid.points.values()]
    curve = fastest_per_size(points)
    if len(curve) < 2 or not are_comparable(points):
        return []
    if size.is_group_size:
        return _judge_added_nodes(grid, size)
    limit = find_scaling_limit(points)
    shown = limit or compare_device_counts(curve[0], curve[-1])
    dips = [step for step in size_increases(points) if not step.is_efficient]
    if limit:
        knee = state_scaling_limit(grid, limit, scans)
        # One range is enough, and that of the knee is the more useful.
        gain = _state_gain(grid, limit, has_range=not knee.figures)
        findings = [knee, gain]
    elif dips:
        dip = min(dips, key=lambda step: step.gain_per_doubling)
        findings = [_state_gain(grid, shown), _state_gain(grid, dip, has_range=False)]
    else:
        findings = [_state_gain(grid, shown, f"it scales to {_name_size(grid, shown.after)}, with")]
    findings.append(explain_loss(grid, grid.locate(shown.before), grid.locate(shown.after)))
    # The table's efficiencies are relative to the smallest size.
    cause = explain_low_end(shown.before, shown.after) or explain_low_end(curve[0][0], curve[-1][0])
    return [*findings, cause] if cause else findings


def state_scaling_limit(
    grid: SweepGrid, limit: SizeIncrease, scans: Sequence[CurveScan] = ()
) -> Finding:
    """Name the size beyond which a curve stops paying, with the range of its knee in `scans`."""
    assert grid.size_axis
    text = f"scaling stops paying beyond {_name_size(grid, limit.before)}"
    figures: dict[str, float] = {}
    for knee in (scan for scan in scans if scan.kind == "knee"):
        ends, figures = state_range(grid.size_axis, knee, knee.thresholds[0])
        text += ends
    rows = grid.find_rows(map(grid.locate, (limit.before, limit.after)))
    return Finding("scaling", text, key=grid.size_axis.keys[0], rows=rows, figures=figures)


def _state_gain(
    grid: SweepGrid, increase: SizeIncrease, subject: str = "", *, has_range: bool = True
) -> Finding:
    ends, figures = state_ratio(increase.gain, increase.gain_range if has_range else None)
    subject = subject or f"with {_name_size(grid, increase.after)}, it has"
    before = _name_size(grid, increase.before)
    text = f"{subject} {format_ratio(increase.gain)} times the throughput of {before}{ends}"
    assert grid.size_axis
    if not (increase.is_efficient or grid.size_axis.is_group_size):
        text += f", which is under {MIN_SPEEDUP_PER_DOUBLING} per doubling"
    rows = grid.find_rows(map(grid.locate, (increase.after, increase.before)))
    return Finding("scaling", text, rows=rows, figures=figures)


def _judge_added_nodes(grid: SweepGrid, size: SweepAxis) -> list[Finding]:
    """Say whether more nodes of one group help, against the fewest that can run."""
    first, *larger = fastest_per_size(grid.points.values())
    increase = compare_device_counts(first, max(larger, key=lambda pair: pair[1].throughput))
    after = _name_size(grid, increase.after)
    reason = explain_loss(grid, grid.locate(increase.before), grid.locate(increase.after))
    if increase.gain < 1 + TIE_TOLERANCE:
        gain = _state_gain(grid, increase, f"at best, with {after}, it has")
        return [Finding("verdict", f"more {size.name} do not help"), gain, reason]
    gain = _state_gain(grid, increase, f"it is fastest with {after}, at")
    findings = [replace(gain, **grid.propose(grid.locate(increase.after))), reason]
    losing = [grid.locate(p) for p, metrics in larger if metrics.throughput < first[1].throughput]
    if losing:
        counts = grid.describe(losing[0])
        if losing[1:]:
            counts = size.name_value(join_names([label for (label,) in losing], "or"))
        text = f"with {counts}, it is slower than with {_name_size(grid, increase.before)}"
        findings.append(Finding("scaling", text, rows=grid.find_rows(losing)))
    return findings


def _name_size(grid: SweepGrid, point: SweepPoint) -> str:
    assert grid.size_axis
    return grid.describe(grid.locate(point), [grid.size_axis])
