"""State where the curves of a sweep meet a limit, stop fitting, cross or stop paying.

The `rows` of such a finding are those of its curve. Its `figures` are the `value` of the
`Threshold`, and its `low` and `high` as far as they are stated. A curve without one has none.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from math import inf, log2
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.scaling.answers.reasons import (
    compare_figures,
    explain_lead,
    explain_peak,
    explain_row,
)
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import (
    Limit,
    bind_limits,
    bound_slack,
    get_ends,
    measure_slack,
)
from rehearsal.simulator.analyses.scaling.thresholds.labels import WORDS, format_scan, select_tabled
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    MIN_NETWORK_GAIN,
    CurveScan,
    Threshold,
)
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.planning.variants import MODEL_SIZE_KEY
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.memory_savers import SAVER_KEYS
from rehearsal.simulator.prediction.sweeping.points import describe_issues
from rehearsal.simulator.prediction.sweeping.ratio_range import format_uncertainty

_KNEE_MEANING = f"it then adds under {100 * (MIN_NETWORK_GAIN - 1):.0f} % of throughput"


class _Claim(NamedTuple):
    """What is said of one curve, without the subject and the curve's name.

    Fields:
        ending: What follows the curve's name, such as the safe value.
        changes: The overrides of the curve's points with which the claim holds.
    """

    predicate: str
    figures: Mapping[str, float]
    ending: str = ""
    changes: Mapping[str, Any] | None = None


def state_thresholds(
    grid: SweepGrid, quantity: Quantity, limits: Sequence[Limit], scans: Sequence[CurveScan]
) -> list[Finding]:
    """State the thresholds with a reason; of many curves, those with the least and most room."""
    if not (axis := grid.numeric_axis) or not scans:
        return _judge_rows(grid, limits) if limits else []
    crossings = [scan for scan in scans if scan.kind == "crossing"]
    # A curve that cannot launch has a scan of its memory, but nothing that could be said to fit.
    stated = (s for s in scans if s.kind != "crossing" and _list_valid(grid, axis, s))
    ranked = sorted(stated, key=measure_room, reverse=True)
    findings = []
    if crossings:
        findings += _state_crossing(grid, axis, quantity, crossings[0])
    if ranked:
        findings += _state_extreme_curves(grid, axis, limits, ranked)
        if limits and not any(scan.holds or scan.thresholds for scan in ranked):
            findings += _find_closest(grid, bind_limits(limits, grid.points.values()))
        else:
            findings += _explain_scan(grid, axis, quantity, limits, ranked)
    if not all(scan.is_only for scan in scans):
        findings.append(Finding("warning", "the answer changes again further on", key=axis.keys[0]))
    return findings


def _name_limits(limits: Sequence[Limit]) -> str:
    return " with ".join(limit.phrase for limit in limits)


def measure_room(scan: CurveScan) -> float:
    """Return a sort key that is higher if a condition holds for more values."""
    if not scan.thresholds:
        return inf if scan.holds else -inf
    first = scan.thresholds[0]
    return -first.value if first.is_minimum else first.value


def _list_valid(grid: SweepGrid, axis: SweepAxis, scan: CurveScan) -> list[str]:
    """Return the labels at which a curve runs or is OOM."""
    return [k for k, point in grid.get_line(axis, scan.position).items() if not point.issues]


def _find_curve_rows(grid: SweepGrid, axis: SweepAxis, *scans: CurveScan) -> tuple[int, ...]:
    return grid.find_rows(axis.move(s.position, label) for s in scans for label in axis.phrases)


def _state_extreme_curves(
    grid: SweepGrid, axis: SweepAxis, limits: Sequence[Limit], ranked: Sequence[CurveScan]
) -> Iterator[Finding]:
    """Yield the thresholds of the first and the last of some scans of the same kind."""
    others = [other for other in grid.axes if other is not axis]
    subjects = {"limit": _name_limits(limits), "memory": "the job", "knee": "doubling"}
    # The second curve is the last one that has a threshold, if any has.
    with_value = [scan for scan in ranked[1:] if scan.thresholds]
    named = [ranked[0], *(with_value or ranked[1:])[-1:]]
    claims = [[*_iter_claims(grid, axis, scan, limits)] for scan in named]
    says_same = [[(claim.predicate, claim.ending) for claim in each] for each in claims]
    is_alike = len({bool(scan.thresholds) for scan in ranked}) == 1
    is_alike &= len(named) > 1 and says_same[0] == says_same[-1]
    kind = "threshold" if any(scan.thresholds for scan in named) else "verdict"
    for scan, own_claims in zip(named[: 1 if is_alike else None], claims, strict=False):
        curve = f" with {grid.describe(scan.position, others)}" if others else ""
        if is_alike:
            curve = " on every curve"
        if others and any(limit.is_share for limit in limits):
            curve += ", of its own best"
        for claim in own_claims:
            yield Finding(
                kind,
                f"{subjects[scan.kind]} {claim.predicate}{curve}{claim.ending}",
                key=axis.keys[0],
                rows=_find_curve_rows(grid, axis, *(ranked if is_alike else [scan])),
                figures=claim.figures,
                **(grid.propose(scan.position, claim.changes) if claim.changes else {}),
            )
    is_relative = any(limit.is_share or limit.is_relative for limit in limits)
    if is_relative and not others and len(ranked[0].thresholds) == 1:
        yield from _warn_of_rise(grid, axis, ranked[0])


def _iter_claims(
    grid: SweepGrid, axis: SweepAxis, scan: CurveScan, limits: Sequence[Limit] = ()
) -> Iterator[_Claim]:
    """Yield a claim such as `needs at least 10 nodes; 16 is safe` for each threshold."""
    line = grid.get_line(axis, scan.position)
    words = WORDS[scan.kind]
    valid = _list_valid(grid, axis, scan)
    first, last = valid[0], valid[-1]
    if not scan.thresholds:
        names = {"first": axis.phrases[first], "last": axis.phrases[last]}
        span = axis.name_value(f"{first} to {last}") if valid[1:] else names["first"]
        template = words.always if scan.holds else words.never
        yield _Claim(template.format(span=span, **names), {})
    for threshold in scan.thresholds:
        ends, ending = "", ""
        if scan.kind == "limit":
            ending, figures = _state_safety(axis, line, limits, threshold)
        else:
            ends, figures = state_range(axis, scan, threshold)
        if scan.kind == "knee":
            ending = f": {_KNEE_MEANING}"
        predicate = f"{words.get_verb(threshold)} {axis.name_value(threshold.setting)}{ends}"
        predicate += _name_changes(grid, scan, threshold)
        changes = {axis.keys[0]: threshold.setting, **threshold.changes}
        yield _Claim(predicate, {"value": threshold.value, **figures}, ending, changes)
    if scan.remedy:
        predicate = f"{words.maximum} at least {axis.phrases[last]}"
        predicate += f" with {format_settings(scan.remedy)}"
        setting = grid.settings[axis.move(scan.position, last)][axis.keys[0]]
        changes = {axis.keys[0]: setting, **scan.remedy}
        yield _Claim(predicate, {"value": axis.numbers[last]}, changes=changes)


def _name_changes(grid: SweepGrid, scan: CurveScan, threshold: Threshold) -> str:
    """Return what follows a threshold that needs further settings; empty if it needs none."""
    is_remedy = scan.kind == "memory" and scan.holds and threshold is not scan.thresholds[0]
    phrases = []
    for key, setting in threshold.changes.items():
        if is_remedy or key in SAVER_KEYS:  # as in OOM advice, so that it can be typed
            phrases.append(format_settings({key: setting}))
        elif not (grid.axes[1:] and key in grid.kept.get(scan.position, ())):
            phrases.append(name_value(key, setting))
    if not phrases:
        return ""
    word = "with" if scan.kind == "memory" else "at"
    return f" {word} {join_names(phrases, 'and')}"


def _state_safety(
    axis: SweepAxis, line: Mapping[str, Any], limits: Sequence[Limit], threshold: Threshold
) -> tuple[str, dict[str, float]]:
    """Name the safe value of a limit, or else the worst that the curve's best value may give."""
    safe, hopeless = _find_ends(axis, threshold)
    if safe:
        label = "that" if safe.label == axis.label_value(threshold.setting) else safe.label
        return f"; {label} is safe", safe.figures
    words = "; none is safe"
    figures = {}
    if labels := [label for label, point in line.items() if point.is_feasible]:
        bound = bind_limits(limits, line.values())
        label = max(labels, key=lambda each: measure_slack(bound, line[each]) or 0.0)
        quantity = min(bound, key=lambda each: bound_slack([each], line[label]) or ()).quantity
        ends = get_ends(quantity, line[label])
        figures["worst"] = max(ends) if quantity.best == "lowest" else min(ends)
        words += f": even {label} may give {quantity.name_figure(figures['worst'])}"
    if hopeless and threshold.is_minimum:
        words += f", and under {hopeless.label} is too little"
    elif hopeless:
        words += f", and over {hopeless.label} is too much"
    return words, figures | (hopeless.figures if hopeless else {})


