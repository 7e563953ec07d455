"""Samples of varying length: how much of a full-length micro-batch is computed.

Lengths are log-normal with the plan's mean and standard deviation, and are truncated at
`sequence_length`. Work outside attention grows with the tokens of a micro-batch, and
FlashAttention with the squared length of each sample.

Data-parallel ranks wait for the one with the most tokens: in every micro-batch under
ZeRO-2 and ZeRO-3, and otherwise once per step. That wait is counted as compute.

Limits: packs are full. Samples are not grouped by length. Attention that stores its
scores shrinks only with the tokens, not with their square.

Source: the expected maximum of n normal variables is Blom's approximation, from memory.
"""

from __future__ import annotations

from functools import lru_cache
from math import exp, log, sqrt
from statistics import NormalDist
from typing import NamedTuple

from rehearsal.simulator.planning.building import build_model
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Ratio

_QUANTILES = 512


class Fill(NamedTuple):
    """Work relative to samples of the full `sequence_length`.

    Fields:
        tokens: share of the tokens [1].
        attended: share of the keys that each of these tokens attends to [1].
    """

    tokens: Ratio = 1.0
    attended: Ratio = 1.0


def useful_fill(plan: Plan) -> Fill:
    """The share that is data rather than padding."""
    if plan.batch.mean_length is None:
        return Fill()
    mean, square = _longest(plan, 1)
    return Fill(1.0 if plan.batch.padding == "packed" else mean, square / mean)


def computed_fill(plan: Plan) -> Fill:
    """The share that the slowest rank computes, padding included."""
    batch, mesh = plan.batch, plan.parallelism
    if batch.mean_length is None or batch.padding == "max-length":
        return Fill()
    if batch.padding == "packed":
        return useful_fill(plan)
    is_padded = batch.padding != "none"
    mean, square = _longest(plan, batch.micro if is_padded else 1)
    draws = 1 if is_padded else batch.micro
    draws *= 1 if mesh.zero > 1 else plan.num_microbatches
    if draws == 1:
        mean, square = _longest(plan, batch.micro * mesh.data)
        return Fill(mean, square / mean)
    deviation = sqrt(max(square - mean**2, 0.0) / draws)
    slowest = NormalDist().inv_cdf((mesh.data - 0.375) / (mesh.data + 0.25))
    return Fill(min(mean + slowest * deviation, 1.0), square / mean)


def _longest(plan: Plan, samples: int) -> tuple[Ratio, Ratio]:
    """Mean and mean square of the longest of some samples, in `sequence_length`s."""
    mean, deviation = plan.batch.mean_length, plan.batch.length_deviation
    assert mean is not None
    variation = 0.5 if deviation is None else deviation / mean
    return _moments(mean / build_model(plan.model).tokens_per_sample, variation, samples)


@lru_cache(maxsize=256)
def _moments(mean: Ratio, variation: Ratio, samples: int) -> tuple[Ratio, Ratio]:
    sigma = sqrt(log(1 + variation**2))
    # The maximum's quantile p is a single sample's quantile p^(1 / samples).
    shares = (((i + 0.5) / _QUANTILES) ** (1 / samples) for i in range(_QUANTILES))
    scores = (NormalDist().inv_cdf(min(share, 1 - 1e-15)) for share in shares)
    lengths = [min(mean * exp(sigma * z - sigma**2 / 2), 1.0) for z in scores]
    return sum(lengths) / _QUANTILES, sum(each**2 for each in lengths) / _QUANTILES
