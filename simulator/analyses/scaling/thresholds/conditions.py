"""The four conditions whose edges are thresholds. Their margins are logs of ratios."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from math import inf, log, log2
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.limits import LIMIT_KINDS, SHARE_OF_BEST
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.thresholds.curve import Condition, Curve
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.sweeping.ratio_range import cost_error_range, error_range
from rehearsal.units import Ratio

RANGED_RATIOS = frozenset({"step time", "throughput", "duration", "cost"})
"""The quantities whose ratio between two points has the range of their speeds' ratio."""

_TINY = 1e-10  # below any real difference, and above rounding errors


class Limit(NamedTuple):
    """The worst value of a quantity that a user accepts, and how a sentence names it.

    Fields:
        is_share: Whether `value` is a share of the best one, which `bind_limits` has yet to find.
        is_relative: Whether the user gave a share, even if it is a value by now.
    """

    quantity: Quantity
    value: float
    phrase: str
    is_share: bool = False
    is_relative: bool = False


def list_limits(limits: Mapping[str, float], quantities: Mapping[str, Quantity]) -> list[Limit]:
    """Join the result of `parse_limits` with the quantities that they apply to."""
    joined = []
    for name, value in limits.items():
        quantity = quantities[(kind := LIMIT_KINDS[name]).quantity]
        is_share = name == SHARE_OF_BEST
        is_percent = is_share or name == "efficiency"
        text = f"{100 * value:g} %" if is_percent else quantity.name_figure(value)
        joined.append(Limit(quantity, value, kind.phrase.format(text), is_share))
    return joined


def bind_limits(limits: Sequence[Limit], points: Iterable[Any]) -> list[Limit]:
    """Turn a share of the best among some points into a value.

    Errors that a point shares with the best one cancel, so it gets the range of their ratio.
    """
    candidates = [*points][::-1]  # of equals, the last has the most of a resource
    return [_bind_share(limit, candidates) if limit.is_share else limit for limit in limits]


def _bind_share(limit: Limit, points: Sequence[Any]) -> Limit:
    quantity = limit.quantity
    best = min(points, key=quantity.for_ranking(points).rank)

    def get_range(point: Any) -> Sequence[float]:
        return error_range(best, point).times(quantity.get(point) or 0.0)

    value = limit.value * (quantity.get(best) or 0.0)
    return Limit(quantity._replace(get_interval=get_range), value, limit.phrase, is_relative=True)


def measure_lead(quantity: Quantity, value: float | None, other: float | None) -> float:
    """Return by how much a value is better than another; -inf if either is unknown."""
    if value is None or other is None:
        return -inf
    return log((other + _TINY**2) / (value + _TINY**2)) * (1 if quantity.best == "lowest" else -1)


def estimate_lead_errors(quantity: Quantity, point: Any, rival: Any) -> Range:
    """Return the range of real ÷ predicted for a point's lead in one of the `RANGED_RATIOS`."""
    return (cost_error_range if quantity.name == "cost" else error_range)(rival, point)


def measure_slack(limits: Sequence[Limit], point: Any) -> float | None:
    """Return a point's margin to the tightest limit; -inf if it does not fit, None if invalid."""
    if not (point.is_feasible or point.status == "out_of_memory"):
        return None
    return min(measure_lead(quantity, quantity.get(point), value) for quantity, value, *_ in limits)


def bound_slack(limits: Sequence[Limit], point: Any) -> tuple[float, float] | None:
    """Return the lowest and the highest `measure_slack` within a point's 90 % ranges."""
    if (slack := measure_slack(limits, point)) in {None, -inf}:
        return None if slack is None else (slack, slack)
    ends = (
        sorted(measure_lead(quantity, end, value) for end in get_ends(quantity, point))
        for quantity, value, *_ in limits
    )
    lowest, highest = map(min, zip(*ends, strict=True))
    return lowest, highest


