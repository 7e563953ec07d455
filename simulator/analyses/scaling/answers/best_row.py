"""The best row of a sweep, those that tie with it, and its rivals."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from math import isclose, isfinite, log
from statistics import fmean

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.analyses.scaling.answers.pairs import MAX_TIE, compare_rows
from rehearsal.simulator.analyses.scaling.answers.reasons import (
    explain_lead,
    explain_loss,
    explain_row,
)
from rehearsal.simulator.analyses.scaling.answers.sizes import state_scaling_limit
from rehearsal.simulator.analyses.scaling.quantities import (
    RUN_QUANTITIES,
    SPEEDS,
    TIE_TOLERANCE,
    Quantity,
)
from rehearsal.simulator.analyses.scaling.scaling_limit import fastest_per_size, find_scaling_limit
from rehearsal.simulator.analyses.scaling.sweep_axes import (
    Position,
    SweepAxis,
    SweepGrid,
    merge_phrases,
)
from rehearsal.simulator.analyses.scaling.thresholds.conditions import measure_lead
from rehearsal.simulator.analyses.worker_caveats import is_imbalanced
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.sweeping.ratio_range import explain_low_end, format_uncertainty
from rehearsal.units import Ratio

_MAX_NAMED_TIES = 3
_MIN_NOTABLE_RATIO: Ratio = 1.1

_Ties = Sequence[Sequence[str]]
"""Labels for each axis, such that all their combinations tie with the best point."""


def find_best(grid: SweepGrid, quantity: Quantity) -> Position | None:
    """Return the best point; if the size is swept, at the largest size that can run."""
    positions = [each for each, point in grid.points.items() if quantity.get(point) is not None]
    if positions and (size := _get_fixed_axis(grid, quantity)):
        largest = max((each[size.index] for each in positions), key=size.numbers.__getitem__)
        positions = [each for each in positions if each[size.index] == largest]
    return min(positions, key=lambda each: quantity.rank(grid.points[each]), default=None)


def _get_fixed_axis(grid: SweepGrid, quantity: Quantity) -> SweepAxis | None:
    return grid.size_axis if len(grid.axes) > 1 and not quantity.is_total else None


def _list_free_axes(grid: SweepGrid, quantity: Quantity) -> list[SweepAxis]:
    return [axis for axis in grid.axes if axis is not _get_fixed_axis(grid, quantity)]


def judge_best(grid: SweepGrid, quantity: Quantity, best: Position) -> list[Finding]:
    """Name the best point, and compare it with the next on the axis that matters most."""
    findings = []
    has_range = False
    if axis := _find_widest_axis(grid, quantity, best):
        rival = _find_runner_up(grid, quantity, best, axis)
        comparison = _compare_on_axis(grid, quantity, (best, rival), axis)
        findings += _compare_with_closer_rival(grid, quantity, best, rival)
        findings += [comparison, _explain_best(grid, quantity, best, rival)]
        findings += _name_main_axis(grid, quantity, axis)
        has_range = "ratio_low" in comparison.figures
    else:
        findings.append(explain_row(grid, quantity, best))
    # One range is enough, but that of a whole run is what a user plans with.
    has_interval = not has_range or quantity.name in RUN_QUANTITIES
    findings.append(state_best(grid, quantity, best, has_interval=has_interval))
    return [*findings, *judge_best_curve(grid, quantity, best)]


def _compare_on_axis(
    grid: SweepGrid, quantity: Quantity, pair: tuple[Position, Position], axis: SweepAxis
) -> Finding:
    """Compare two points and say what is held fixed, so that no one takes it for all rows."""
    others = [other for other in _list_free_axes(grid, quantity) if other is not axis]
    name = grid.name_on(pair[0], others)
    return compare_rows(grid, quantity, pair, [axis], place=f"with {name}" if name else "")


def _compare_with_closer_rival(
    grid: SweepGrid, quantity: Quantity, best: Position, rival: Position
) -> list[Finding]:
    """Compare the best point with its closest rival, if that is on an axis that matters less."""
    axes = _list_free_axes(grid, quantity)
    ties = _find_ties(grid, quantity, best, axes)
    rivals = {
        position: axis
        for axis in axes
        for position in _list_ranked(grid, quantity, best, axis)
        if position[axis.index] not in ties[axis.index]
    }
    closest = min([rival, *rivals], key=lambda each: quantity.rank(grid.points[each]))
    if closest == rival:
        return []
    return [_compare_on_axis(grid, quantity, (best, closest), rivals[closest])]


def _explain_best(grid: SweepGrid, quantity: Quantity, best: Position, rival: Position) -> Finding:
    """Say why the rival loses. An efficiency is relative to its own curve, and so is its reason."""
    size = _get_fixed_axis(grid, quantity)
    if size and quantity.name in {"speedup", "efficiency"}:
        smallest = fastest_per_size(grid.get_line(size, rival).values())[0][0]
        if smallest is not grid.points[rival]:
            return explain_loss(grid, grid.locate(smallest), rival)
    return explain_lead(grid, quantity, best, rival)


def state_best(
    grid: SweepGrid, quantity: Quantity, best: Position, *, has_interval: bool = True
) -> Finding:
    """Name the best point and those that tie with it, and give its figure."""
    axes = _list_free_axes(grid, quantity)
    ties = _find_ties(grid, quantity, best, axes)
    value = quantity.get(grid.points[best]) or 0.0
    figures = {quantity.key: value}
    amount = quantity.name_amount(value)
    interval = _cover_ties(grid, quantity, best, ties) if has_interval else None
    if interval and (ends := format_uncertainty(*map(quantity.column.format, interval))):
        amount += ends
        figures |= {"low": interval[0], "high": interval[1]}
    winner = _name_ties(axes, ties)
    rows = grid.find_rows(dict.fromkeys([best, *product(*ties)]))
    scope = _name_scope(grid, quantity, best)
    if winner:
        text = f"{scope}{winner}: {amount}"
    elif axes:
        text = f"{scope}all settings tie within {100 * TIE_TOLERANCE:g} %: {amount}"
    else:
        text = scope + amount
    return Finding("best", text, rows=rows, figures=figures, **grid.propose(best))


def _name_scope(grid: SweepGrid, quantity: Quantity, best: Position) -> str:
    """Return the words that say among which points one is the best; empty if among all."""
    points = grid.points.values()
    scopes = []
    # A point that runs out of memory still has its figure in the table.
    too_large = (quantity.column.get(p) for p in points if p.status == "out_of_memory")
    if size := _get_fixed_axis(grid, quantity):
        scopes.append(f"at {grid.describe(best, [size])}, ")
    elif any(measure_lead(quantity, v, quantity.get(grid.points[best])) > 0 for v in too_large):
        scopes.append("of those that fit, ")
    if quantity.needs_balance and any(map(is_imbalanced, points)):
        scopes.append("of those with balanced workers, ")
    return "".join(scopes)


def judge_best_curve(grid: SweepGrid, quantity: Quantity, best: Position) -> list[Finding]:
    """Say where the best point's curve over sizes stops paying, and what its range allows for."""
    size = _get_fixed_axis(grid, quantity)
    if not (size and quantity.name in SPEEDS):
        return []
    line = [*grid.get_line(size, best).values()]
    findings = []
    if quantity.name in {"speedup", "efficiency"}:
        findings.append(explain_low_end(fastest_per_size(line)[0][0], grid.points[best]))
    if limit := find_scaling_limit(line):
        findings.append(state_scaling_limit(grid, limit))
    return [*filter(None, findings)]


