"""How much longer does a step take when many devices wait for the slowest of them?"""

from __future__ import annotations

from rehearsal.topologies.units import Count, Ratio

_SHAPE = 0.135
_SCALE = 0.1975


def slowest_of(devices: Count) -> Count:
    """Mean of the largest of some standard normal numbers.

    E ≈ (u^λ - (1 - u)^λ) / s, u = (n - 3/8) / (n + 1/4), λ = 0.135, s = 0.1975

    Args:
        devices: n, how many there are [1].

    Assumes: at most 16,384 devices, for which it is within 5 % of the exact mean.

    Source: Blom, Statistical Estimates and Transformed Beta-Variables, 1958, for u;
        Joiner and Rosenblatt, JASA 66(334), 1971, for the normal quantile.

    >>> slowest_of(1)
    0.0
    >>> round(slowest_of(8), 2)
    1.44
    """
    below = (devices - 0.375) / (devices + 0.25)
    slowest: Count = (below**_SHAPE - (1 - below) ** _SHAPE) / _SCALE
    return slowest


def lateness(spread: Ratio, devices: Count, passes: Count) -> Ratio:
    """Time of a step's kernels over their mean, where all wait for the slowest device.

    f = 1 + σ E(n) / √m

    Args:
        spread: σ, standard deviation of a pass's time over its mean, among devices [1].
        devices: n, that agree at the end of the step [1].
        passes: m, micro-batches of a step, whose times average out [1].

    Assumes: a device is as likely late in one pass as in any other.

    Source: derived from the mean of the largest of n normal numbers.

    >>> lateness(0.02, 1, 1)
    1.0
    >>> round(lateness(0.02, 512, 1), 3)
    1.06
    """
    times: Ratio = 1.0 + spread * slowest_of(devices) / passes**0.5
    return times
