"""How much each of several changes contributes, whatever order they come in.

What a change moves depends on which others were made before it. Its share is the mean
over all orders:

    phi_i = sum over S without i of |S|! (n - |S| - 1)! / n! * (f(S + i) - f(S))

so that shares add up to f(all) - f(none). Of many changes, orders are drawn at random,
each with its reverse; their shares add up as well.

Source: Shapley, A value for n-person games, 1953; sampled orders: Castro et al.,
Polynomial calculation of the Shapley value based on sampling, 2009.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import combinations
from math import factorial
from random import Random

Numbers = tuple[float, ...]
Value = Callable[[frozenset[int]], Numbers]

MOST_EXACT = 6
_PREDICTIONS = 96  # about as many as there are where all orders count


def shares(count: int, value: Value) -> list[Numbers]:
    """Share of each change in each of several numbers.

    Args:
        count: n, changes [1].
        value: f, the numbers after some of the changes.
    """
    added = _exact(count, value) if count <= MOST_EXACT else _sampled(count, value)
    totals = [[0.0] * len(value(frozenset())) for _ in range(count)]
    for change, weight, before, after in added:
        for place, (a, b) in enumerate(zip(before, after, strict=True)):
            totals[change][place] += weight * (b - a)
    return [tuple(total) for total in totals]


def num_orders(count: int) -> int:
    """Orders over which shares are means [1]."""
    if count <= MOST_EXACT:
        return factorial(count)
    return 2 * max(2, _PREDICTIONS // (2 * count))


_Added = tuple[int, float, Numbers, Numbers]


def _exact(count: int, value: Value) -> Iterator[_Added]:
    for size in range(count):
        weight = factorial(size) * factorial(count - size - 1) / factorial(count)
        for chosen in combinations(range(count), size):
            for change in set(range(count)) - set(chosen):
                before = frozenset(chosen)
                yield change, weight, value(before), value(before | {change})


def _sampled(count: int, value: Value) -> Iterator[_Added]:
    orders = num_orders(count)
    random = Random(0)  # noqa: S311 - a sample, no secret
    for _ in range(orders // 2):
        order = random.sample(range(count), count)
        for each in (order, order[::-1]):
            before: frozenset[int] = frozenset()
            for change in each:
                after = before | {change}
                yield change, 1 / orders, value(before), value(after)
                before = after
