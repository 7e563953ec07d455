"""Decide how much a measurement shows of the network, for logs of nccl-tests.

A measurement that hardly depends on the network is only a lower bound on its rate. NVLink limits an
all-reduce on two nodes, for example. Only a far slower network could then explain a few per cent of
extra time, which noise explains just as well.

So the network changes as much as networks usually differ, unless the time that is blamed on it is
too large for noise. A *change* is the log of a factor on the network's time per byte, and its
*effect* is the log of the resulting factor on the measured time.
"""

from __future__ import annotations

from collections.abc import Callable
from math import copysign, exp
from typing import NamedTuple

from scipy.optimize import brentq

from rehearsal.units import Ratio

USUAL_CHANGE = 0.2
"""The assumed standard deviation between healthy networks."""

# Both are assumed, in standard deviations of the noise.
_LARGEST_NOISE = 1.5  # a larger effect may be the network's
_CERTAIN_EFFECT = 4.0
_DOUBT_FADES_FROM = 0.8  # of the certainty
_MAX_HIDDEN_CHANGE = 0.66  # the slow end of unmeasured networks: 1.645 deviations of `site.network`
_TOLERANCE = 0.005


class NetworkEvidence(NamedTuple):
    """What a measurement shows of the network.

    Fields:
        change: The best estimate.
        fastest, slowest: The changes that the measurement cannot rule out.
        doubt: 1 if a healthy network remains plausible, falling to 0 as it is ruled out.
    """

    change: float
    fastest: float
    slowest: float
    doubt: Ratio

    @property
    def time_range(self) -> tuple[Ratio, Ratio]:
        """The ends as factors on the estimated time per byte, to three digits."""
        fast = exp(self.fastest - self.change)
        slow = exp(self.slowest - self.change)
        return float(f"{fast:.3g}"), float(f"{slow:.3g}")


def weigh_network_evidence(
    effect_of: Callable[[float], float], implied: float, noise: Ratio
) -> NetworkEvidence:
    """Return the change of the network that a measurement supports.

    Args:
        effect_of: Gives the effect of a change. It rises, and is 0 for no change.
        implied: The change that reproduces the measurement.
        noise: The standard deviation of the log time from all other causes.
    """
    effect = effect_of(implied)
    certainty = compute_certainty(effect, noise)
    step = copysign(USUAL_CHANGE, implied)
    usual_effect = abs(effect_of(step))
    # This is the posterior mean of a healthy network, under a normal prior and normal noise.
    usual = effect * USUAL_CHANGE * usual_effect / (usual_effect**2 + noise**2)
    usual = copysign(min(abs(usual), abs(implied)), implied)
    change = usual + certainty * (implied - usual)

    slowest = max(implied, change + _MAX_HIDDEN_CHANGE)
    longest_effect = max(effect, 0.0) + _LARGEST_NOISE * noise
    if effect_of(slowest) > longest_effect:
        slowest = brentq(lambda x: effect_of(x) - longest_effect, 0.0, slowest, xtol=_TOLERANCE)
    doubt = min((1 - certainty) / (1 - _DOUBT_FADES_FROM), 1.0)
    return NetworkEvidence(
        change=change,
        fastest=change - doubt * max(change, 0.0),
        slowest=change + doubt * max(slowest - change, 0.0),
        doubt=doubt,
    )


def compute_certainty(effect: float, noise: Ratio) -> Ratio:
    """Return how surely an effect is no noise. It rises from 0 to 1 without a kink."""
    position = (abs(effect) / noise - _LARGEST_NOISE) / (_CERTAIN_EFFECT - _LARGEST_NOISE)
    position = min(max(position, 0.0), 1.0)
    return position**2 * (3 - 2 * position)
