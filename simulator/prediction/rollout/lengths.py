"""Draw the response lengths of a few RL steps, and split them among the generators.

Lengths are the evenly spaced quantiles of their distribution, so their mean and their tail have no
sampling error. Only their order is random. Responses to one prompt have similar lengths.

Assumes: without a file, lengths are log-normal up to the maximum. The default spread is not
measured.

A few "runaway" responses never stop, and reach the maximum length.

Source: Qwen2-7B on GSM8K has a mean of 200 tokens, yet 0 to 0.2 % of its
responses reach 1,024 (dingxianzhong/play-verl @7716a61, `response_length/clip_ratio`). With five
responses per prompt, a rank's tokens have three times the relative variance (`global_seqlen`), so
a prompt's responses share about half of theirs.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from math import ceil, exp, sqrt
from random import Random
from statistics import NormalDist, fmean
from typing import NamedTuple

from rehearsal.simulator.planning.post_training.response_lengths_file import read_response_lengths
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.planning.sections.run import RunSection
from rehearsal.simulator.primitives.threshold_solver import find_root
from rehearsal.units import Ratio

DEFAULT_SPREAD = 0.8
_RUNAWAY_FRACTION: Ratio = 0.001
_MAX_RUNAWAY_TOKEN_FRACTION: Ratio = 0.25
SHARED_VARIANCE: Ratio = 0.6
_TARGET_SAMPLES = 16_384
_MIN_STEPS = 2
_MAX_STEPS = 32
_MAX_QUANTILES = 4096
_MEDIAN_TOLERANCE = 1e-11  # tokens


class LengthSummary(NamedTuple):
    """The distribution of a sample's tokens, with its prompt."""

    mean: float
    variance: float
    longest: int


def summarize_sample_lengths(rollout: RolloutSection) -> LengthSummary:
    """Return the moments and the maximum of the lengths of samples."""
    lengths = _list_quantiles(rollout, _MAX_QUANTILES)
    prompt_length = round(rollout.prompt_length)
    mean = fmean(lengths)
    variance = fmean([(length - mean) ** 2 for length in lengths])
    return LengthSummary(prompt_length + mean, variance, prompt_length + lengths[-1])


def draw_response_lengths(rollout: RolloutSection, seed: int) -> list[list[int]]:
    """Return the response lengths of several steps. A prompt's responses are consecutive."""
    group_size = rollout.samples_per_prompt
    responses_per_step = rollout.num_generated_prompts * group_size
    num_steps = min(max(_TARGET_SAMPLES // responses_per_step, _MIN_STEPS), _MAX_STEPS)
    num_samples = num_steps * responses_per_step
    quantiles = _list_quantiles(rollout, min(num_samples, _MAX_QUANTILES))
    # The sample with the k-th smallest score gets the k-th quantile (a Gaussian copula).
    lengths = [0] * num_samples
    for rank, sample in enumerate(_draw_order(num_samples, group_size, seed)):
        lengths[sample] = quantiles[(2 * rank + 1) * len(quantiles) // (2 * num_samples)]
    return [
        lengths[first : first + responses_per_step]
        for first in range(0, num_samples, responses_per_step)
    ]


@lru_cache(maxsize=2)
def _draw_order(num_samples: int, group_size: int, seed: int) -> Sequence[int]:
    """Return the samples sorted by random scores, which are correlated within each group."""
    gauss = Random(seed).gauss  # noqa: S311 - a simulation
    between_prompts_std = sqrt(SHARED_VARIANCE)
    within_prompt_std = sqrt(1 - SHARED_VARIANCE)
    prompt_scores = [gauss(0.0, between_prompts_std) for _ in range(num_samples // group_size)]
    scores = [gauss(score, within_prompt_std) for score in prompt_scores for _ in range(group_size)]
    return sorted(range(num_samples), key=scores.__getitem__)


def count_rl_steps(rollout: RolloutSection, run: RunSection) -> int:
    """Return the number of RL steps in a run, given in tokens, samples or epochs over prompts."""
    if run.epochs is not None:
        return ceil(run.epochs * (run.dataset or 0) / rollout.num_generated_prompts)
    response_length = rollout.response_length or fmean(_list_quantiles(rollout, 1))
    samples = run.samples or (run.tokens or 0) / (rollout.prompt_length + response_length)
    return ceil(samples / rollout.num_samples)


def _list_quantiles(rollout: RolloutSection, count: int) -> Sequence[int]:
    """Return `count` quantiles of the response length, or the sorted lengths of `lengths_file`."""
    mean = rollout.response_length
    max_length = rollout.max_response_length
    if rollout.lengths_file is not None:
        return sorted(min(n, max_length) for n in read_response_lengths(rollout.lengths_file))
    assert mean is not None
    return _list_lognormal_quantiles(mean, rollout.length_spread, max_length, count)


@lru_cache(maxsize=16)
def _list_lognormal_quantiles(
    mean: float, spread: float | None, max_length: int, count: int
) -> Sequence[int]:
    num_runaways = 0
    if spread is None:
        fraction = min(_RUNAWAY_FRACTION, _MAX_RUNAWAY_TOKEN_FRACTION * mean / max_length)
        spread = DEFAULT_SPREAD
        num_runaways = round(fraction * count)
    num_regular = count - num_runaways
    normal = NormalDist(0.0, 1.0)
    shape = [exp(spread * normal.inv_cdf((i + 0.5) / num_regular)) for i in range(num_regular)]
    median = _solve_median(shape, max_length, mean * count - num_runaways * max_length)
    lengths = [max(round(min(median * value, max_length)), 1) for value in shape]
    return lengths + [max_length] * num_runaways


def _solve_median(shape: Sequence[float], max_length: int, total: float) -> float:
    """Return the factor by which the sorted `shape`, clipped at `max_length`, sums to `total`."""
    sums = [0.0, *accumulate(shape)]

    def excess_tokens(median: float) -> float:
        num_unclipped = bisect_left(shape, max_length / median) if median else len(shape)
        return median * sums[num_unclipped] + max_length * (len(shape) - num_unclipped) - total

    return find_root(excess_tokens, max_length / shape[0], 0.0, _MEDIAN_TOLERANCE)


def split_among_generators(lengths: Sequence[int], num_generators: int) -> list[Sequence[int]]:
    """Split a step's responses into consecutive, equally large shares, as verl and NeMo-RL do."""
    bounds = [index * len(lengths) // num_generators for index in range(num_generators + 1)]
    return [lengths[first:last] for first, last in pairwise(bounds)]


def select_representative_shares(
    shares: Sequence[Sequence[int]], count: int
) -> list[Sequence[int]]:
    """Return `count` ≥ 2 representative shares: typical ones, and the two that may finish last.

    Those two are the share with the most tokens and the share with the longest response.
    """
    if count >= len(shares):
        return list(shares)
    by_tokens = sorted(range(len(shares)), key=lambda index: sum(shares[index]))
    chosen = [by_tokens[(2 * rank + 1) * len(shares) // (2 * count)] for rank in range(count)]
    chosen[-1] = by_tokens[-1]
    longest = max(reversed(by_tokens), key=lambda index: max(shares[index]))
    if longest not in chosen:
        chosen[min(by_tokens.index(longest) * count // len(shares), count - 2)] = longest
    # Keep the original order, so that no simulated generator gets the largest share in every step.
    return [shares[index] for index in sorted(chosen)]