def _warn_of_rise(grid: SweepGrid, axis: SweepAxis, scan: CurveScan) -> Iterator[Finding]:
    """Warn if a curve's best throughput is only the end of the swept range."""
    line = [pair for pair in grid.get_line(axis, scan.position).items() if pair[1].is_feasible]
    if len(line) < 2:
        return
    (first, before), (second, after) = line[-2:]
    if not axis.numbers[first]:
        return
    doublings = log2(axis.numbers[second] / axis.numbers[first])
    if after.measures.throughput > before.measures.throughput * MIN_NETWORK_GAIN**doublings:
        text = f"the throughput still rises at {axis.phrases[second]}, where the sweep ends"
        yield Finding("warning", text, key=axis.keys[0])


class _End(NamedTuple):
    """One end of a threshold's range, as a table would label it and as a figure."""

    label: str
    figures: dict[str, float]


def _find_ends(axis: SweepAxis, threshold: Threshold) -> tuple[_End | None, _End | None]:
    """Return the end of the range at which the condition surely holds, and the other one."""

    def build_end(name: str) -> _End | None:
        value = getattr(threshold, name)
        if value is None:
            return None
        return _End(axis.label_value(_to_setting(threshold, value)), {name: value})

    low = build_end("low")
    high = build_end("high")
    return (high, low) if threshold.is_minimum else (low, high)


