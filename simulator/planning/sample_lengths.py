"""Estimate how variable-length samples reduce the compute of a micro-batch.

Lengths are log-normal with the plan's mean and standard deviation, and are truncated at
`sequence_length`. Work outside attention grows with the tokens of a micro-batch, and
FlashAttention with the squared length of each sample.

Data-parallel ranks wait for the rank with the most tokens: in every micro-batch under ZeRO-2 and
ZeRO-3, and otherwise once per step. That wait is counted as compute.

Limits: packed sequences are full. Samples are not grouped by length. Attention that materializes
its scores shrinks only with the tokens, not with their square.

Source: the expected maximum of n normal variables is Blom's approximation, from memory.
"""

from __future__ import annotations

from functools import lru_cache
from math import exp, log, sqrt
from statistics import NormalDist
from typing import NamedTuple

from rehearsal.models.model import Model
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.units import Ratio

_NUM_QUANTILES = 512


class SequenceWorkFractions(NamedTuple):
    """The work of a batch relative to samples of the full `sequence_length`.

    Fields:
        key_fraction: Fraction of the keys that each computed token attends to.
    """

    token_fraction: Ratio = 1.0
    key_fraction: Ratio = 1.0


def non_padding_work_fractions(batch: BatchSection, model: Model) -> SequenceWorkFractions:
    """Return the fractions of a batch's tokens and attention keys that are not padding."""
    if batch.mean_length is None or (batch.padding == "packed" and batch.attends_across_samples):
        return SequenceWorkFractions()
    mean, mean_square = _max_length_moments(batch, model, 1)
    return SequenceWorkFractions(1.0 if batch.padding == "packed" else mean, mean_square / mean)


def samples_per_sequence(batch: BatchSection, model: Model) -> float:
    """Return how many samples of the data set one sequence of the batch holds.

    It is 1 without packing, and else the sequence length over the mean of the truncated lengths.
    """
    mean = batch.mean_length
    deviation = batch.length_deviation
    if mean is None or batch.padding != "packed":
        return 1.0
    relative_mean = mean / model.tokens_per_sample
    sigma = sqrt(log(1 + _relative_deviation(mean, deviation) ** 2))
    if not sigma:
        return 1 / relative_mean
    # The closed form of E[min(x, 1)]: quantiles would be off by a step in a thousand.
    z_score = -log(relative_mean) / sigma
    normal = NormalDist()
    return 1 / (relative_mean * normal.cdf(z_score - sigma / 2) + normal.cdf(-z_score - sigma / 2))


def _relative_deviation(mean: float, deviation: float | None) -> Ratio:
    return 0.5 if deviation is None else deviation / mean


def pads_to_longest(batch: BatchSection) -> bool:
    """Return whether samples are padded to the longest one, so larger micro-batches pad more."""
    return batch.mean_length is not None and batch.padding in {None, "longest"}


def has_varying_shapes(batch: BatchSection) -> bool:
    """Return whether micro-batches differ in size, so that few of them reach the peak memory."""
    return batch.mean_length is not None and batch.padding not in {"packed", "max-length"}


def computed_work_fractions(plan: Plan, model: Model) -> SequenceWorkFractions:
    """Return the token and attention-key fractions the slowest rank computes, with padding."""
    batch = plan.batch
    parallelism = plan.parallelism
    if batch.mean_length is None or batch.padding == "max-length":
        return SequenceWorkFractions()
    if batch.padding == "packed":
        return non_padding_work_fractions(batch, model)
    is_padded = pads_to_longest(batch)
    num_sequences = batch.micro * sequences_per_sample(plan.training)
    mean, mean_square = _max_length_moments(batch, model, num_sequences if is_padded else 1)
    num_draws = 1 if is_padded else num_sequences
    num_draws *= 1 if parallelism.zero > 1 else plan.num_microbatches
    # With one draw per rank, the slowest rank has the longest sample of all ranks.
    if num_draws == 1:
        mean, mean_square = _max_length_moments(batch, model, num_sequences * parallelism.data)
        return SequenceWorkFractions(mean, mean_square / mean)
    deviation = sqrt(max(mean_square - mean**2, 0.0) / num_draws)
    max_z_score = NormalDist().inv_cdf((parallelism.data - 0.375) / (parallelism.data + 0.25))
    return SequenceWorkFractions(min(mean + max_z_score * deviation, 1.0), mean_square / mean)


def _max_length_moments(batch: BatchSection, model: Model, num_samples: int) -> tuple[Ratio, Ratio]:
    """Return E[x] and E[x²] for x = longest of `num_samples` lengths / `sequence_length`."""
    mean = batch.mean_length
    deviation = batch.length_deviation
    assert mean is not None
    relative_mean = mean / model.tokens_per_sample
    return _lognormal_max_moments(relative_mean, _relative_deviation(mean, deviation), num_samples)


@lru_cache(maxsize=256)
def _lognormal_max_moments(
    mean: Ratio, relative_std: Ratio, num_samples: int
) -> tuple[Ratio, Ratio]:
    sigma = sqrt(log(1 + relative_std**2))
    # The maximum's quantile p is a single sample's quantile p^(1 / samples).
    quantiles = (((i + 0.5) / _NUM_QUANTILES) ** (1 / num_samples) for i in range(_NUM_QUANTILES))
    # For many samples a quantile rounds to 1, where the inverse CDF is undefined.
    z_scores = (NormalDist().inv_cdf(min(quantile, 1 - 1e-15)) for quantile in quantiles)
    lengths = [min(mean * exp(sigma * z - sigma**2 / 2), 1.0) for z in z_scores]
    return sum(lengths) / _NUM_QUANTILES, sum(length**2 for length in lengths) / _NUM_QUANTILES
