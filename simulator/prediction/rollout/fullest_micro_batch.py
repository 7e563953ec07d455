"""The fullest micro-batch that an RL run is expected to draw, which sets the trainer's memory.

Many samples are never all of the maximum length. Their sum is taken to be log-normal with the right
mean and variance, and the fullest of n micro-batches is its quantile n / (n + 1).

Assumes: a run has 200 steps, and its lengths do not drift. The result grows only with the logarithm
of the steps. All micro-batches that a pipeline holds at once are this full.

Limits: verl 0.7 and 0.8 sort each rank's samples by length, so without a token budget their longest
samples share a micro-batch.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil, exp, log1p, sqrt
from statistics import NormalDist

from rehearsal.simulator.planning.post_training.rollout_layout import get_token_budget
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.simulator.prediction.rollout.lengths import SHARED_VARIANCE, summarize_sample_lengths
from rehearsal.simulator.prediction.rollout.micro_batches import (
    count_tokens_per_prompt,
    get_padding,
    round_up_to_schedule,
    shape_micro_batch,
)

_NUM_STEPS = 200


def estimate_most_tokens(rollout: RolloutSection, num_samples: int, num_ranks: int = 1) -> float:
    """Return the most tokens that `num_samples` consecutive samples of a rank have in a run.

    Args:
        num_ranks: The ranks over which the responses to one prompt are spread.
    """
    mean, variance, longest = summarize_sample_lengths(rollout)
    num_siblings = min((rollout.samples_per_prompt - 1) / num_ranks, num_samples - 1)
    sum_variance = num_samples * variance * (1 + SHARED_VARIANCE * num_siblings)
    sigma = sqrt(log1p(sum_variance / (num_samples * mean) ** 2))
    num_draws = _NUM_STEPS * rollout.num_samples / num_samples
    z_score = NormalDist().inv_cdf(num_draws / (num_draws + 1))
    tokens = num_samples * mean * exp(sigma * z_score - sigma**2 / 2)
    return min(max(tokens, longest + (num_samples - 1) * mean), num_samples * longest)


def build_fullest_plan(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan of an update whose micro-batches are all as full as the fullest."""
    rollout = get_rollout(plan)
    batch = plan.batch
    dp_size = plan.parallelism.data
    count = plan.num_microbatches
    max_length = plan.built_model.tokens_per_sample
    if budget := get_token_budget(batch, max_length):
        rank_tokens = estimate_most_tokens(rollout, batch.global_ // dp_size, dp_size)
        tokens = min(rank_tokens, budget)
        count = round_up_to_schedule(plan, ceil(rank_tokens / budget))
    elif get_padding(plan) == "none":
        tokens = estimate_most_tokens(rollout, batch.micro, dp_size)
    elif get_padding(plan) == "longest":
        tokens = batch.micro * estimate_most_tokens(rollout, 1)
    else:
        tokens = batch.micro * max_length
    size, length = shape_micro_batch(plan, tokens)
    batch = batch.with_derived(micro=size, global_=count * size * dp_size, mean_length=None)
    if plan.model.images_per_sample:
        # Without packing, the number of samples is fixed, however long they are.
        is_packed = get_padding(plan) == "packed"
        mean = (
            count_tokens_per_prompt(plan, length) if is_packed else size * length / plan.batch.micro
        )
        batch = batch.with_derived(padding="packed", mean_length=mean, length_deviation=0)
    sections = {"model": plan.model.with_derived(sequence_length=length), "batch": batch}
    source = plan.source.model_copy(update=sections)
    return replace(plan, source=source, built_model=source.build_model())
