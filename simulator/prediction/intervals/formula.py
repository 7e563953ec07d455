"""The formula behind every range: independent shifts, added in quadrature on a log scale.

The interval of a time combines the shifts of its plan. The range of a ratio combines the
differences between the shifts of two plans, so that what they share cancels.

Only the causes of a measured run's time are added in full. One of them is true, so the two extreme
ones count, and all other unknowns still apply.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import exp, hypot, inf, log
from typing import NamedTuple

from rehearsal.units import Ratio

SLACK: Ratio = 1.05
"""The factor by which a run may beat a physical bound, since that rests on nominal rates."""

UNEXPLAINED = "unexplained"
"""The name of the unknown that is added in full. Its instances exclude each other."""

_TAIL: Ratio = 0.05  # the share of runs beyond each end of a range


class Shift(NamedTuple):
    """How far the logarithm of a predicted time moves at the two ends of one unknown.

    Fields:
        name: The row of `unknowns.toml`.
        instance: Two plans with the same text here meet the same value of the unknown, as they do
            on the same network. Otherwise its values are independent.
    """

    name: str
    fast: float
    slow: float
    instance: str = ""

    @property
    def ends(self) -> tuple[float, float]:
        """The largest move down and up. In a ratio, either end of the unknown may cause each."""
        return min(self.fast, self.slow, 0.0), max(self.fast, self.slow, 0.0)


class Range(NamedTuple):
    """The ends of a 90 % range, such as that of measured ÷ predicted time."""

    low: Ratio
    high: Ratio

    def times(self, factor: float) -> Range:
        """Return the range of the value multiplied by `factor`."""
        return Range(factor * self.low, factor * self.high)

    def invert(self) -> Range:
        """Return the range of the reciprocal, as of a speed from that of a time."""
        return Range(1 / self.high, 1 / self.low)

    def contains(self, value: float) -> bool:
        """Return whether a value lies within the range."""
        return self.low <= value <= self.high


def combine(shifts: Iterable[Shift]) -> Range:
    """Return the range of measured ÷ predicted time.

    >>> low, high = combine([Shift("a", -0.1, 0.3), Shift("b", 0.0, 0.4)])
    >>> round(log(low), 3), round(log(high), 3)
    (-0.1, 0.5)
    >>> round(log(combine([Shift("a", 0.0, 0.3), Shift(UNEXPLAINED, 0.0, 0.4)]).high), 3)
    0.7
    """
    ends: list[tuple[float, float]] = []
    offsets: list[tuple[float, float]] = []
    for shift in shifts:
        (offsets if shift.name == UNEXPLAINED else ends).append(shift.ends)
    down = hypot(*(low for low, _ in ends)) - min((low for low, _ in offsets), default=0.0)
    up = hypot(*(high for _, high in ends)) + max((high for _, high in offsets), default=0.0)
    return Range(exp(-down), exp(up))


def subtract(shifts: Sequence[Shift], baseline: Sequence[Shift]) -> tuple[Shift, ...]:
    """Return the shifts of the ratio of one time to that of a baseline."""
    differences = {(shift.name, shift.instance): shift for shift in shifts}
    for name, fast, slow, instance in baseline:
        own = differences.get((name, instance), Shift(name, 0.0, 0.0))
        differences[name, instance] = Shift(name, own.fast - fast, own.slow - slow, instance)
    return tuple(differences.values())


def clip(ends: Range, lowest: Ratio = 0.0, highest: Ratio = inf) -> Range:
    """Limit a range to what is physically possible; all three are relative to the prediction.

    A bound that the prediction itself breaks does not apply. A measured step can beat the time on
    the wire, for example, which shows that the plan's links are not the real ones.
    """
    low, high = ends
    if lowest <= SLACK:
        low = max(low, min(lowest, 1.0))
    if highest >= 1 / SLACK:
        high = min(high, max(highest, 1.0))
    return Range(low, high)


def find_budget(ends: Range, share: Ratio) -> Ratio:
    """Return the factor on a time that lies `share` of the way to its slow end, on a log scale."""
    return float(ends.high**share)


def estimate_chance_above(ends: Range, value: Ratio) -> Ratio:
    """Return the probability that the true value exceeds `value`, relative to the prediction.

    Most errors are much smaller than the range, and a few are as large. They therefore follow a
    Laplace distribution on each side, and not a normal one.

    >>> round(estimate_chance_above(Range(0.5, 1.2), 0.5), 2)
    0.95
    """
    end = ends.low if value < 1 else ends.high
    if end == 1:
        return float(value < 1)
    beyond: Ratio = (2 * _TAIL) ** (log(value) / log(end)) / 2
    return 1 - beyond if value < 1 else beyond