def _to_setting(threshold: Threshold, value: float) -> Any:
    """Convert a value in SI base units to the unit of a threshold's setting."""
    if not (isinstance(threshold.setting, str) and threshold.value):
        return value
    number, symbol = threshold.setting.split()
    return f"{value * float(number) / threshold.value:.6g} {symbol}"


def state_range(
    axis: SweepAxis, scan: CurveScan, threshold: Threshold
) -> tuple[str, dict[str, float]]:
    """Return the words that follow a threshold to give its range, and the ends that they state."""
    if not scan.has_range or scan.kind == "memory":  # the verdict has its own margin
        return "", {}
    safe, hopeless = _find_ends(axis, threshold)
    if safe and hopeless:
        words = format_uncertainty(hopeless.label, safe.label)
        return words, safe.figures | hopeless.figures if words else {}
    if safe and threshold.high != threshold.value:
        return f" (likely {safe.label} at most)", safe.figures
    return (f" (likely at least {hopeless.label})", hopeless.figures) if hopeless else ("", {})


def _state_crossing(
    grid: SweepGrid, axis: SweepAxis, quantity: Quantity, scan: CurveScan
) -> list[Finding]:
    *panels, curves = (other for other in grid.axes if other is not axis)
    winner, rival = (grid.describe(each, [curves]) for each in (scan.position, scan.rival))
    place = f"with {grid.describe(scan.position, panels)}, " if panels else ""
    better = "lower" if quantity.best == "lowest" else "higher"
    (claim,) = _iter_claims(grid, axis, scan)
    text = f"the {quantity.name} is {better} with {winner} than with {rival} {claim.predicate}"
    crossing = Finding(
        "threshold",
        place + text,
        key=axis.keys[0],
        rows=_find_curve_rows(grid, axis, scan),
        figures=claim.figures,
        **grid.propose(scan.position, claim.changes),
    )
    pairs = [
        (axis.move(scan.position, label), axis.move(scan.rival, label))
        for label, number in axis.numbers.items()
        if number >= scan.thresholds[0].value
    ]
    for own, other in pairs:
        points = [grid.points.get(own), grid.points.get(other)]
        if all(map(quantity.get, points)) and quantity.rank(points[0]) < quantity.rank(points[1]):
            return [crossing, explain_lead(grid, quantity, own, other)]
    return [crossing]


def _explain_scan(
    grid: SweepGrid,
    axis: SweepAxis,
    quantity: Quantity,
    limits: Sequence[Limit],
    ranked: Sequence[CurveScan],
) -> list[Finding]:
    """Compare the swept rows on both sides of the first threshold, or else explain one row."""
    scan = next((each for each in ranked if each.thresholds), ranked[0])
    line = {k: p for k, p in grid.get_line(axis, scan.position).items() if not p.issues}
    sides = _find_sides(axis, [*line], scan.thresholds[0]) if scan.thresholds else []
    positions = [axis.move(scan.position, label) for label in sides or [*line][-1:]]
    points = [grid.points[each] for each in positions]
    if not positions:
        return []
    if limits:
        bound = bind_limits(limits, line.values())
        quantity = min(bound, key=lambda each: measure_slack([each], points[-1]) or 0.0).quantity
    if scan.kind == "memory" or not all(point.is_feasible for point in points):
        return [explain_peak(grid, max(positions, key=lambda each: _get_peak(grid.points[each])))]
    if len(positions) < 2:
        return [explain_row(grid, quantity, positions[0])]
    inside, outside = positions
    # On equally many GPUs, a component of the step says more than the limited figure itself.
    changes_work = axis.keys[0].startswith(("run.", MODEL_SIZE_KEY))
    is_same_job = points[0].devices == points[1].devices and not changes_work
    if is_same_job or quantity.name == "efficiency" or not all(map(quantity.get, points)):
        return [explain_lead(grid, quantity, inside, outside)]
    return [compare_figures(grid, quantity, (inside, outside))]


