"""Choose the question that a sweep asks, and find its threshold on each curve.

With limits, the question is where they are met and, among several plans, where the best one
changes. Otherwise it is where a curve stops fitting in memory and where the best curve changes, or
else where more of a resource stops paying.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import log
from typing import Any

from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.scaling.grid_table import list_rows
from rehearsal.simulator.analyses.scaling.quantities import SPEEDS, TIE_TOLERANCE, Quantity
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    MIN_SPEEDUP_PER_DOUBLING,
    find_scaling_limit,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds import conditions
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit
from rehearsal.simulator.analyses.scaling.thresholds.curve import Condition, Curve, Predict
from rehearsal.simulator.analyses.scaling.thresholds.record import MIN_NETWORK_GAIN, CurveScan
from rehearsal.simulator.planning.variants import MODEL_SIZE_KEY
from rehearsal.simulator.prediction.sweeping.points import are_comparable
from rehearsal.simulator.process.progress import Progress

_RECOMPUTE_KEY = "parallelism.recompute"
_MIN_LEAD = -log(1 - TIE_TOLERANCE)
_NETWORK_RESOURCES = (
    "bandwidth",
    ".nics_per_node",
    ".sockets",
    ".queue_pairs",
    "network.window",
    ".servers",
)

Advise = Callable[[Any, str], Mapping[str, Any]]
"""Returns overrides that save memory at a point without changing a given key; none if unknown."""


def find_thresholds(
    grid: SweepGrid,
    quantity: Quantity,
    limits: Sequence[Limit],
    predict: Predict,
    advise: Advise | None = None,
) -> tuple[CurveScan, ...]:
    """Return what each curve along the numeric axis answers; nothing if the sweep asks nothing."""
    if not (axis := grid.numeric_axis) or len(axis.keys) > 1:
        return ()
    others = [other for other in grid.axes if other is not axis]
    build_curve = partial(Curve, grid, axis, predict=predict)
    curves = [*map(build_curve, list_rows(grid, others).values())]

    def on_each(find: Callable[[Curve], CurveScan | None]) -> list[CurveScan]:
        scans = []
        with Progress("thresholds", len(curves)) as progress:
            for num_done, curve in enumerate(curves):
                progress.update(num_done)
                scans.append(find(curve))
        return [scan for scan in scans if scan]

    def find_crossings() -> list[CurveScan]:
        scans = []
        for positions in grid.group(others[:-1]).values():
            panel = [curve for curve in curves if curve.position in positions]
            scans += _find_crossing(panel, quantity.for_ranking(grid.points.values()))
        return scans

    if limits:
        scans = on_each(partial(_find_limits, limits=limits))
        # A buyer also asks where two offers tie. Their sizes are chosen by the limits instead.
        is_size = axis.is_size or MODEL_SIZE_KEY in axis.keys
        has_offers = any(PLAN_KEY in other.keys for other in others[-1:]) and not is_size
        return (*scans, *(find_crossings() if has_offers else ()))

    advise = advise if len(curves) == 1 else None  # a sentence has room for one remedy
    scans = []
    # A size that is only close to OOM has a note, and leaves the question of scaling as it is.
    if not axis.is_size or any(point.status == "out_of_memory" for point in grid.points.values()):
        scans = on_each(partial(_find_memory_limit, advise=advise, build=build_curve))
    if not any(scan.thresholds for scan in scans):
        scans = []
    if quantity.name != "peak memory":  # automatic micro-batch sizes make peaks cross by chance
        scans += find_crossings()
    is_resource = axis.is_size or axis.keys[0].endswith(_NETWORK_RESOURCES)
    if axis.is_group_size:  # twice the nodes of one group are not twice the job
        is_resource = False
    if is_resource and quantity.name in SPEEDS and not scans:
        scans = on_each(partial(_find_knee, is_size=axis.is_size))
    return tuple(scans)


def _find_limits(curve: Curve, limits: Sequence[Limit]) -> CurveScan | None:
    """Find where all limits are met. A deadline and a budget may leave only a narrow span."""
    limits = conditions.bind_limits(limits, map(curve.get, curve.swept))
    condition = conditions.meets_limits(curve, limits)
    for alone in (conditions.meets_limits(curve, [limit]) for limit in limits):
        for good, bad in curve.list_edges(alone)[:1]:
            if good > bad and not curve.list_edges(condition):
                curve.swept = sorted({*curve.swept, curve.solve(alone, good, bad)})
    return _find_edges(curve, condition)


def _find_edges(curve: Curve, condition: Condition, spent: int = 0) -> CurveScan | None:
    """Find both ends of the first span in which a condition holds, if they are within the sweep."""
    margins = [margin for margin in map(condition.margin, curve.swept) if margin is not None]
    if not margins:
        return None
    edges = curve.list_edges(condition)
    holds = margins[0] >= 0
    first = edges[: 1 if holds else 2]
    thresholds = tuple(
        curve.build_threshold(
            condition, curve.solve(condition, good, bad, spent), is_minimum=good > bad
        )
        for good, bad in first
    )
    has_range = condition.kind == "limit" or all(curve.get(bad).measures for _, bad in first)
    found = CurveScan(condition.kind, curve.position, holds, thresholds, has_range, edges == first)
    return found._replace(skipped=curve.find_skipped(thresholds[0])) if thresholds else found


def _find_memory_limit(
    curve: Curve, advise: Advise | None, build: Callable[..., Curve]
) -> CurveScan | None:
    """Find the values that fit, and how far the remedy for the first OOM would extend them."""
    oom = next((x for x in curve.swept if curve.get(x).status == "out_of_memory"), None)
    pinned, spent = _pin_checkpointing(curve, build) if oom else (curve, 0)
    found = _find_edges(pinned, conditions.fits_in_memory(pinned), spent)
    edges = pinned.list_edges(conditions.fits_in_memory(pinned))
    if len(edges) != 1 or edges[0][0] > edges[0][1]:
        return found
    _, first = edges[0]
    # The remedy for a point that is only close to OOM would save too little.
    changes = advise(curve.get(oom or first), curve.key) if advise else {}
    if not (found and changes):
        return found
    extended = build(curve.position, changes={**pinned.changes, **changes})
    extended.swept = sorted({first, extended.swept[-1]})
    margins = map(conditions.fits_in_memory(extended).margin, extended.swept)
    if all(margin is not None and margin >= 0 for margin in margins):
        return found._replace(remedy=extended.changes)
    further = _find_edges(extended, conditions.fits_in_memory(extended), spent=2)
    if not (further and further.holds):
        return found
    return found._replace(thresholds=found.thresholds + further.thresholds)


def _pin_checkpointing(curve: Curve, build: Callable[..., Curve]) -> tuple[Curve, int]:
    """Return a curve whose automatic checkpointing is always on, and the predictions that took.

    It turns on only at a certain OOM, and off again where even it does not fit. The verdict of the
    curve itself would therefore change several times.
    """
    first = curve.get(curve.swept[0])
    if not (first.is_feasible and _RECOMPUTE_KEY in first.plan.automatic_keys):
        return curve, 0
    if first.plan.build_model().attention == "none":  # such a model never gets it
        return curve, 0
    pinned = build(curve.position, changes={_RECOMPUTE_KEY: "full"})
    margins = {x: conditions.fits_in_memory(curve).margin(x) for x in curve.swept}
    fitting = [x for x, margin in margins.items() if margin is not None and margin >= 0]
    pinned.points = {x: curve.get(x) for x in fitting}
    pinned.swept = [*fitting]
    for x in curve.swept:
        if margins[x] is None or (fitting and x <= fitting[-1]):
            continue
        pinned.swept.append(x)
        if not pinned.get(x).measures:
            return curve, 0
        if not pinned.get(x).is_feasible:
            break
    return pinned, len(pinned.swept) - len(fitting)


def _find_crossing(curves: Sequence[Curve], quantity: Quantity) -> list[CurveScan]:
    """Find where the best of some curves changes; a lead within a tie does not count."""
    if len(curves) < 2:
        return []

    # Follow the leader along the swept values. A curve overtakes it only by leading clearly, after
    # having trailed clearly at an earlier value.
    overtaken = []
    leader = None
    for x in curves[0].swept:
        ranks = {c: quantity.rank(c.get(x)) for c in curves if quantity.get(c.get(x)) is not None}
        best = min(ranks, key=ranks.__getitem__, default=leader)
        if best and leader in ranks:
            margin = conditions.beats(best, leader, quantity).margin
            if (margin(x) or 0) < _MIN_LEAD:
                continue
            if any((margin(earlier) or 0) < -_MIN_LEAD for earlier in best.swept if earlier < x):
                overtaken.append((best, leader, x))
        leader = best
    if not overtaken:
        return []

    # Only the first change of leader is solved for, between the two swept values around it.
    curve, rival, x = overtaken[0]
    condition = conditions.beats(curve, rival, quantity)
    good, bad = max(edge for edge in curve.list_edges(condition) if edge[1] < edge[0] <= x)
    value = curve.solve(condition, good, bad)
    value = curve.approach_tie(condition, value, TIE_TOLERANCE)
    threshold = curve.build_threshold(condition, value, is_minimum=True, rival=rival)
    has_range = quantity.name in conditions.RANGED_RATIOS
    is_only = len(overtaken) == 1
    return [
        CurveScan(
            "crossing", curve.position, False, (threshold,), has_range, is_only, rival.position
        )
    ]


def _find_knee(curve: Curve, *, is_size: bool) -> CurveScan | None:
    """Find the value beyond which no doubling pays."""
    points = [*map(curve.get, curve.swept)]
    min_gain = MIN_SPEEDUP_PER_DOUBLING if is_size else MIN_NETWORK_GAIN
    condition = conditions.stops_paying(curve, min_gain)
    margins: dict[float, float] = {}
    for x in curve.swept:
        # Doubling the last value costs a prediction, which is needed only if all else pays.
        is_needed = x != curve.swept[-1] or next(reversed(margins.values()), -1) < 0
        if is_needed and (margin := condition.margin(x)) is not None:
            margins[x] = margin
    if not (margins and are_comparable(points)):
        return None
    paying = max((x for x, margin in margins.items() if margin < 0), default=0)
    value = next((x for x in margins if x > paying), None)
    if is_size:
        limit = find_scaling_limit(points)
        value = next((x for x in margins if limit and curve.get(x) is limit.before), None)
    if value is None or not (curve.is_count or paying):
        return CurveScan("knee", curve.position, holds=value is not None)
    if not curve.is_count:
        # With diminishing returns, these two enclose the knee whatever the spacing of the sweep.
        following = min((x for x in curve.swept if x > value), default=value)
        good = max(value, following / 2)
        bad = min(paying, value / 2)
        exact = conditions.stops_paying(curve, min_gain, doubles=True)
        # The sweep's own gains stand in for those at the ends, which would cost four predictions.
        ends = {good: margins[value], bad: margins[paying]}
        rough = exact._replace(margin=lambda x: ends[x] if x in ends else exact.margin(x))
        value = curve.solve(rough, good, bad, spent=len(curve.points) - len(points))
    threshold = curve.build_threshold(condition, value, is_minimum=True)
    return CurveScan("knee", curve.position, not paying, (threshold,))
