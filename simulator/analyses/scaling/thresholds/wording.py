"""The sentences and the column that state a sweep's thresholds."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from math import inf, log2
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import (
    Limit,
    bind_limits,
    bound_slack,
    get_ends,
    measure_slack,
)
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    MAX_NAMED_CURVES,
    MIN_NETWORK_GAIN,
    CurveScan,
    Threshold,
)
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.table import DASH, Column
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.memory_savers import SAVER_KEYS
from rehearsal.simulator.prediction.sweeping.ratio_range import format_uncertainty


class _Words(NamedTuple):
    """The heading of a kind's column, and what a sentence says before a value or without one."""

    heading: str
    minimum: str
    maximum: str = ""
    always: str = ""
    never: str = ""


KNEE_HEADING = "stops paying"
_WORDS = {
    "limit": _Words(
        "within the limits",
        "needs at least",
        "allows at most",
        "is met at {span}",
        "is missed at {span}",
    ),
    "memory": _Words(
        "fits", "fits from", "fits up to", "fits at {span}", "is near or beyond OOM at {span}"
    ),
    "crossing": _Words("best", "from"),
    "knee": _Words(
        KNEE_HEADING,
        "stops paying beyond",
        "",
        "does not pay beyond {first}",
        "still pays at {last}",
    ),
}


def describe_scans(
    grid: SweepGrid, quantity: Quantity, limits: Sequence[Limit], scans: Sequence[CurveScan]
) -> list[str]:
    """State the thresholds; of many curves, those with the least and the most room."""
    if not (axis := grid.numeric_axis) or not scans:
        return _describe_rows(grid, limits) if limits else []
    crossings = [scan for scan in scans if scan.kind == "crossing"]
    per_curve = [scan for scan in scans if scan.kind != "crossing"]
    sentences = []
    if crossings:
        sentences.append(_describe_crossing(grid, axis, quantity, crossings[0]))
    if per_curve:
        ranked = sorted(per_curve, key=_measure_room, reverse=True)
        sentences.append(_describe_extreme_curves(grid, axis, limits, ranked))
    if not all(scan.is_only for scan in scans):
        sentences.append("That changes again further on.")
    return [_capitalize(sentence.strip()) for sentence in sentences]


def _capitalize(text: str) -> str:
    return text[0].upper() + text[1:]


def _name_limits(limits: Sequence[Limit]) -> str:
    return " with ".join(limit.phrase for limit in limits)


def _measure_room(scan: CurveScan) -> float:
    """Return a sort key that is higher if a condition holds for more values."""
    if not scan.thresholds:
        return inf if scan.holds else -inf
    first = scan.thresholds[0]
    return -first.value if first.is_minimum else first.value


def _describe_extreme_curves(
    grid: SweepGrid, axis: SweepAxis, limits: Sequence[Limit], ranked: Sequence[CurveScan]
) -> str:
    """Return one sentence on the first and the last of some scans of the same kind."""
    others = [other for other in grid.axes if other is not axis]
    kind = ranked[0].kind
    # The second curve is the last one that has a threshold, if any has.
    with_value = [scan for scan in ranked[1:] if scan.thresholds]
    named = [ranked[0], *(with_value or ranked[1:])[-1:]]
    clauses = [_describe_curve(grid, axis, scan, limits) for scan in named]

    # The clauses name their curves unless all say the same, and do not repeat a shared verb.
    is_alike = len({*clauses}) == len({bool(scan.thresholds) for scan in ranked}) == 1
    if others and not (is_alike and ranked[1:]):
        names = (grid.describe(scan.position, others) for scan in named)
        clauses = [f"{clause} with {name}" for clause, name in zip(clauses, names, strict=True)]
        for verb in filter(clauses[0].startswith, (_WORDS[kind].minimum, _WORDS[kind].maximum)):
            clauses[1:] = [clause.removeprefix(verb).lstrip() for clause in clauses[1:]]

    subjects = {"limit": _name_limits(limits), "memory": "it", "knee": "doubling"}
    if others and any(limit.is_share for limit in limits):
        subjects["limit"] = subjects["limit"].replace("the best", "each curve's best")
    statement = f"{subjects[kind]} {', and '.join(dict.fromkeys(clauses))}"

    # The ending says what a knee means, how close a miss is, or which value is safe.
    if kind == "knee":
        if any(scan.thresholds for scan in named):
            percentage = 100 * (MIN_NETWORK_GAIN - 1)
            return f"{statement}: it then adds under {percentage:.0f} % of throughput."
    elif not any(scan.holds or scan.thresholds for scan in ranked):
        return f"{statement}. {_describe_closest(grid, bind_limits(limits, grid.points.values()))}"
    elif kind == "limit" and not others:
        return statement + _describe_margin(grid, axis, limits, named[0])
    return f"{statement}."