def _get_peak(point: Any) -> float:
    return point.measures.memory_peak_bytes if point.measures else 0.0


def _find_sides(axis: SweepAxis, labels: Sequence[str], threshold: Threshold) -> list[str]:
    """Return the swept label next to a threshold on which its condition holds, then the other."""
    sign = 1 if threshold.is_minimum else -1
    distances = {label: sign * (axis.numbers[label] - threshold.value) for label in labels}
    inside = sorted((label for label in labels if distances[label] >= 0), key=distances.__getitem__)
    outside = sorted((label for label in labels if distances[label] < 0), key=distances.__getitem__)
    return [*inside[:1], *outside[-1:]]


def _judge_rows(grid: SweepGrid, limits: Sequence[Limit]) -> list[Finding]:
    """Name the points that meet the limits, in a sweep without curves."""
    limits = bind_limits(limits, grid.points.values())
    slacks = {each: measure_slack(limits, point) for each, point in grid.points.items()}
    met = {each: slack for each, slack in slacks.items() if slack is not None and slack >= 0}
    subject = _name_limits(limits)
    if not met:
        return [Finding("verdict", f"{subject} is missed everywhere"), *_find_closest(grid, limits)]
    safe = [each for each in met if min(bound_slack(limits, grid.points[each]) or [-inf]) >= 0]
    text = f"{subject} is met everywhere"
    if len(met) < len(slacks):
        text = f"{subject} is met only with {join_names([*map(grid.describe, met)], 'or')}"
    if not safe:
        text += ", but within the prediction's error"
    elif len(safe) < len(met):
        text += f"; {join_names([*map(grid.describe, safe)], 'or')} is safe"
    best = max(met, key=met.__getitem__)
    return [
        Finding("verdict", text, rows=grid.find_rows(met)),
        _state_limited_figures(grid, limits, best, ""),
        explain_row(grid, limits[0].quantity, best),
    ]


def _find_closest(grid: SweepGrid, limits: Sequence[Limit]) -> list[Finding]:
    slacks = {each: measure_slack(limits, point) or -inf for each, point in grid.points.items()}
    closest = max(slacks, key=slacks.__getitem__)
    if slacks[closest] == -inf:
        return [Finding("reason", "no point runs and has the figures for it")]
    best = _state_limited_figures(grid, limits, closest, "the closest is ")
    return [best, explain_row(grid, limits[0].quantity, closest)]


def _state_limited_figures(
    grid: SweepGrid, limits: Sequence[Limit], position: Position, lead_in: str
) -> Finding:
    values = [(limit.quantity, limit.quantity.get(grid.points[position])) for limit in limits]
    amounts = join_names([quantity.name_amount(value) for quantity, value in values], "and")
    return Finding(
        "best",
        f"{lead_in}{grid.describe(position) or 'this plan'}: {amounts}",
        rows=grid.find_rows([position]),
        figures={quantity.key: value or 0.0 for quantity, value in values},
        **grid.propose(position),
    )


def list_curve_thresholds(
    grid: SweepGrid, scans: Sequence[CurveScan], headings: Container[str]
) -> Iterator[Finding]:
    """Yield each cell of the thresholds' columns. It is relevant if the table lacks the column."""
    axis = grid.numeric_axis
    others = [other for other in grid.axes if other is not axis]
    for kind, words in WORDS.items():
        for scan in select_tabled(scans, kind):
            assert axis
            if scan.kind == "knee" and not (scan.thresholds or scan.holds):
                continue
            yield Finding(
                "note",
                f"{words.heading} {format_scan(axis, scan)}",
                key=axis.keys[0],
                rows=_find_curve_rows(grid, axis, scan),
                where=grid.describe(scan.position, others),
                figures={"value": scan.thresholds[0].value} if scan.thresholds else {},
                is_relevant=words.heading not in headings,
            )


def explain_skipped(grid: SweepGrid, scans: Sequence[CurveScan]) -> Finding | None:
    """Say why the value just beyond a threshold was not tried, if that leaves a large gap."""
    axis = grid.numeric_axis
    point = next((each.skipped for each in scans if each.skipped), None)
    if not (axis and point):
        return None
    value = axis.name_value(point.settings[axis.keys[0]])
    issues = point.issues[:1]  # one is enough to rule it out
    text = f"{value} would be invalid, and only valid values were tried"
    details = (describe_issues(issues),) if issues else ()
    is_swept = point.settings in [each.settings for each in grid.points.values()]  # it has a line
    return Finding("note", text, key=axis.keys[0], details=details, is_relevant=not is_swept)