def _cover_ties(
    grid: SweepGrid, quantity: Quantity, best: Position, ties: _Ties
) -> tuple[float, float] | None:
    """Return the best point's interval, extended to those of ties that are much less certain."""
    interval = quantity.get_interval(grid.points[best])
    if not interval:
        return None
    low, high = interval
    for position in product(*ties):
        tie_low, tie_high = quantity.get_interval(grid.points[position]) or interval
        if MIN_LEAD * tie_low < low or tie_high > MIN_LEAD * high:
            low = min(low, tie_low)
            high = max(high, tie_high)
    return low, high


def _find_ties(
    grid: SweepGrid, quantity: Quantity, best: Position, axes: Sequence[SweepAxis]
) -> _Ties:
    """Return the ties. If only some values of an axis tie, they must also have the same cell."""
    labels = [[label] for label in best]
    target = quantity.get(grid.points[best]) or 0.0
    for axis in axes:
        close = []
        equal = []
        for label in axis.phrases:
            points = (grid.points.get(axis.move(position, label)) for position in product(*labels))
            values = [*map(quantity.get, points)]
            if all(v is not None and isclose(v, target, rel_tol=TIE_TOLERANCE) for v in values):
                close.append(label)
                cells = {*map(quantity.column.format, [*values, target])}
                if label == best[axis.index] or len(cells) == 1:
                    equal.append(label)
        labels[axis.index] = close if len(close) == len(axis.phrases) else equal
    return labels


