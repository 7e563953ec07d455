"""Shapley values: split the effect of several changes to a plan among the changes.

The Shapley value phi_i of change i is its mean effect over all orders of the n changes. With f(S)
the metric after applying the subset S:

    phi_i = sum over S without i of |S|! (n - |S| - 1)! / n! * (f(S + i) - f(S))

The values sum to f(all) - f(none), also above `MAX_EXACT_CHANGES`, where random orders and their
reverses are sampled.

Source: Shapley, A value for n-person games, 1953; sampled orders: Castro et al.,
Polynomial calculation of the Shapley value based on sampling, 2009.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import combinations
from math import factorial
from random import Random

MetricVector = tuple[float, ...]
ValueFunction = Callable[[frozenset[int]], MetricVector]

MAX_EXACT_CHANGES = 6
_SAMPLING_BUDGET = 96  # predictions; about as many as the exact method needs


def shapley_values(num_changes: int, value_fn: ValueFunction) -> list[MetricVector]:
    """Return each change's Shapley value for every metric.

    Args:
        value_fn: Maps a subset of the changes to the metrics with it applied.
    """
    is_exact = num_changes <= MAX_EXACT_CHANGES
    iter_marginals = _iter_exact_marginals if is_exact else _iter_sampled_marginals
    totals = [[0.0] * len(value_fn(frozenset())) for _ in range(num_changes)]
    for change, weight, before, after in iter_marginals(num_changes, value_fn):
        for metric_index, (old, new) in enumerate(zip(before, after, strict=True)):
            totals[change][metric_index] += weight * (new - old)
    return [tuple(total) for total in totals]


def count_orders(num_changes: int) -> int:
    """Return the number of permutations of the changes that Shapley values average over."""
    if num_changes <= MAX_EXACT_CHANGES:
        return factorial(num_changes)
    return 2 * max(2, _SAMPLING_BUDGET // (2 * num_changes))


_Marginal = tuple[int, float, MetricVector, MetricVector]  # change, weight, before, after


def _iter_exact_marginals(num_changes: int, value_fn: ValueFunction) -> Iterator[_Marginal]:
    for subset_size in range(num_changes):
        weight = (
            factorial(subset_size)
            * factorial(num_changes - subset_size - 1)
            / factorial(num_changes)
        )
        for subset in combinations(range(num_changes), subset_size):
            for change in set(range(num_changes)) - set(subset):
                before = frozenset(subset)
                yield change, weight, value_fn(before), value_fn(before | {change})


def _iter_sampled_marginals(num_changes: int, value_fn: ValueFunction) -> Iterator[_Marginal]:
    num_orders = count_orders(num_changes)
    rng = Random(0)  # noqa: S311 - a fixed seed makes reports reproducible
    for _ in range(num_orders // 2):
        order = rng.sample(range(num_changes), num_changes)
        for permutation in (order, order[::-1]):
            before: frozenset[int] = frozenset()
            for change in permutation:
                after = before | {change}
                yield change, 1 / num_orders, value_fn(before), value_fn(after)
                before = after
