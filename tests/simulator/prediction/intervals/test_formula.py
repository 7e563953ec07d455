"""The formula of all ranges agrees with sampling, and keeps its symmetries."""

import random
from math import exp, log
from statistics import quantiles

import pytest

from rehearsal.simulator.prediction.intervals.formula import (
    Range,
    Shift,
    clip,
    combine,
    estimate_chance_above,
    subtract,
)

Z_SCORE = 1.645


def draw_shifts(rng):
    """Return symmetric shifts, of which two plans may share some, and have others alone."""
    sizes = {name: rng.uniform(0, 0.5) for name in rng.sample("abcdef", 4)}
    return [Shift(name, -size, size, rng.choice("xy")) for name, size in sizes.items()]


@pytest.mark.parametrize("seed", range(4))
def test_range_of_a_ratio_is_that_of_sampled_sites(seed):
    rng = random.Random(seed)
    first, second = draw_shifts(rng), draw_shifts(rng)

    def sample_ratio():
        site = {(name, instance): rng.gauss() for name in "abcdef" for instance in "xy"}
        errors = [
            sum(shift.slow * site[shift.name, shift.instance] / Z_SCORE for shift in shifts)
            for shifts in (first, second)
        ]
        return errors[1] - errors[0]

    low, *_, high = quantiles([sample_ratio() for _ in range(4000)], n=20)
    assert [*map(log, combine(subtract(second, first)))] == pytest.approx([low, high], rel=0.08)


def test_what_two_plans_share_cancels():
    shifts = [Shift("network", -0.1, 0.9), Shift("kernels", -0.2, 0.3, "gemm")]
    assert combine(subtract(shifts, shifts)) == (1, 1)


def test_exchanging_two_plans_inverts_their_range():
    first = [Shift("network", 0.0, 0.9), Shift("kernels", -0.2, 0.3, "old")]
    second = [Shift("network", 0.0, 0.2), Shift("kernels", -0.1, 0.4, "new")]
    forth = combine(subtract(second, first))
    assert combine(subtract(first, second)) == pytest.approx(forth.invert())
    assert forth.high == pytest.approx(exp((0.4**2 + 0.2**2) ** 0.5))


def test_clip_keeps_the_prediction_and_ignores_a_bound_that_it_breaks():
    assert clip(Range(0.5, 2.0), 0.8, 1.5) == (0.8, 1.5)
    assert clip(Range(0.5, 2.0), 1.01, 0.99) == (1, 1)
    assert clip(Range(0.5, 2.0), 1.5, 0.7) == (0.5, 2)


def test_chance_falls_from_95_to_5_per_cent_across_the_range():
    ends = Range(0.8, 2.0)
    chances = [estimate_chance_above(ends, value) for value in (0.8, 0.9, 1.0, 1.3, 2.0)]
    assert chances == sorted(chances, reverse=True)
    assert chances[::2] == pytest.approx([0.95, 0.5, 0.05])
