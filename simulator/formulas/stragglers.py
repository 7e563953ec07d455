"""The slowdown of a synchronous step in which all devices wait for the slowest."""

from __future__ import annotations

from rehearsal.units import Count, Ratio

_TUKEY_LAMBDA = 0.135
_TUKEY_SCALE = 0.1975


def expected_normal_max(num_devices: Count) -> Count:
    """Expected maximum of n standard normal samples.

    E ≈ (u^λ - (1 - u)^λ) / s, u = (n - 3/8) / (n + 1/4), λ = 0.135, s = 0.1975

    Assumes: n ≤ 16,384, where the result is within 5 % of the exact mean.

    Source: Blom, Statistical Estimates and Transformed Beta-Variables, 1958, for u;
        Joiner and Rosenblatt, JASA 66(334), 1971, for the normal quantile.

    >>> expected_normal_max(1)
    0.0
    >>> round(expected_normal_max(8), 2)
    1.44
    """
    probability = (num_devices - 0.375) / (num_devices + 0.25)
    quantile: Count = (
        probability**_TUKEY_LAMBDA - (1 - probability) ** _TUKEY_LAMBDA
    ) / _TUKEY_SCALE
    return quantile


def straggler_slowdown(relative_std: Ratio, num_devices: Count, num_microbatches: Count) -> Ratio:
    """Ratio of the slowest device's compute time per step to the mean.

    f = 1 + σ E(n) / √m

    σ is the relative standard deviation of a micro-batch's time across the n devices.

    Assumes: a device's delays in the m micro-batches are independent.

    Source: derived from the mean of the largest of n normal numbers.

    >>> straggler_slowdown(0.02, 1, 1)
    1.0
    >>> round(straggler_slowdown(0.02, 512, 1), 3)
    1.06
    """
    slowdown: Ratio = 1.0 + relative_std * expected_normal_max(num_devices) / num_microbatches**0.5
    return slowdown
