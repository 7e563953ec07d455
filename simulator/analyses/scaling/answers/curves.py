"""Compare the curves of a sweep at both of its ends."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import log

from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.analyses.scaling.answers.pairs import MAX_TIE, compare_rows
from rehearsal.simulator.analyses.scaling.answers.reasons import explain_lead
from rehearsal.simulator.analyses.scaling.grid_table import list_rows
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import RANGED_RATIOS, measure_lead
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.findings import Finding

_SPEEDS = frozenset({"step time", "throughput", "duration", "time"})
# A user cannot simply pick the best value of these keys, so the best point would be no news.
_CIRCUMSTANCES = (
    "cluster.",
    "model.sequence_length",
    "synchronization.bandwidth",
    "synchronization.latency",
    "synchronization.servers",
)
_MIN_LEAD_PERCENT = f"{100 * (MIN_LEAD - 1):.0f} %"

_Values = Mapping[str, float]
"""The figures of a curve's points that can run, by their labels."""


def compare_curves(grid: SweepGrid, axis: SweepAxis, quantity: Quantity) -> list[Finding]:
    """Name the curve that is fastest at every value, with its lead at both ends; else nothing."""
    others = [other for other in grid.axes if other is not axis]
    if axis.is_size or quantity.name not in _SPEEDS or not axis.keys[0].startswith(_CIRCUMSTANCES):
        return []
    curves = {
        each: _get_values(grid, axis, quantity, each) for each in list_rows(grid, others).values()
    }
    curves = {position: values for position, values in curves.items() if values}

    # The winner has a point at every value, and never trails another curve by more than a tie.
    for position, values in curves.items():
        leads = {other: _measure_leads(quantity, values, curves[other]) for other in curves}
        is_incomplete = len(values) < len(axis.phrases)
        if is_incomplete or any(min(margins.values()) < -MAX_TIE for margins in leads.values()):
            continue
        beaten = {k: margins for k, margins in leads.items() if max(margins.values()) > MAX_TIE}
        if not beaten:  # all curves tie
            break
        is_strict = len(beaten) == len(curves) - 1
        is_strict &= all(min(margins.values()) > MAX_TIE for margins in beaten.values())
        claim = "is fastest" if is_strict else "is at least as fast as any other"
        best = Finding(
            "best",
            f"{grid.name_on(position, others)} {claim} at every {axis.singular_name}",
            rows=grid.find_rows(axis.move(position, label) for label in values),
            **grid.propose(position, without=axis),
        )
        # Its lead is stated over the closest rival, preferably one that it beats clearly.
        clearly_beaten = [k for k in beaten if max(leads[k].values()) > log(MIN_LEAD)]
        rival = min(clearly_beaten or beaten, key=lambda k: sum(leads[k].values()) / len(leads[k]))
        return [best, *_compare_ends(grid, axis, quantity, (position, rival), leads[rival])]
    return []


def _get_values(grid: SweepGrid, axis: SweepAxis, quantity: Quantity, curve: Position) -> _Values:
    values = {label: quantity.get(point) for label, point in grid.get_line(axis, curve).items()}
    return {label: value for label, value in values.items() if value is not None}


def _measure_leads(quantity: Quantity, values: _Values, other: _Values) -> _Values:
    """Return the log of a curve's lead at each point of another; -inf where it cannot run."""
    return {label: measure_lead(quantity, values.get(label), other[label]) for label in other}


def _compare_ends(
    grid: SweepGrid,
    axis: SweepAxis,
    quantity: Quantity,
    curves: tuple[Position, Position],
    leads: _Values,
) -> list[Finding]:
    """Give a curve's lead at both ends of a rival's, the smaller one with its range."""
    others = [other for other in grid.axes if other is not axis]
    labels = [*leads]
    ends = [*dict.fromkeys([labels[0], labels[-1]])]
    closest = min(ends, key=lambda label: (abs(leads[label]) < MAX_TIE, leads[label]))
    findings = []
    for label in ends:
        pair = (axis.move(curves[0], label), axis.move(curves[1], label))
        place = f"at {label}"
        has_range = label == closest
        findings.append(
            compare_rows(grid, quantity, pair, others, place=place, has_range=has_range)
        )
    widest = max(labels, key=leads.__getitem__)
    winner, rival = (axis.move(curve, widest) for curve in curves)
    return [*findings, explain_lead(grid, quantity, winner, rival)]


def judge_tied_curves(grid: SweepGrid, axis: SweepAxis, quantity: Quantity) -> Finding | None:
    """Say that the curves are about equal at every value, if they are."""
    columns = (map(grid.points.get, positions) for positions in grid.group([axis]).values())
    if max(map(quantity.measure_spread, columns)) >= log(MIN_LEAD):
        return None
    return Finding("verdict", f"the curves are within {_MIN_LEAD_PERCENT} of each other")


def judge_open_threshold(
    grid: SweepGrid, axis: SweepAxis, quantity: Quantity, scan: CurveScan
) -> list[Finding]:
    """Say what is still known of a crossing or knee whose range has no safe end."""
    if scan.kind not in {"crossing", "knee"} or quantity.name not in _SPEEDS & RANGED_RATIOS:
        return []
    if not scan.thresholds or scan.thresholds[0].high is not None:
        return []
    text = "the threshold is uncertain: its likely range reaches beyond the sweep"
    warning = Finding("warning", text, key=axis.keys[0])
    if scan.kind == "crossing":
        return [warning, *_compare_leaders(grid, axis, quantity, scan)]
    labels = [*_get_values(grid, axis, quantity, scan.position)]
    if len(labels) < 2:
        return []
    ends = [axis.move(scan.position, label) for label in (labels[-1], labels[0])]
    faster, slower = sorted(ends, key=lambda end: quantity.rank(grid.points[end]))
    return [warning, replace(compare_rows(grid, quantity, (faster, slower), [axis]), kind="change")]


def _compare_leaders(
    grid: SweepGrid, axis: SweepAxis, quantity: Quantity, crossing: CurveScan
) -> list[Finding]:
    """Say which of two curves that cross leads at each end of the sweep, and by how much."""
    curve_axis = [other for other in grid.axes if other is not axis][-1]
    curves = (crossing.position, crossing.rival)
    own, rival = (_get_values(grid, axis, quantity, curve) for curve in curves)
    labels = [label for label in own if label in rival]
    findings = []
    for label in (labels[0], labels[-1]):
        positions = (axis.move(curve, label) for curve in curves)
        leader, other = sorted(positions, key=lambda each: quantity.rank(grid.points[each]))
        pair = (leader, other)
        if abs(measure_lead(quantity, own[label], rival[label])) <= log(MIN_LEAD):
            text = f"at {label}, either will do, within {_MIN_LEAD_PERCENT}"
            findings.append(Finding("runner-up", text, rows=grid.find_rows(pair)))
        else:
            findings.append(compare_rows(grid, quantity, pair, [curve_axis], place=f"at {label}"))
    return findings
