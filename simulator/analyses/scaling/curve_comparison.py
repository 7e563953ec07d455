"""The sentences that compare the curves of a sweep at both of its ends."""

from __future__ import annotations

from collections.abc import Mapping
from math import exp, log
from typing import Any

from rehearsal.simulator.analyses.order_confidence import MIN_LEAD, is_probably_faster
from rehearsal.simulator.analyses.scaling.grid_table import list_rows
from rehearsal.simulator.analyses.scaling.quantities import TIE_TOLERANCE, Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import RANGED_RATIOS, measure_lead
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    error_range,
    format_ratio,
    format_uncertainty,
)

_SPEEDS = frozenset({"step time", "throughput", "duration", "time"})
_MAX_TIE = -log(1 - TIE_TOLERANCE)
# A user cannot simply pick the best value of these keys, so the best point would be no news.
_CIRCUMSTANCES = (
    "cluster.",
    "model.sequence_length",
    "synchronization.bandwidth",
    "synchronization.latency",
    "synchronization.servers",
)

_Line = Mapping[str, Any]
"""The points of a curve that can run, by their labels."""


def compare_curves(grid: SweepGrid, axis: SweepAxis, quantity: Quantity) -> list[str]:
    """Name the curve that is fastest at every value, with its lead at both ends; else nothing."""
    others = [other for other in grid.axes if other is not axis]
    if axis.is_size or quantity.name not in _SPEEDS or not axis.keys[0].startswith(_CIRCUMSTANCES):
        return []

    # Each combination of the other keys is a curve, which keeps only its predicted points.
    lines = {}
    for position in list_rows(grid, others).values():
        name = grid.describe(
            position, [a for a in others if (a.index, position) not in grid.ignored]
        )
        line = grid.get_line(axis, position)
        if points := {k: point for k, point in line.items() if quantity.get(point) is not None}:
            lines[name] = points

    # The winner has a point at every value, and never trails another curve by more than a tie.
    for name, line in lines.items():
        leads = {other: _measure_leads(quantity, line, lines[other]) for other in lines}
        is_incomplete = len(line) < len(axis.phrases)
        if is_incomplete or any(min(margins) < -_MAX_TIE for margins in leads.values()):
            continue
        beaten = [other for other in lines if max(leads[other]) > _MAX_TIE]
        if not beaten:  # all curves tie
            break
        # Its lead is stated over the closest rival, preferably one that it beats clearly.
        clearly_beaten = [other for other in beaten if max(leads[other]) > log(MIN_LEAD)]
        rival = min(
            clearly_beaten or beaten, key=lambda other: sum(leads[other]) / len(leads[other])
        )
        is_strict = len(beaten) == len(lines) - 1 and min(min(leads[k]) for k in beaten) > _MAX_TIE
        if not is_strict:
            claim = "is at least as fast as any other"
        elif len(lines) == 2:
            claim = "is faster"
        else:
            claim = "is fastest"
        lead = _describe_lead(quantity, line, lines[rival])
        return [
            f"At every {axis.singular_name}, {name} {claim}.",
            f"Against {rival}, it is {lead}.",
        ]
    return []


def _measure_leads(quantity: Quantity, line: _Line, other: _Line) -> list[float]:
    """Return the log of a curve's lead at each point of another; -inf where it cannot run."""
    return [
        measure_lead(quantity, quantity.get(line.get(k)), quantity.get(other[k])) for k in other
    ]


def _describe_lead(quantity: Quantity, line: _Line, rival: _Line) -> str:
    """Give a curve's lead at both ends of a rival's, the smaller one with its range."""
    leads = dict(zip(rival, _measure_leads(quantity, line, rival), strict=True))
    labels = [*leads]
    ends = [*dict.fromkeys([labels[0], labels[-1]])]
    closest = min(ends, key=lambda label: (abs(leads[label]) < _MAX_TIE, leads[label]))
    parts: list[str] = []
    for label in ends:
        ratio = exp(leads[label])
        text = f"{format_ratio(ratio)} times{'' if parts else ' as fast'} at {label}"
        if label == closest:
            text += _format_range(quantity, line[label], rival[label], ratio)
        parts.append(text)
    text = ", and ".join(parts)
    if quantity.name in RANGED_RATIOS and is_probably_faster(line[closest], rival[closest]):
        return f"probably faster: {text}"
    return text


def _format_range(quantity: Quantity, point: Any, baseline: Any, ratio: float) -> str:
    if quantity.name not in RANGED_RATIOS:
        return ""
    return format_uncertainty(*map(format_ratio, error_range(baseline, point).times(ratio)))


def describe_open_threshold(
    grid: SweepGrid, axis: SweepAxis, quantity: Quantity, scan: CurveScan
) -> list[str]:
    """Say what is still known of a crossing or knee whose range has no safe end."""
    if scan.kind not in {"crossing", "knee"} or quantity.name not in _SPEEDS & RANGED_RATIOS:
        return []
    if not scan.thresholds or scan.thresholds[0].high is not None:
        return []
    line = {k: p for k, p in grid.get_line(axis, scan.position).items() if quantity.get(p)}
    if scan.kind == "crossing":
        return [f"That point is uncertain: {_describe_leaders(grid, axis, quantity, scan)}."]
    if len(line) < 2:
        return []
    first, *_, last = line
    ratio = exp(measure_lead(quantity, quantity.get(line[last]), quantity.get(line[first])))
    speedup = f"{format_ratio(ratio)} times as fast as with {first}"
    ends = _format_range(quantity, line[last], line[first], ratio)
    return [f"That point is uncertain; with {last}, it is {speedup}{ends}."]


def _describe_leaders(
    grid: SweepGrid, axis: SweepAxis, quantity: Quantity, crossing: CurveScan
) -> str:
    """Say which of two curves that cross leads at each end of the sweep, and by how much."""
    curve_axis = [other for other in grid.axes if other is not axis][-1]
    lines = {
        grid.describe(position, [curve_axis]): grid.get_line(axis, position)
        for position in (crossing.position, crossing.rival)
    }
    # The ends are the first and the last value at which both curves have a prediction.
    labels = [k for k in axis.phrases if all(quantity.get(line.get(k)) for line in lines.values())]
    clauses = []
    for label in (labels[0], labels[-1]):
        points = [(name, line[label]) for name, line in lines.items()]
        (name, leader), (_, other) = sorted(points, key=lambda named: quantity.rank(named[1]))
        ratio = exp(measure_lead(quantity, quantity.get(leader), quantity.get(other)))
        # The claim is only as strong as the lead: a tie, a probable lead, or a ratio.
        if ratio <= MIN_LEAD:
            clause = f"either will do, within {100 * (MIN_LEAD - 1):.0f} %"
        elif is_probably_faster(leader, other):
            clause = f"{name} is probably faster, by {100 * (ratio - 1):.0f} %"
        else:
            ends = _format_range(quantity, leader, other, ratio)
            clause = f"{name} is {format_ratio(ratio)} times as fast{ends}"
        clauses.append(f"at {label}, {clause}")
    return "; ".join(clauses)
