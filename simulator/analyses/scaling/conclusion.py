"""The conclusion of a sweep: a few sentences whose figures are in its table."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import product
from math import exp, isclose, isfinite, log
from statistics import fmean
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.order_confidence import (
    MIN_LEAD,
    describe_coin_toss,
    describe_tcp_lead,
    is_probably_faster,
)
from rehearsal.simulator.analyses.scaling.curve_comparison import (
    compare_curves,
    describe_open_threshold,
)
from rehearsal.simulator.analyses.scaling.quantities import (
    RUN_QUANTITIES,
    SPEEDS,
    TIE_TOLERANCE,
    Quantity,
)
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    LOSS_NAMES,
    MAX_NOTED_EFFICIENCY,
    MIN_SPEEDUP_PER_DOUBLING,
    compare_device_counts,
    fastest_per_size,
    find_final_limit,
    size_increases,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import (
    Position,
    SweepAxis,
    SweepGrid,
    merge_phrases,
)
from rehearsal.simulator.analyses.scaling.thresholds.conditions import (
    RANGED_RATIOS,
    Limit,
    measure_lead,
)
from rehearsal.simulator.analyses.scaling.thresholds.record import MAX_NAMED_CURVES, CurveScan
from rehearsal.simulator.analyses.scaling.thresholds.wording import describe_scans, format_range
from rehearsal.simulator.analyses.worker_caveats import (
    describe_imbalance,
    describe_start,
    is_imbalanced,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, are_comparable
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    describe_low_end,
    error_range,
    format_ratio,
    format_uncertainty,
)
from rehearsal.units import Ratio

_MAX_NAMED_TIES = 3
_MAX_START_EFFECT: Ratio = 2  # pushes and pulls that take turns can share a duplex link
_MIN_NOTABLE_RATIO: Ratio = 1.1
_AMOUNTS = frozenset({"peak memory", "mean staleness", "network traffic per node and step"})


def find_best(grid: SweepGrid, quantity: Quantity) -> Position | None:
    """Return the best point; if the size is swept, at the largest size that can run."""
    positions = [each for each, point in grid.points.items() if quantity.get(point) is not None]
    if positions and (size := _get_fixed_axis(grid, quantity)):
        largest = max((each[size.index] for each in positions), key=size.numbers.__getitem__)
        positions = [each for each in positions if each[size.index] == largest]
    return min(positions, key=lambda each: quantity.rank(grid.points[each]), default=None)


def conclude(
    grid: SweepGrid,
    quantity: Quantity,
    best: Position,
    limits: Sequence[Limit],
    scans: Sequence[CurveScan],
) -> list[str]:
    """Answer the sweep's question, and say where a scheme's lead may mislead."""
    sentences = answer_question(grid, quantity, best, limits, scans)
    rows = ((grid.settings[position], point) for position, point in grid.points.items())
    if quantity.name not in _AMOUNTS and (caveat := describe_tcp_lead(rows)):
        sentences.append(caveat)
    winner = grid.points[best]
    if not isinstance(winner, SweepPoint) or quantity.name in _AMOUNTS:
        return sentences
    imbalanced = {grid.describe(k): p for k, p in grid.points.items() if is_imbalanced(p)}
    # The rows that differ from the best one in a single key, the closest first.
    rivals = [
        (axis.phrases[label], axis.move(best, label))
        for axis in grid.axes
        if not axis.numbers or len(grid.axes) == 1
        for label, point in grid.get_line(axis, best).items()
        if point is not winner and quantity.get(point) is not None
    ]
    rivals.sort(key=lambda rival: quantity.rank(grid.points[rival[1]]))
    compared = [best]
    for _, position in rivals:
        # Only a sweep of one key has run its replicates. In others, they are for close rivals.
        lead = quantity.measure_spread([winner, grid.points[position]])
        if len(grid.axes) == 1 or lead < log(_MAX_START_EFFECT):
            compared.append(position)
    sentences.append(describe_start({grid.describe(each): grid.points[each] for each in compared}))
    if not (limits or scans):  # those have their own ranges, and are about other rows
        sentences.append(describe_coin_toss(winner, {name: grid.points[k] for name, k in rivals}))
    return [*filter(None, [describe_imbalance(imbalanced), *sentences])]


def answer_question(
    grid: SweepGrid,
    quantity: Quantity,
    best: Position,
    limits: Sequence[Limit],
    scans: Sequence[CurveScan],
) -> list[str]:
    """State the thresholds, or else how the curves compare or which point is best."""
    axis = grid.numeric_axis
    kinds = {scan.kind for scan in scans}
    if axis and not limits and kinds <= {"knee"}:
        if comparison := compare_curves(grid, axis, quantity):
            return comparison
        if scans[1:] and not axis.is_size and _do_curves_tie(grid, axis, quantity):
            tie = f"The curves are within {100 * (MIN_LEAD - 1):.0f} % of each other."
            return [tie, *describe_scans(grid, quantity, limits, scans[:1])]
        if axis.is_size or scans[1:]:  # a knee is for one curve; sizes have their own sentence
            scaling = _describe_scaling(grid, scans) if quantity.name in SPEEDS else []
            return scaling or _describe_best(grid, quantity, best)
    found = describe_scans(grid, quantity, limits, scans)
    if axis and scans and len(found) == 1:
        found += describe_open_threshold(grid, axis, quantity, scans[0])
    if axis and any(limit.is_share for limit in limits):
        # Shares of each curve's own best do not say which curve is better.
        return [*compare_curves(grid, axis, quantity)[:1], *found]
    # The best point is news only beside a memory limit, or among more curves than a sentence names.
    has_few_curves = bool(axis and len(grid.points) <= MAX_NAMED_CURVES * len(axis.numbers))
    is_about_speed = quantity.name != "throughput" or bool(axis and axis.is_size)
    is_news = ("memory" in kinds and is_about_speed) or not has_few_curves
    is_news &= quantity.name != "peak memory"
    if limits or len(found) > 1 or (found and not is_news):
        return found
    scaling = _describe_scaling(grid, scans) if quantity.name in SPEEDS else []
    sentences = scaling or _describe_best(grid, quantity, best)
    return [*found, sentences[0]] if found else sentences


def _do_curves_tie(grid: SweepGrid, axis: SweepAxis, quantity: Quantity) -> bool:
    columns = (map(grid.points.get, positions) for positions in grid.group([axis]).values())
    return max(map(quantity.measure_spread, columns)) < log(MIN_LEAD)


def _describe_best(grid: SweepGrid, quantity: Quantity, best: Position) -> list[str]:
    """Name the best point and those that tie, and compare it on the axis that matters most."""
    point = grid.points[best]
    size = _get_fixed_axis(grid, quantity)
    axes = [axis for axis in grid.axes if axis is not size]
    ties = _find_ties(grid, quantity, best, axes)
    names = merge_phrases((axis.keys, _name_values(axis, ties[axis.index])) for axis in axes)
    subject = f"At {grid.describe(best, [size])}, the" if size else "The"
    # A point that runs out of memory still has its figure in the table.
    others = (each for each in grid.points.values() if each.status == "out_of_memory")
    leads = (measure_lead(quantity, quantity.column.get(p), quantity.get(point)) for p in others)
    if not size and any(lead > 0 for lead in leads):
        subject = "Among those that fit, the"
    if quantity.needs_balance and any(map(is_imbalanced, grid.points.values())):
        subject = f"Otherwise, {subject[0].lower()}{subject[1:]}"
    value = quantity.name_figure(quantity.get(point))
    comparison, has_range = _describe_rival(grid, quantity, best, axes)
    if not has_range and (interval := _cover_ties(grid, quantity, best, ties)):
        value += format_uncertainty(*map(quantity.column.format, interval))
    if names:
        # Alternatives come last, and `and` then sets them apart from the other values.
        names = sorted(names, key=lambda name: " or " in name)
        winner = " and ".join(names) if " or " in names[-1] else join_names(names, "and")
        claim = f"{quantity.best} with {winner}: {value}"
    else:
        claim = f"{value}, within {100 * TIE_TOLERANCE:g} % for every setting" if axes else value
    causes = []
    if size and quantity.name in SPEEDS:
        line = grid.get_line(size, best)
        if quantity.name in {"speedup", "efficiency"}:
            causes = describe_low_end(fastest_per_size(line.values())[0][0], point)
        if limit := find_final_limit([*line.values()]):
            claim += f", but scaling stops paying beyond {_name_size(size, line, limit.before)}"
    return [f"{subject} {quantity.name} is {claim}.", *causes, *filter(None, [comparison])]


def _cover_ties(
    grid: SweepGrid, quantity: Quantity, best: Position, ties: Sequence[Sequence[str]]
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


def _describe_scaling(grid: SweepGrid, scans: Sequence[CurveScan]) -> list[str]:
    """Say how far a job scales and what it loses; empty unless only its size is swept."""
    if not (size := grid.size_axis) or len(grid.axes) > 1:
        return []
    line = {label: point for (label,), point in grid.points.items()}
    curve = fastest_per_size(line.values())
    if len(curve) < 2 or not are_comparable(line.values()):
        return []
    if size.is_group_size:
        return _describe_added_nodes(size, line)
    limit = find_final_limit([*line.values()])
    shown = limit or compare_device_counts(curve[0], curve[-1])
    before = _name_size(size, line, shown.before)
    after = _name_size(size, line, shown.after)
    gain = f"{format_ratio(shown.gain)} times the throughput"
    ends = format_uncertainty(*map(format_ratio, shown.gain_range))
    dips = [step for step in size_increases(line.values()) if not step.is_efficient]
    if limit:
        knees = [each for each in scans if each.kind == "knee"]
        if knee_range := "".join(format_range(size, knee, knee.thresholds[0]) for knee in knees):
            before += knee_range
            ends = ""
        sentence = (
            f"Scaling stops paying beyond {before}: with {after} it has {gain}{ends},"
            f" which is under {MIN_SPEEDUP_PER_DOUBLING} per doubling."
        )
    elif dips:
        dip = min(dips, key=lambda step: step.gain_per_doubling)
        start = _name_size(size, line, dip.before)
        end = _name_size(size, line, dip.after)
        sentence = (
            f"With {after} it has {gain} of {before}{ends}, although the step from {start} to"
            f" {end} gives only {format_ratio(dip.gain)} times."
        )
    else:
        sentence = f"It scales to {after}, with {gain} of {before}{ends}."
    efficiency = shown.gain * (shown.before.devices or 0) / (shown.after.devices or 1)
    # The table's efficiencies are relative to the smallest size.
    causes = describe_low_end(shown.before, shown.after) or describe_low_end(
        curve[0][0], curve[-1][0]
    )
    sentences = [sentence, *causes]
    if efficiency >= MAX_NOTED_EFFICIENCY:
        return sentences
    return [*sentences, f"The largest loss comes from {LOSS_NAMES[shown.bottleneck]}."]


def _describe_added_nodes(size: SweepAxis, line: dict[str, Any]) -> list[str]:
    """Say whether more nodes of one group help, against the fewest that can run."""
    curve = fastest_per_size(line.values())
    first, *larger = curve
    best = max(larger, key=lambda pair: pair[1].throughput)
    increase = compare_device_counts(first, best)
    before = _name_size(size, line, increase.before)
    after = _name_size(size, line, increase.after)
    ends = format_uncertainty(*map(format_ratio, increase.gain_range))
    gain = f"{format_ratio(increase.gain)} times the throughput of {before}{ends}"
    if increase.gain < 1 + TIE_TOLERANCE:
        return [f"More {size.name} do not help: at best, with {after}, it has {gain}."]
    sentences = [f"It is fastest with {after}, at {gain}."]
    losing = [point for point, metrics in larger if metrics.throughput < first[1].throughput]
    if losing:
        counts = [label for label, point in line.items() if any(point is p for p in losing)]
        phrase = size.phrases[counts[0]]
        if len(counts) > 1:
            phrase = size.name_value(join_names(counts, "or"))
        sentences.append(f"With {phrase}, it is slower than with {before}.")
    return sentences


def _get_fixed_axis(grid: SweepGrid, quantity: Quantity) -> SweepAxis | None:
    return grid.size_axis if len(grid.axes) > 1 and not quantity.is_total else None


def _find_ties(
    grid: SweepGrid, quantity: Quantity, best: Position, axes: Sequence[SweepAxis]
) -> list[list[str]]:
    """Return labels for each axis, such that all their combinations tie with the best point.

    If only some values of an axis tie, they must also have the same cell in the table.
    """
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


def _name_values(axis: SweepAxis, labels: list[str]) -> str:
    """Name some values of an axis; empty if they are all of them."""
    every = [*axis.phrases]
    is_span = axis.numbers and len(axis.keys) == 1 < len(labels)
    if labels == every:
        return ""
    if is_span and labels == every[-len(labels) :]:
        return axis.name_value(f"{labels[0]} or more")
    if is_span and labels == every[: len(labels)]:
        return axis.name_value(f"{labels[-1]} or less")
    return join_names([axis.phrases[labels[0]], *labels[1:_MAX_NAMED_TIES]], "or")


def _describe_rival(
    grid: SweepGrid, quantity: Quantity, best: Position, axes: Sequence[SweepAxis]
) -> tuple[str, bool]:
    """Say what one other value would cost, and whether that states the uncertainty.

    The value is the first of its axis, which is usually the plain choice. If that is about as good
    as the best, it is the worst.
    """
    # The rival lies on the axis along which the best point's figure varies most.
    point = grid.points[best]
    spreads = [quantity.measure_spread(grid.get_line(a, best).values()) for a in axes]
    if max(spreads, default=0) <= -log(1 - TIE_TOLERANCE):
        return "", False
    axis = axes[spreads.index(max(spreads))]
    line = {k: p for k, p in grid.get_line(axis, best).items() if quantity.get(p) is not None}
    label = next(iter(grid.points))[axis.index]
    if quantity.measure_spread([point, line.get(label)]) < log(_MIN_NOTABLE_RATIO):
        label = max(line, key=lambda candidate: quantity.rank(line[candidate]))
    name = axis.phrases[label]

    # The axis is said to matter most only if it also has the largest effect over the whole grid.
    start = ""
    if len(axes) > 1 and axis is max(axes, key=partial(_measure_effect, grid, quantity)):
        subject = axis.name if axis.name.isupper() and axis.name != "GPU" else f"The {axis.name}"
        start = f"{subject} {'matter' if axis.is_plural else 'matters'} most: "

    pairs = _pair_points(grid, quantity, best, axis, label)
    varying = [other for other in grid.axes if len({key[other.index] for key in pairs}) > 1]
    word = "at" if all(other.numbers for other in varying) else "for"
    figures = []
    for key, pair in pairs.items():
        figure = _format_comparison(quantity, *pair)
        if varying:
            figure += f" {word} {grid.describe(key, varying)}"
        figures.append(figure)

    # Only a ratio ("... times") gets a range, which is that of the last pair.
    last = [*pairs.values()][-1]
    text = ", and ".join(figures)
    ends = _format_ratio_range(quantity, *last) if " times" in text else ""
    clause = f"with {name} it is {text}{ends}"
    if quantity.best == "highest" and " times" in text:
        clause = (
            f"against {name} it is {text}{ends}"
            if varying
            else f"it is {text} as with {name}{ends}"
        )
    if ends and is_probably_faster(*last):
        clause += f", so {axis.phrases[best[axis.index]]} is probably faster"
    sentence = f"{start}{clause if start else clause[0].upper() + clause[1:]}."
    return sentence, bool(ends)


def _pair_points(
    grid: SweepGrid, quantity: Quantity, best: Position, axis: SweepAxis, label: str
) -> dict[Position, tuple[Any, Any]]:
    """Pair the best point with its rival; if their ratio varies, where it is least and most."""
    fixed = [*filter(None, (axis, _get_fixed_axis(grid, quantity)))]
    pairs = {
        position: (point, grid.points.get(axis.move(position, label)))
        for position, point in grid.points.items()
        if all(position[each.index] == best[each.index] for each in fixed)
    }
    leads = {key: measure_lead(quantity, *map(quantity.get, pair)) for key, pair in pairs.items()}
    known = sorted((key for key in pairs if isfinite(leads[key])), key=leads.__getitem__)
    least, most = known[0], known[-1]
    if leads[most] - leads[least] > log(_MIN_NOTABLE_RATIO):
        return {least: pairs[least], most: pairs[most]}
    return {best: pairs[best]}


def _format_comparison(quantity: Quantity, best: Any, rival: Any) -> str:
    """Format the worse of two values as a multiple of the better, if they measure speed."""
    values = [quantity.get(point) or 0.0 for point in (best, rival)]
    cell = quantity.column.format_cell(rival)
    if cell.endswith("%") or quantity.name in _AMOUNTS or not min(values):
        return cell
    return f"{format_ratio(exp(measure_lead(quantity, *values)))} times as high"


def _format_ratio_range(quantity: Quantity, best: Any, rival: Any) -> str:
    if quantity.name not in RANGED_RATIOS:
        return ""
    lead = measure_lead(quantity, quantity.get(best), quantity.get(rival))
    ratios = error_range(rival, best).times(exp(lead))
    # A run's own interval matters more, unless the order of the two is in doubt.
    is_shown = ratios.low < 1 or quantity.name not in RUN_QUANTITIES
    return format_uncertainty(*map(format_ratio, ratios)) if is_shown else ""


def _measure_effect(grid: SweepGrid, quantity: Quantity, axis: SweepAxis) -> float:
    """Return the spread along an axis, averaged over all values of the others."""
    lines = grid.group([other for other in grid.axes if other is not axis]).values()
    return fmean(quantity.measure_spread(map(grid.points.get, line)) for line in lines)


def _name_size(size: SweepAxis, line: dict[str, Any], point: SweepPoint) -> str:
    return next(size.phrases[label] for label, other in line.items() if other is point)
