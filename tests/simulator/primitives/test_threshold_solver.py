"""The solver finds the edge of a condition to 2 %, in few evaluations, on any monotonic curve."""

from functools import cache
from math import log
from random import Random
from statistics import median

import pytest

from rehearsal.simulator.primitives.threshold_solver import (
    MAX_EVALUATIONS,
    find_root,
    find_threshold,
)

SHAPES = {
    "power law": lambda x, edge: log(edge / x),
    "offset": lambda x, edge: log((5 * edge) / (4 * edge + x)),
    "step": lambda x, edge: 1 if x <= edge else -1,
    "cliff": lambda x, edge: 1e-3 if x <= edge else -10,
    "unknown beyond": lambda x, edge: log(edge / x) if x <= edge else -float("inf"),
}


def solve(shape, edge, good, bad):
    """Return the threshold, and the number of evaluations other than those of the ends."""
    sign = 1 if good < bad else -1
    margin = cache(lambda x: SHAPES[shape](x**sign, edge**sign))
    return find_threshold(margin, good, bad), margin.cache_info().currsize - 2


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("convert", [float, int])
def test_threshold_is_on_the_safe_side_within_two_percent(shape, convert):
    rng, counts = Random(shape), []
    for _ in range(100):
        low, ratio = convert(rng.choice([1, 25, 96, 1000, 8192])), rng.choice([2, 4, 10, 100])
        edge, (good, bad) = low * ratio ** rng.random(), rng.sample([low, low * ratio], 2)
        value, count = solve(shape, edge, good, bad)
        counts.append(count)
        assert type(value) is convert
        beyond = (max if good < bad else min)(
            value * 1.02 ** (1 if good < bad else -1),
            value + (convert is int) * (1 if good < bad else -1),
        )
        assert min(value, beyond) <= edge <= max(value, beyond)
    assert max(counts) <= MAX_EVALUATIONS
    assert median(counts) <= 3 or shape != "power law"


def test_invalid_values_are_skipped_and_cost_nothing():
    def margin(nodes):
        return None if 3000 % nodes else 700 - nodes

    assert find_threshold(margin, 500, 1000, max_evaluations=2) == 600


def test_range_may_start_at_zero():
    assert find_threshold(lambda x: 0.0317 - x, 0.0, 10.0) == 0.0315


@pytest.mark.parametrize(
    ("margin", "root", "max_evaluations"),
    [
        (lambda x: 2 - x**2, 2**0.5, 20),
        (lambda x: 1e-6 - x**6, 0.1, 50),
        (lambda x: 1.0 if x < 7.3 else -1.0, 7.3, 50),
        (lambda x: 20 - x, 10.0, 3),
        (lambda x: -1 - x, 0.0, 3),
    ],
)
def test_root_is_exact_and_takes_few_evaluations(margin, root, max_evaluations):
    points = []
    found = find_root(lambda x: points.append(x) or margin(x), 0.0, 10.0, 1e-9)
    assert root - 1e-9 <= found <= root
    assert len(points) <= max_evaluations  # bisection takes 36
