"""What a search over a numeric key says about its curves, in the words of a sweep."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.simulator.analyses.scaling.answers.curves import compare_curves
from rehearsal.simulator.analyses.scaling.thresholds.record import list_thresholds
from rehearsal.simulator.analyses.search.search_data import Curves
from rehearsal.simulator.findings import Finding

_Settings = Sequence[Mapping[str, Any]]


def list_threshold_findings(
    curves: Curves | None, rows: _Settings = (), *, has_winner: bool
) -> list[Finding]:
    """State the thresholds of a search, or that nothing meets its limits; else nothing.

    Args:
        rows: The swept values of each row of the table, if its rows are points of the curves.
    """
    if not (curves and any(point.is_feasible for point in curves.grid.points.values())):
        return []
    kinds = {each.kind for each in list_thresholds(curves.scans)}
    if curves.grid.axes[1:]:  # a sweep's answer names the knee of one curve only
        kinds.discard("knee")
    if not kinds and (has_winner or not curves.limits):
        return []
    answers = _with_rows(curves, rows).build_view().list_answers()
    # A search names its own winner.
    return [finding for finding in answers if finding.kind not in {"best", "runner-up"}]


def list_curve_findings(curves: Curves | None, rows: _Settings) -> list[Finding]:
    """Name the curve that is fastest at every value, if there is one and no limit was set."""
    if not (curves and (axis := curves.grid.numeric_axis)) or curves.limits:
        return []
    grid = _with_rows(curves, rows).grid
    quantity = curves.build_view().quantity.for_ranking(grid.points.values())
    findings = compare_curves(grid, axis, quantity)
    return [replace(each, kind="verdict") if each.kind == "best" else each for each in findings]


def _with_rows(curves: Curves, rows: _Settings) -> Curves:
    settings = curves.grid.settings
    indices = {position: rows.index(each) for position, each in settings.items() if each in rows}
    return curves._replace(grid=replace(curves.grid, rows=indices))
