"""Find the last round value at which a condition holds, in few evaluations.

Each evaluation is a prediction, and curves have steps where a micro-batch size or an algorithm
changes. The solver therefore interpolates, which takes three or four evaluations on a smooth curve,
but stays so near the middle that bisection could still finish in the remaining ones. That is the
projection of the ITP method (Oliveira and Takahashi, ACM TOMS 47(1), 2020).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from math import floor, gcd, inf, log10

MAX_EVALUATIONS = 12

_MANTISSAS = (*range(100, 250, 2), *range(250, 500, 5), *range(500, 1000, 10))  # 2 % apart at most
_MAX_INTEGERS = 2**MAX_EVALUATIONS
_DECADES_ABOVE_ZERO = 4
_SPARE_EVALUATIONS = 2  # beyond those of bisection


def find_threshold(
    margin: Callable[[float], float | None],
    good: float,
    bad: float,
    max_evaluations: int = MAX_EVALUATIONS,
) -> float:
    """Return a value at which a condition holds, but not at the next valid one towards `bad`.

    Args:
        margin: Returns a number that is negative where the condition fails, or None for an
            invalid value, which costs no evaluation. It should be about linear in the log of the
            value, or else just 1 and -1. It is also called for both ends, so cache it.
        good, bad: Values at which the condition holds and fails. Two integers give an integer.

    >>> find_threshold(lambda x: x - 417, 800.0, 25.0), find_threshold(lambda n: 9.5 - n, 8, 16)
    (420.0, 9)
    """
    sign = 1 if good < bad else -1
    values = _list_round_values(*sorted((good, bad)))[::sign]
    ends, margins = [good, bad], [margin(good) or 0.0, margin(bad) or 0.0]
    num_left, last_side = min(max_evaluations, len(values).bit_length() + _SPARE_EVALUATIONS), None
    while values and num_left:
        index, reach = len(values) // 2, 2 ** (num_left - 1)
        if 0 < margins[0] - margins[1] < inf and all(ends):
            guess = ends[0] * (ends[1] / ends[0]) ** (margins[0] / (margins[0] - margins[1]))
            index = min(bisect_left(values, sign * guess, key=lambda x: sign * x), len(values) - 1)
        if len(values) < 2 * reach:
            index = min(max(index, len(values) - reach), reach - 1)
        value = values.pop(index)
        if (result := margin(value)) is None:
            continue
        side = result < 0
        if side == last_side:  # the Illinois rule: on a bent curve, one end would never move
            margins[not side] /= 2
        ends[side], margins[side], last_side = value, result, side
        values, num_left = values[:index] if side else values[index:], num_left - 1
    return ends[0]


def _list_round_values(low: float, high: float) -> list[float]:
    """Return the candidates between two values, in ascending order and at most 2 % apart."""
    if is_integer := isinstance(low, int) and isinstance(high, int):
        # A length or a batch size must be divisible by the parallel sizes, as both ends are.
        common, most = gcd(int(low), int(high)), min(int(low) // 100, _MAX_INTEGERS)
        step = max((n for n in range(1, most + 1) if common % n == 0), default=1)
        if (high - low) / step <= _MAX_INTEGERS:
            return [*range(int(low) + step, int(high), step)]
    last = floor(log10(high))
    first = floor(log10(low)) if low else last - _DECADES_ABOVE_ZERO
    values = (float(f"{m}e{power - 2}") for power in range(first, last + 1) for m in _MANTISSAS)
    return sorted({x for x in (int(v) if is_integer else v for v in values) if low < x < high})