def _describe_curve(
    grid: SweepGrid, axis: SweepAxis, scan: CurveScan, limits: Sequence[Limit] = ()
) -> str:
    """Return a predicate such as `needs at least 10 nodes (16 is safe)`."""
    line = grid.get_line(axis, scan.position)
    words = _WORDS[scan.kind]
    valid = [key for key, point in line.items() if point.status in {"completed", "out_of_memory"}]
    first, last = valid[0], valid[-1]
    if not scan.thresholds:
        names = {"first": axis.phrases[first], "last": axis.phrases[last]}
        span = axis.name_value(f"{first} to {last}") if valid[1:] else names["first"]
        text = words.always if scan.holds else words.never
        return text.format(span=span, **names)
    text = ""
    for each in scan.thresholds:
        value = axis.name_value(each.setting)
        if text and not each.is_minimum and scan.holds:  # the same end, with a remedy
            text += f", or {value} with {_format_remedy(each.changes, scan)}"
        else:
            if text:
                text += " and "
            text += words.minimum if each.is_minimum else words.maximum
            text += f" {value}"
            if scan.kind != "limit":
                text += format_range(axis, scan, each)
            elif grid.axes[1:] or scan.thresholds[1:]:
                text += f" ({_describe_safety(axis, line, limits, each)})"
            text += _describe_changes(grid, scan, each)
    if scan.remedy:
        text += f", or at least {axis.phrases[last]} with {_format_remedy(scan.remedy, scan)}"
    return text


def _describe_changes(grid: SweepGrid, scan: CurveScan, threshold: Threshold) -> str:
    """Return what follows a threshold that needs further settings; empty if it needs none."""
    phrases = []
    for key, setting in threshold.changes.items():
        if key in SAVER_KEYS:  # as in OOM advice, so that it can be typed
            phrases.append(format_settings({key: setting}))
        elif not (grid.axes[1:] and key in grid.kept.get(scan.position, ())):
            phrases.append(name_value(key, setting))
    if not phrases:
        return ""
    word = "with" if scan.kind == "memory" else "at"
    return f" {word} {join_names(phrases, 'and')}"


def _describe_margin(
    grid: SweepGrid, axis: SweepAxis, limits: Sequence[Limit], scan: CurveScan
) -> str:
    """End the sentence on a single curve with its safe value, or else with what is still known."""
    if len(scan.thresholds) != 1:
        return "."
    (threshold,) = scan.thresholds
    line = {k: p for k, p in grid.get_line(axis, scan.position).items() if p.is_feasible}
    text = f"; {_describe_safety(axis, line, limits, threshold)}"
    safe, hopeless = _label_ends(axis, threshold)
    if hopeless and not safe:
        text += f", and {_name_hopeless(threshold, hopeless)}"
    if any(each.is_share or each.is_relative for each in limits) and _is_still_rising(axis, line):
        text += f". The throughput still rises at {axis.phrases[[*line][-1]]}"
    return f"{text}."


