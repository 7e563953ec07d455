"""Find the last value at which a condition holds, in few evaluations.

An evaluation may be a prediction, and curves have steps where a micro-batch size or an algorithm
changes. The solver therefore interpolates, which takes three or four evaluations on a smooth curve,
but stays so near the middle that bisection could still finish in the remaining ones.

`find_threshold` gives a round value for people to read, and `find_root` an exact one for formulas.
"""

from __future__ import annotations

from collections.abc import Callable
from math import ceil, exp, floor, gcd, inf, log, log2, log10

MAX_EVALUATIONS = 12

_MANTISSAS = (*range(100, 250, 2), *range(250, 500, 5), *range(500, 1000, 10))  # 2 % apart at most
_TOLERANCE = log(1.02)
_MAX_INTEGERS = 20_000
_DECADES_ABOVE_ZERO = 4
_GOOD, _BAD = 0, 1  # the indices of the two ends of the interval
_SPARE_EVALUATIONS = 2  # beyond those of bisection
_SPARE_ROOT_EVALUATIONS = 12  # a wide interval takes several before interpolation gains
_MAX_ROOT_EVALUATIONS = 100  # ends a search whose tolerance is finer than the floats


class _Bracket:
    """The interval between a point at which a condition holds and one at which it fails."""

    def __init__(
        self,
        ends: list[float],
        margins: list[float],
        tolerance: float,
        max_evaluations: int,
        num_spare: int,
    ) -> None:
        self.ends = ends
        self._margins = margins
        self._tolerance = tolerance
        self._width = abs(ends[_BAD] - ends[_GOOD])
        num_wanted = ceil(log2(self._width / tolerance)) + num_spare
        self._is_rationed = max_evaluations <= num_wanted
        self._num_left = min(max_evaluations, num_wanted)
        self._max_evaluations = max_evaluations
        self._last_side: int | None = None

    def is_open(self) -> bool:
        """Return whether another evaluation is needed and allowed."""
        return self._width > self._tolerance and self._max_evaluations > 0

    def guess(self) -> float:
        """Return the point to evaluate next."""
        span = self._margins[_GOOD] - self._margins[_BAD]
        fraction = self._margins[_GOOD] / span if 0 < span < inf else 0.5
        # Bisection must still be able to finish either part. If it cannot, only the guess can.
        reach = self._tolerance * 2 ** (self._num_left - 1) / self._width
        least = 0 if reach < 1 / 2 and self._is_rationed else 1 - reach
        # A smaller step would be wasted.
        least = min(0.5, max(least, 0.9 * self._tolerance / self._width))
        good, bad = self.ends
        return good + min(max(fraction, least), 1 - least) * (bad - good)

    def narrow(self, point: float, margin: float) -> None:
        """Move the end on whose side an evaluated point lies."""
        side = _BAD if margin < 0 else _GOOD
        if side == self._last_side:  # the Illinois rule: on a bent curve, one end would never move
            self._margins[1 - side] /= 2
        self.ends[side] = point
        self._margins[side] = margin
        self._last_side = side
        self._width = abs(self.ends[_BAD] - self.ends[_GOOD])
        self._num_left -= 1
        self._max_evaluations -= 1


def find_root(margin: Callable[[float], float], good: float, bad: float, tolerance: float) -> float:
    """Return where `margin` turns negative between `good` and `bad`, to within `tolerance`.

    If its sign never changes, the result is the end beyond which it would.

    >>> round(find_root(lambda x: 2 - x**2, 0.0, 10.0, 1e-9), 6)
    1.414214
    """
    margins = [margin(good), margin(bad)]
    bracket = _Bracket(
        [good, bad], margins, tolerance, _MAX_ROOT_EVALUATIONS, _SPARE_ROOT_EVALUATIONS
    )
    while bracket.is_open():
        point = bracket.guess()
        bracket.narrow(point, margin(point))
    return bracket.ends[_GOOD]


def find_threshold(
    margin: Callable[[float], float | None],
    good: float,
    bad: float,
    max_evaluations: int = MAX_EVALUATIONS,
    on_try: Callable[[float, float], None] = lambda *_: None,
) -> float:
    """Return a value at which a condition holds, but not 2 % or one valid value towards `bad`.

    Args:
        margin: Returns a number that is negative where the condition fails, or None for an
            invalid value, which costs no evaluation. It should be about linear in the log of the
            value, or else just 1 and -1. It is also called for both ends, so cache it.
        good, bad: Values at which the condition holds and fails. Two integers give an integer.
        on_try: Is called with the answer so far and the value that is evaluated next.

    >>> find_threshold(lambda x: x - 417, 800.0, 25.0), find_threshold(lambda n: 9.5 - n, 8, 16)
    (420.0, 9)
    """
    values = _list_round_values(*sorted((good, bad)))
    if not values:
        return good
    # On a log scale, a value just below the first candidate stands for 0.
    logs = [log(end or values[0] / 2) for end in (good, bad)]
    margins = [margin(good) or 0.0, margin(bad) or 0.0]
    bracket = _Bracket(logs, margins, _TOLERANCE, max_evaluations, _SPARE_EVALUATIONS)
    while values and bracket.is_open():
        guess = exp(bracket.guess())
        value = min(values, key=lambda x: abs(x - guess))
        on_try(good, value)
        if (result := margin(value)) is None:
            values.remove(value)
            continue
        bracket.narrow(log(value), result)
        if result < 0:
            bad = value
        else:
            good = value
        values = [x for x in values if min(good, bad) < x < max(good, bad)]
    return good


def _list_round_values(low: float, high: float) -> list[float]:
    """Return the candidates between two values, in ascending order and at most 2 % apart."""
    if is_integer := isinstance(low, int) and isinstance(high, int):
        # A length or a batch size must be divisible by the parallel sizes, as both ends are.
        common = gcd(int(low), int(high))
        steps = (b**n for b in (2, 10) for n in range(16))
        step = max((n for n in steps if common % n == 0 and n <= low / 200), default=1)
        if (high - low) / step <= _MAX_INTEGERS:
            return [*range(int(low) + step, int(high), step)]
    last = floor(log10(high))
    first = floor(log10(low)) if low else last - _DECADES_ABOVE_ZERO
    values = (float(f"{m}e{power - 2}") for power in range(first, last + 1) for m in _MANTISSAS)
    return sorted({x for x in (int(v) if is_integer else v for v in values) if low < x < high})
