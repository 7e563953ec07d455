"""What a search over a numeric key says about its curves, in the words of a sweep."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.simulator.analyses.scaling.answers.curves import compare_curves
from rehearsal.simulator.analyses.scaling.thresholds.conditions import measure_slack
from rehearsal.simulator.analyses.scaling.thresholds.record import list_thresholds
from rehearsal.simulator.analyses.search.conclusion import name_settings
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY
from rehearsal.simulator.analyses.search.search_data import Curves
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_Settings = Sequence[Mapping[str, Any]]
_Ranked = Sequence[tuple[Mapping[str, Any], SweepPoint]]


def list_threshold_findings(
    curves: Curves | None, ranked: _Ranked, rows: _Settings = ()
) -> list[Finding]:
    """State the thresholds of a search, or that nothing meets its limits; else nothing.

    Args:
        ranked: The layouts within the limits with their swept values, the best first.
        rows: The swept values of each row of the table, if its rows are points of the curves.
    """
    if not (curves and any(point.is_feasible for point in curves.grid.points.values())):
        return []
    kinds = {each.kind for each in list_thresholds(curves.scans)}
    if curves.grid.axes[1:]:  # a sweep's answer names the knee of one curve only
        kinds.discard("knee")
    if not kinds and (ranked or not curves.limits):
        return []
    answers = _with_rows(curves, rows).build_view().list_answers()
    # A search names its own winner.
    findings = [finding for finding in answers if finding.kind not in {"best", "runner-up"}]
    reasons = (_explain_node_count(curves, settings, point) for settings, point in ranked)
    if reason := next(filter(None, reasons), None):
        return [*(finding for finding in findings if finding.kind != "reason"), reason]
    return findings


def _explain_node_count(
    curves: Curves, settings: Mapping[str, Any], point: SweepPoint
) -> Finding | None:
    """If a layout is at a threshold of nodes, compare it with the nearest swept count that misses.

    A sweep compares the swept counts on both sides, but a search has a row at the threshold itself.
    """
    assert point.plan
    nodes = point.plan.cluster.nodes
    grid = curves.grid
    at_threshold = (
        each
        for each in list_thresholds(curves.scans)
        if (each.kind, each.key, each.value) == ("limit", NODES_KEY, nodes)
        and each.at.items() <= settings.items()
    )
    if (threshold := next(at_threshold, None)) is None:
        return None
    beyond = {
        values[NODES_KEY]: grid.points[position]
        for position, values in grid.settings.items()
        if threshold.at.items() <= values.items()
        and grid.points[position].is_feasible
        and values[NODES_KEY] != nodes
        and (values[NODES_KEY] < nodes) == threshold.is_minimum
    }
    if not beyond:
        return None
    count = min(beyond, key=lambda other: abs(other - nodes))
    limits = curves.build_view().limits
    quantity = min(limits, key=lambda each: measure_slack([each], beyond[count]) or 0.0).quantity
    met, missed = map(quantity.get, (point, beyond[count]))
    if met is None or missed is None:
        return None
    place = f" ({name_settings(threshold.at)})" if threshold.at else ""
    text = (
        f"the {quantity.name} is {quantity.name_figure(met)} with {pluralize(nodes, 'node')}, and"
        f" {quantity.name_figure(missed)} with {pluralize(count, 'node')}{place}"
    )
    figures = {quantity.key: met, f"rival_{quantity.key}": missed}
    return Finding("reason", text, key=NODES_KEY, figures=figures)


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