def _describe_safety(
    axis: SweepAxis, line: Mapping[str, Any], limits: Sequence[Limit], threshold: Threshold
) -> str:
    """Name the safe value of a limit, or else the worst that the curve's best value may give."""
    if safe := _label_ends(axis, threshold)[0]:
        return "that is safe" if safe == axis.label_value(threshold.setting) else f"{safe} is safe"
    if not (labels := [label for label, point in line.items() if point.is_feasible]):
        return "none is safe"
    bound = bind_limits(limits, line.values())
    label = max(labels, key=lambda each: measure_slack(bound, line[each]) or 0.0)
    quantity = min(bound, key=lambda each: bound_slack([each], line[label]) or ()).quantity
    ends = get_ends(quantity, line[label])
    worst = quantity.name_figure(max(ends) if quantity.best == "lowest" else min(ends))
    return f"none is safe: even {label} may give {worst}"


def _is_still_rising(axis: SweepAxis, line: Mapping[str, Any]) -> bool:
    """Return whether a curve's best throughput is only the end of the swept range."""
    if len(line) < 2:
        return False
    (first, before), (second, after) = [*line.items()][-2:]
    if not axis.numbers[first]:
        return False
    doublings = log2(axis.numbers[second] / axis.numbers[first])
    return bool(
        after.measures.throughput > before.measures.throughput * MIN_NETWORK_GAIN**doublings
    )


def _label_ends(axis: SweepAxis, threshold: Threshold) -> tuple[str, str]:
    """Return the end of the range at which the condition surely holds, and the other one."""
    low, high = (
        "" if end is None else axis.label_value(_to_setting(threshold, end))
        for end in (threshold.low, threshold.high)
    )
    return (high, low) if threshold.is_minimum else (low, high)


def _name_hopeless(threshold: Threshold, end: str) -> str:
    return f"under {end} is too little" if threshold.is_minimum else f"over {end} is too much"


def _format_remedy(changes: Mapping[str, Any], scan: CurveScan) -> str:
    """Give the keys that a remedy sets in addition to those of the first threshold."""
    known = scan.thresholds[0].changes.items()
    return format_settings(dict(change for change in changes.items() if change not in known))


def label_threshold(axis: SweepAxis, threshold: Threshold, curve: str) -> str:
    """Name a threshold in a legend, such as `fits up to 8,192 tokens`."""
    words = _WORDS[threshold.kind]
    verb = words.minimum if threshold.is_minimum else words.maximum
    text = f"{verb} {axis.name_value(threshold.setting)}"
    if threshold.kind == "crossing":
        return f"{curve} is best {text}"
    changes = threshold.changes.items() if threshold.kind == "memory" else ()
    return ", ".join([text, *(name_value(*change) for change in changes)])


def describe_skipped(grid: SweepGrid, scans: Sequence[CurveScan]) -> list[str]:
    """Say why the value just beyond a threshold was not tried, if that leaves a large gap."""
    axis = grid.numeric_axis
    point = next((each.skipped for each in scans if each.skipped), None)
    if not (axis and point):
        return []
    value = axis.name_value(point.settings[axis.keys[0]])
    reason = point.reason.partition(" | ")[0].rstrip(".")  # one is enough to rule it out
    return [f"Only valid values were tried. With {value}: {reason}."]


def format_range(axis: SweepAxis, scan: CurveScan, threshold: Threshold) -> str:
    """Return what follows a threshold in a sentence: the ends of its range that are known."""
    if not scan.has_range or scan.kind == "memory":  # the verdict has its own margin
        return ""
    safe, hopeless = _label_ends(axis, threshold)
    if safe and hopeless:
        return format_uncertainty(hopeless, safe)
    if safe and threshold.high != threshold.value:
        return f" (likely {safe} at most)"
    return f" (likely at least {hopeless})" if hopeless else ""


def _to_setting(threshold: Threshold, value: float) -> Any:
    """Convert a value in SI base units to the unit of a threshold's setting."""
    if not (isinstance(threshold.setting, str) and threshold.value):
        return value
    number, symbol = threshold.setting.split()
    return f"{value * float(number) / threshold.value:.6g} {symbol}"


