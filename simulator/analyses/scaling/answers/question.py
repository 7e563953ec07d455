"""Decide what a sweep asks, and answer it."""

from __future__ import annotations

from collections.abc import Sequence
from math import log

from rehearsal.simulator.analyses.order_confidence import advise_on_schemes, warn_of_tcp_lead
from rehearsal.simulator.analyses.scaling.answers.best_row import (
    compare_with_plain_choice,
    judge_best,
    judge_best_curve,
    state_best,
)
from rehearsal.simulator.analyses.scaling.answers.curves import (
    compare_curves,
    judge_open_threshold,
    judge_tied_curves,
)
from rehearsal.simulator.analyses.scaling.answers.reasons import explain_peak
from rehearsal.simulator.analyses.scaling.answers.sizes import judge_scaling
from rehearsal.simulator.analyses.scaling.answers.thresholds import state_thresholds
from rehearsal.simulator.analyses.scaling.quantities import AMOUNTS, SPEEDS, Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit
from rehearsal.simulator.analyses.scaling.thresholds.record import MAX_NAMED_CURVES, CurveScan
from rehearsal.simulator.analyses.worker_caveats import warn_of_imbalance, warn_of_start
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio

_MAX_START_EFFECT: Ratio = 2  # pushes and pulls that take turns can share a duplex link


def answer_question(  # noqa: PLR0913 - the parts of a `SweepView`
    grid: SweepGrid,
    quantity: Quantity,
    best: Position,
    limits: Sequence[Limit],
    scans: Sequence[CurveScan],
    *,
    explain: bool = False,
) -> list[Finding]:
    """State the thresholds, or else how the curves compare or which point is best.

    Args:
        explain: Add the comparisons whose ranges may cost further predictions.
    """

    def judge_points() -> list[Finding]:
        if quantity.name in SPEEDS and (scaling := judge_scaling(grid, scans)):
            return scaling
        details = compare_with_plain_choice(grid, quantity, best) if explain else []
        return [*judge_best(grid, quantity, best), *details]

    axis = grid.numeric_axis
    kinds = {scan.kind for scan in scans}
    if axis and not limits and kinds <= {"knee"}:
        if comparison := compare_curves(grid, axis, quantity):
            return comparison
        if scans[1:] and not axis.is_size and (tie := judge_tied_curves(grid, axis, quantity)):
            return [tie, *state_thresholds(grid, quantity, limits, scans[:1])]
        if axis.is_size or scans[1:]:  # a knee is for one curve; sizes have their own answer
            return judge_points()
    if not (limits or scans):
        return judge_points()
    findings = state_thresholds(grid, quantity, limits, scans)
    if axis and any(limit.is_share for limit in limits):
        # Shares of each curve's own best do not say which curve is better.
        return [*findings, *compare_curves(grid, axis, quantity)[:1]]
    if not axis or limits or len(kinds) > 1 or not all(scan.is_only for scan in scans):
        return findings
    if still_known := judge_open_threshold(grid, axis, quantity, scans[0]):
        return [*findings, *still_known]
    return [*findings, *_add_best(grid, quantity, best, scans)]


def _add_best(
    grid: SweepGrid, quantity: Quantity, best: Position, scans: Sequence[CurveScan]
) -> list[Finding]:
    """Name the best point beside a memory limit, or among more curves than an answer names."""
    axis = grid.numeric_axis
    assert axis
    has_few_curves = len(grid.points) <= MAX_NAMED_CURVES * len(axis.numbers)
    is_about_speed = quantity.name != "throughput" or axis.is_size
    is_news = (scans[0].kind == "memory" and is_about_speed) or not has_few_curves
    if not is_news or quantity.name == "peak memory":
        return []
    if quantity.name in SPEEDS and (scaling := judge_scaling(grid, scans)):
        return scaling
    return [state_best(grid, quantity, best), *judge_best_curve(grid, quantity, best)]


def explain_failure(grid: SweepGrid, quantity: Quantity) -> list[Finding]:
    """Say why no point of a sweep is the best."""
    points = grid.points.values()
    if not points:  # it was interrupted before the first
        return []
    if any(point.is_feasible for point in points):
        return [Finding("verdict", f"no point has a known {quantity.name}")]
    is_oom = {point.status for point in points} == {"out_of_memory"}
    findings = [Finding("verdict", "no point fits in memory" if is_oom else "no point can run")]
    if nearest := find_nearest_to_fit(grid):
        findings.append(explain_peak(grid, nearest[0]))
    return findings


def find_nearest_to_fit(grid: SweepGrid) -> list[Position]:
    """Return the OOM point with the lowest peak on the most GPUs, if there is any."""
    oom = {k: p.measures for k, p in grid.points.items() if p.status == "out_of_memory"}
    return sorted(oom, key=lambda k: (-oom[k].devices, oom[k].memory_peak_bytes))[:1]


def list_lead_caveats(
    grid: SweepGrid, quantity: Quantity, best: Position, *, has_thresholds: bool
) -> list[Finding]:
    """Say where the lead of a transport or a scheme may mislead."""
    if quantity.name in AMOUNTS:
        return []
    findings = [warn_of_tcp_lead((grid.settings[k], point) for k, point in grid.points.items())]
    winner = grid.points[best]
    if not isinstance(winner, SweepPoint):
        return [*filter(None, findings)]
    # The rows that differ from the best one in a single key, the closest first.
    rivals = [
        axis.move(best, label)
        for axis in grid.axes
        if not axis.numbers or len(grid.axes) == 1
        for label, point in grid.get_line(axis, best).items()
        if point is not winner and quantity.get(point) is not None
    ]
    rivals.sort(key=lambda rival: quantity.rank(grid.points[rival]))
    compared = [best]
    for rival in rivals:
        # Only a sweep of one key has run its replicates. In others, they are for close rivals.
        lead = quantity.measure_spread([winner, grid.points[rival]])
        if len(grid.axes) == 1 or lead < log(_MAX_START_EFFECT):
            compared.append(rival)
    findings.append(warn_of_imbalance(grid.select_rows(grid.points)))
    findings.append(warn_of_start(grid.select_rows(compared)))
    if not has_thresholds:  # those have their own ranges, and are about other rows
        findings.append(advise_on_schemes(grid.rows[best], grid.select_rows([best, *rivals])))
    return [*filter(None, findings)]
