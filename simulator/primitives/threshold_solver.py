"""Find the last round value at which a condition holds, in few evaluations.

Each evaluation is a prediction, and curves have steps where a micro-batch size or an algorithm
changes. The solver therefore interpolates, which takes three or four evaluations on a smooth curve,
but stays so near the middle that bisection could still finish in the remaining ones.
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
    last_side = None
    num_bisections = ceil(log2(abs(logs[1] - logs[0]) / _TOLERANCE))
    num_planned = min(max_evaluations, num_bisections + _SPARE_EVALUATIONS)
    num_done = 0
    while values and num_done < max_evaluations and (width := abs(logs[1] - logs[0])) > _TOLERANCE:
        fraction = margins[0] / span if 0 < (span := margins[0] - margins[1]) < inf else 0.5
        # Bisection must still be able to finish either part. If it cannot, only the guess can.
        reach = _TOLERANCE * 2 ** (num_planned - num_done - 1) / width
        least = 1 - reach if reach >= 1 / 2 or num_planned < max_evaluations else 0
        least = min(0.5, max(least, 0.9 * _TOLERANCE / width))  # a smaller step would be wasted
        guess = exp(logs[0] + min(max(fraction, least), 1 - least) * (logs[1] - logs[0]))
        value = min(values, key=lambda x: abs(x - guess))
        on_try(good, value)
        if (result := margin(value)) is None:
            values.remove(value)
            continue
        side = _BAD if result < 0 else _GOOD
        if side == last_side:  # the Illinois rule: on a bent curve, one end would never move
            margins[1 - side] /= 2
        logs[side] = log(value)
        margins[side] = result
        last_side = side
        if side == _GOOD:
            good = value
        else:
            bad = value
        num_done = num_done + 1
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