def meets_limits(curve: Curve, limits: Sequence[Limit]) -> Condition:
    """Return the condition that a point is not out of memory, and meets all limits."""
    return Condition(
        "limit",
        lambda x: measure_slack(limits, curve.get(x)),
        lambda x: bound_slack(limits, curve.get(x)),
    )


def get_ends(quantity: Quantity, point: Any) -> Sequence[float]:
    """Return the ends of a value's interval. Those of the energy follow the step time's."""
    scale = (quantity.get(point) or 0.0) / point.measures.step_time_s
    return quantity.get_interval(point) or [scale * end for end in point.measures.interval_s]


def fits_in_memory(curve: Curve) -> Condition:
    """Return the condition that a point's memory verdict is "fits", as in reports and searches."""

    def measure_room(point: Any) -> float | None:
        metrics = getattr(point, "measures", None)  # a collective has none
        return metrics and log(metrics.memory_capacity_bytes / metrics.memory_peak_bytes)

    def margin(x: float) -> float | None:
        room = measure_room(point := curve.get(x))
        if room is None:
            return -inf if point.status == "out_of_memory" else None
        room -= log(PEAK_ERROR[1])
        # The verdict also covers RL's generators and a loss that is only assumed to be fused.
        if point.is_feasible and point.measures.memory_verdict == "yes":
            return max(room, 0.0)
        return room if room < 0 else -inf

    def bound(x: float) -> tuple[float, float] | None:
        room = measure_room(curve.get(x))
        return None if room is None else (room - log(PEAK_ERROR[1]), room - log(PEAK_ERROR[0]))

    return Condition("memory", margin, bound)


def beats(curve: Curve, rival: Curve, quantity: Quantity) -> Condition:
    """Return the condition that a point is better than the rival's at the same value."""

    def margin(x: float) -> float | None:
        value = quantity.get(curve.get(x))
        if value is None:  # most node counts are invalid, so do not validate the rival too
            return None
        lead = measure_lead(quantity, value, quantity.get(rival.get(x)))
        return None if lead == -inf else lead - _TINY  # a tie is no win

    def bound(x: float) -> tuple[float, float] | None:
        if quantity.name not in RANGED_RATIOS or (lead := margin(x)) is None:
            return None
        low, high = estimate_lead_errors(quantity, curve.get(x), rival.get(x))
        return lead + log(low), lead + log(high)

    return Condition("crossing", margin, bound, num_predictions=2)


def stops_paying(curve: Curve, min_gain: Ratio, *, doubles: bool = False) -> Condition:
    """Return the condition that twice the value gives less than `min_gain` times the throughput.

    Unless it `doubles`, a swept value takes the gain per doubling up to the next swept one.
    """
    following = dict(pairwise(x for x in curve.swept if curve.get(x).is_feasible))

    def compare(x: float, *, has_range: bool) -> list[float]:
        if doubles or not x:
            larger = 2 * x
        elif x in following:
            larger = following[x]
        else:  # twice a count may be an invalid value, so 0 marks that there is no comparison
            larger = 0 if curve.is_count else 2 * x
        if not (larger and curve.get(x).is_feasible and curve.get(larger).is_feasible):
            return []
        before, after = curve.get(x), curve.get(larger)
        gain = after.measures.throughput / before.measures.throughput
        # The highest gain gives the lowest margin, so the range is reversed.
        gains = error_range(before, after).times(gain)[::-1] if has_range else [gain]
        excesses = (ratio ** (1 / log2(larger / x)) - 1 for ratio in gains)  # per doubling
        # The floor keeps the logarithm finite where a doubling gains nothing.
        return [log((min_gain - 1) / max(excess, (min_gain - 1) / 10)) for excess in excesses]

    def bound(x: float) -> tuple[float, float] | None:
        ends = compare(x, has_range=True)
        return (ends[0], ends[1]) if ends else None

    return Condition("knee", lambda x: next(iter(compare(x, has_range=False)), None), bound, 2)