def _name_ties(axes: Sequence[SweepAxis], ties: _Ties) -> str:
    """Name the values of the best points; empty if all values tie."""
    single = [axis for axis in axes if len(ties[axis.index]) == 1]
    names = merge_phrases((axis.keys, axis.phrases[ties[axis.index][0]]) for axis in single)
    several = (_name_values(axis, [*ties[axis.index]]) for axis in axes if axis not in single)
    # Alternatives come last, and `and` then sets them apart from the other values.
    if alternatives := [*filter(None, several)]:
        return " and ".join([*names, *alternatives])
    return join_names(names, "and") if names else ""


def _name_values(axis: SweepAxis, labels: list[str]) -> str:
    """Name several values of an axis; empty if they are all of them."""
    every = [*axis.phrases]
    is_span = axis.numbers and len(axis.keys) == 1
    if labels == every:
        return ""
    if is_span and labels == every[-len(labels) :]:
        return axis.name_value(f"{labels[0]} or more")
    if is_span and labels == every[: len(labels)]:
        return axis.name_value(f"{labels[-1]} or less")
    return join_names([axis.phrases[labels[0]], *labels[1:_MAX_NAMED_TIES]], "or")


def _find_widest_axis(grid: SweepGrid, quantity: Quantity, best: Position) -> SweepAxis | None:
    """Return the axis along which the best point's figure varies most, unless all tie."""
    axes = _list_free_axes(grid, quantity)
    spreads = [quantity.measure_spread(grid.get_line(axis, best).values()) for axis in axes]
    return axes[spreads.index(max(spreads))] if max(spreads, default=0) > MAX_TIE else None


def _list_ranked(
    grid: SweepGrid, quantity: Quantity, best: Position, axis: SweepAxis
) -> list[Position]:
    """Return the positions on one axis through the best point that have a value, the best first."""
    line = grid.get_line(axis, best)
    labels = [label for label, point in line.items() if quantity.get(point) is not None]
    labels.sort(key=lambda label: quantity.rank(line[label]))
    return [axis.move(best, label) for label in labels]


def _find_runner_up(
    grid: SweepGrid, quantity: Quantity, best: Position, axis: SweepAxis
) -> Position:
    """Return the best point on an axis that is not named as a tie of the best."""
    ties = _find_ties(grid, quantity, best, _list_free_axes(grid, quantity))[axis.index]
    ranked = _list_ranked(grid, quantity, best, axis)
    return next((each for each in ranked if each[axis.index] not in ties), ranked[-1])


def _name_main_axis(grid: SweepGrid, quantity: Quantity, axis: SweepAxis) -> list[Finding]:
    """Say that an axis matters most, if it also has the largest effect over the whole grid."""
    axes = _list_free_axes(grid, quantity)
    if len(axes) < 2 or axis is not max(axes, key=partial(_measure_effect, grid, quantity)):
        return []
    verb = "matter" if axis.is_plural else "matters"
    return [Finding("reason", f"of the swept keys, {axis.name} {verb} most", key=axis.keys[0])]


def _measure_effect(grid: SweepGrid, quantity: Quantity, axis: SweepAxis) -> float:
    """Return the spread along an axis, averaged over all values of the others."""
    lines = grid.group([other for other in grid.axes if other is not axis]).values()
    return fmean(quantity.measure_spread(map(grid.points.get, line)) for line in lines)


def compare_with_plain_choice(grid: SweepGrid, quantity: Quantity, best: Position) -> list[Finding]:
    """Compare the best value of an axis with its first, which is usually the plain choice.

    If that is about as good as the best, the worst stands in. If the ratio varies with other keys,
    it is given where it is least and most. These are details, whose ranges may cost predictions.
    """
    if not (axis := _find_widest_axis(grid, quantity, best)):
        return []
    plain = axis.move(best, next(iter(grid.points))[axis.index])
    spread = quantity.measure_spread([grid.points[best], grid.points.get(plain)])
    if spread < log(_MIN_NOTABLE_RATIO):
        plain = _list_ranked(grid, quantity, best, axis)[-1]
    fixed = [*filter(None, (axis, _get_fixed_axis(grid, quantity)))]
    leads = {}
    for position, point in grid.points.items():
        rival = grid.points.get(axis.move(position, plain[axis.index]))
        lead = measure_lead(quantity, quantity.get(point), quantity.get(rival))
        if isfinite(lead) and all(position[each.index] == best[each.index] for each in fixed):
            leads[position] = lead
    places = [min(leads, key=leads.__getitem__), max(leads, key=leads.__getitem__)]
    if leads[places[1]] - leads[places[0]] <= log(_MIN_NOTABLE_RATIO):
        places = [best]
    findings = []
    for position in places:
        pair = [position, axis.move(position, plain[axis.index])]
        if leads[position] < 0:
            pair.reverse()
        comparison = _compare_on_axis(grid, quantity, (pair[0], pair[1]), axis)
        findings.append(replace(comparison, is_relevant=False))
    return findings