def _describe_crossing(
    grid: SweepGrid, axis: SweepAxis, quantity: Quantity, scan: CurveScan
) -> str:
    *panels, curves = (other for other in grid.axes if other is not axis)
    winner = grid.describe(scan.position, [curves])
    rival = grid.describe(scan.rival, [curves])
    place = f"With {grid.describe(scan.position, panels)}, " if panels else ""
    better = "lower" if quantity.best == "lowest" else "higher"
    return (
        f"{place}the {quantity.name} is {better} with {winner} than with {rival}"
        f" {_describe_curve(grid, axis, scan)}."
    )


def _describe_rows(grid: SweepGrid, limits: Sequence[Limit]) -> list[str]:
    """Name the points that meet the limits, in a sweep without curves."""
    limits = bind_limits(limits, grid.points.values())
    slacks = {each: measure_slack(limits, point) for each, point in grid.points.items()}
    met = [each for each, slack in slacks.items() if slack is not None and slack >= 0]
    subject = _capitalize(_name_limits(limits))
    if not met:
        return [f"{subject} is missed everywhere.", _describe_closest(grid, limits)]
    safe = [each for each in met if min(bound_slack(limits, grid.points[each]) or [-inf]) >= 0]
    place = "everywhere"
    if len(met) < len(slacks):
        place = f"only with {join_names([*map(grid.describe, met)], 'or')}"
    if safe == met:
        return [f"{subject} is met {place}."]
    if not safe:
        return [f"{subject} is met {place}, but within the prediction's error."]
    return [f"{subject} is met {place}; {join_names([*map(grid.describe, safe)], 'or')} is safe."]


def _describe_closest(grid: SweepGrid, limits: Sequence[Limit]) -> str:
    slacks = {each: measure_slack(limits, point) or -inf for each, point in grid.points.items()}
    closest = max(slacks, key=slacks.__getitem__)
    if slacks[closest] == -inf:
        return "No point runs and has the figures for it."
    cells = [quantity.name_figure(quantity.get(grid.points[closest])) for quantity, *_ in limits]
    return (
        f"The closest is {join_names(cells, 'and')}, with {grid.describe(closest) or 'this plan'}."
    )


def list_threshold_columns(grid: SweepGrid, scans: Sequence[CurveScan]) -> list[Column[Position]]:
    """Return a column of each curve's thresholds, if there are too many for a sentence."""
    if not (axis := grid.numeric_axis):
        return []
    columns: list[Column[Position]] = []
    for kind, words in _WORDS.items():
        found = [scan for scan in scans if scan.kind == kind]
        max_named = 1 if kind == "crossing" else MAX_NAMED_CURVES
        if len(found) > max_named and any(scan.thresholds for scan in found):
            cells = {axis.move(f.position, ""): _format_cell(axis, f) for f in found}

            def get(position: Position, cells: dict[Position, str] = cells) -> str | None:
                return cells.get(axis.move(position, ""))

            columns.append(Column(None, words.heading, get, role="answer", is_text=True))
    return columns


def describe_hidden_columns(
    grid: SweepGrid, scans: Sequence[CurveScan], headings: Container[str]
) -> list[str]:
    """List the thresholds of a column that a table lacks, because its rows are no curves."""
    others = [axis for axis in grid.axes if axis is not grid.numeric_axis]
    lines = []
    for column in list_threshold_columns(grid, scans):
        cells = {grid.describe(each, others): column.get(each) for each in grid.points}
        parts = (f"{cell} with {name}" for name, cell in cells.items() if cell not in {None, DASH})
        if column.heading not in headings:
            lines.append(_capitalize(f"{column.heading}: {'; '.join(parts)}."))
    return lines


def _format_cell(axis: SweepAxis, scan: CurveScan) -> str:
    values = [(each.is_minimum, axis.label_value(each.setting)) for each in scan.thresholds]
    if scan.kind == "knee":
        first = next(iter(axis.phrases)) if scan.holds else None
        return f"at {values[0][1] if values else first}" if values or first else DASH
    parts = (f"{'from' if is_minimum else 'up to'} {value}" for is_minimum, value in values)
    return " ".join(parts) or ("always" if scan.holds else "never")
