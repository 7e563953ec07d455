"""The rule by which logs and runs move the network, on curves that are known in closed form."""

from itertools import pairwise
from math import exp, log

import pytest

from rehearsal.calibration.network_evidence import weigh_network_evidence

NOISE = 0.045


def exposed(share):
    """Return the effect on a time of which the network has a share."""
    return lambda change: log(1 - share + share * exp(change))


def hidden_until(kink):
    """Return the effect on a time that another link limits, until the network is much slower."""
    return lambda change: max(change - kink, 0.0)


CURVES = {"2 %": exposed(0.02), "30 %": exposed(0.3), "all": exposed(1), "kink": hidden_until(0.5)}


@pytest.mark.parametrize("effect_of", CURVES.values(), ids=CURVES)
def test_estimate_rises_without_a_cliff_and_stays_between_healthy_and_implied(effect_of):
    implied = [step / 100 for step in range(300)]
    estimates = [weigh_network_evidence(effect_of, change, NOISE) for change in implied]
    for change, evidence in zip(implied, estimates, strict=True):
        assert 0 <= evidence.fastest <= evidence.change <= change + 1e-9
        assert evidence.slowest >= evidence.change
    steps = [after.change - before.change for before, after in pairwise(estimates)]
    assert 0 <= min(steps) <= max(steps) < 0.1


@pytest.mark.parametrize("effect_of", [exposed(0.02), hidden_until(1.05)], ids=["2 %", "kink"])
def test_noise_in_a_measurement_that_hides_the_network_leaves_it_healthy(effect_of):
    evidence = weigh_network_evidence(effect_of, log(3), NOISE)
    assert evidence.change < 0.03
    assert evidence.fastest == 0
    assert evidence.slowest >= log(3)


@pytest.mark.parametrize("effect_of", CURVES.values(), ids=CURVES)
def test_loss_beyond_any_noise_is_followed_in_full(effect_of):
    assert weigh_network_evidence(effect_of, 3.0, NOISE)[:3] == pytest.approx((3.0, 3.0, 3.0))


@pytest.mark.parametrize("change", [-0.05, 0.05])
def test_measurement_of_the_network_alone_is_followed_closely(change):
    evidence = weigh_network_evidence(exposed(1), change, NOISE)
    assert evidence.change == pytest.approx(change, rel=0.06)
    assert evidence.slowest - evidence.fastest < 0.15
