"""Form the micro-batches of an RL update from its samples, and find the slowest rank's work.

Packed samples fill micro-batches up to a token budget (verl's dynamic batch size, NeMo-RL's
sequence packing). All data-parallel ranks get the same count. Most tools balance the ranks' tokens
only over the whole RL step, so each of its updates waits for the rank that has the most.

With any other padding, a micro-batch is `batch.micro` consecutive samples. Ranks then differ in
their tokens, and wait for each other in every micro-batch if it has collectives between them.
Trainers that remove the padding balance the ranks first, which separates a prompt's responses.

Source: NVIDIA-NeMo/RL v0.5.0, `megatron_policy_worker.py` (`pad_full_seq_to`): a pipeline needs
one shape, so its packs are padded to the fullest. verl 0.2 to 0.9.1, `_balance_batch`.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from itertools import chain
from math import ceil
from statistics import fmean
from typing import NamedTuple

from rehearsal.simulator.planning.micro_batches import MIN_MICROBATCHES_PER_RANK
from rehearsal.simulator.planning.post_training.rollout_layout import (
    get_token_budget,
    round_up_tokens,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.pipeline import check_batch
from rehearsal.simulator.prediction.rollout.generators import get_rl_traits, get_rollout
from rehearsal.simulator.prediction.rollout.lengths import summarize_sample_lengths
from rehearsal.units import Ratio

_MAX_SAMPLES = 4096  # average over the first updates with this many samples; at least one


class MicroBatches(NamedTuple):
    """The micro-batches of one update on the slowest data-parallel rank.

    Fields:
        tokens: Mean tokens of a micro-batch, with padding.
        attended_length: The token-weighted mean sample length, which sets the attention FLOP.
        imbalance: The factor on its tokens that evens out over the updates of a step.
    """

    number: int
    tokens: float
    attended_length: float
    imbalance: Ratio


def get_padding(plan: ResolvedPlan) -> str:
    """Return `batch.padding`; by default samples are packed, or concatenated if `micro` is set."""
    return "packed" if _get_budget(plan) else plan.batch.padding or "none"


def _get_budget(plan: ResolvedPlan) -> int | None:
    return get_token_budget(plan.batch, plan.built_model.tokens_per_sample)


def _count_max_tokens(plan: ResolvedPlan) -> int:
    return _get_budget(plan) or plan.batch.micro * plan.built_model.tokens_per_sample


def form_micro_batches(plan: ResolvedPlan, sample_lengths: Sequence[int]) -> MicroBatches:
    """Return the mean micro-batches of an update, from the samples of one or more updates."""
    size = plan.batch.global_
    num_updates = max(min(len(sample_lengths), _MAX_SAMPLES) // size, 1)
    if get_padding(plan) == "none":
        shares = chain.from_iterable(_iter_balanced_updates(plan, sample_lengths))
        sample_lengths = list(chain.from_iterable(shares))
    batches = [sample_lengths[i * size : (i + 1) * size] for i in range(num_updates)]
    if get_padding(plan) == "packed":
        imbalance = _find_update_imbalance(plan, sample_lengths)
        updates = [_batch_by_tokens(plan, lengths, imbalance) for lengths in batches]
    else:
        updates = [_batch_by_count(plan, lengths) for lengths in batches]
    count = round_up_to_schedule(plan, round(fmean(update.number for update in updates)))
    # Only the first updates were formed, so correct for their mean sample length.
    scale = fmean(sample_lengths) / fmean(sample_lengths[: num_updates * size])
    tokens = scale * fmean(update.number * update.tokens for update in updates) / count
    return MicroBatches(
        count,
        min(tokens, _count_max_tokens(plan)),
        fmean(update.attended_length for update in updates),
        updates[0].imbalance,
    )


def shape_micro_batch(plan: ResolvedPlan, tokens: float) -> tuple[int, int]:
    """Return the number and the length of equal sequences that hold a micro-batch's tokens."""
    max_length = plan.built_model.tokens_per_sample
    is_padded = get_padding(plan) in {"longest", "max-length"}
    size = plan.batch.micro if is_padded else ceil(tokens / max_length)
    image_tokens = plan.built_model.vision.tokens if plan.built_model.vision else 0
    length = round_up_tokens(max(tokens / size, image_tokens), plan.parallelism)
    return size, min(length, max_length)


def count_tokens_per_prompt(plan: ResolvedPlan, length: int) -> float:
    """Return the tokens that come with each prompt's images in a sequence of `length` tokens."""
    if get_padding(plan) in {"longest", "max-length"}:
        return length
    return min(summarize_sample_lengths(get_rollout(plan)).mean, length)


def mean_attended_length(lengths: Sequence[int]) -> float:
    """Return the mean sample length, weighted by each sample's tokens."""
    return sum(length * length for length in lengths) / sum(lengths)


def count_packs(lengths: Sequence[int], capacity: int) -> int:
    """Return the number of packs of `capacity` tokens that best-fit decreasing packing needs."""
    free_space: list[int] = []
    for length in sorted(lengths, reverse=True):
        index = bisect_left(free_space, length)
        space = free_space.pop(index) if index < len(free_space) else capacity
        insort(free_space, space - length)
    return len(free_space)


def _find_update_imbalance(plan: ResolvedPlan, sample_lengths: Sequence[int]) -> Ratio:
    """Return the tokens that the updates wait for, over those of a step's fullest rank."""
    if get_rl_traits(plan).balances_updates:
        return 1.0
    step_size = get_rollout(plan).num_samples
    waited_tokens = 0
    balanced_tokens = 0
    for first in range(0, min(len(sample_lengths), _MAX_SAMPLES), step_size):
        updates = _iter_balanced_updates(plan, sample_lengths[first : first + step_size])
        tokens = [list(map(sum, shares)) for shares in updates]
        waited_tokens += sum(map(max, tokens))
        balanced_tokens += max(map(sum, zip(*tokens, strict=True)))
    return waited_tokens / balanced_tokens


def _iter_balanced_updates(
    plan: ResolvedPlan, sample_lengths: Sequence[int]
) -> Iterator[list[list[int]]]:
    """Yield each update's samples by rank, after balancing the ranks over each RL step."""
    step_size = get_rollout(plan).num_samples
    dp_size = plan.parallelism.data
    size = plan.batch.global_ // dp_size
    for first in range(0, len(sample_lengths), step_size):
        shares = _balance_ranks(sample_lengths[first : first + step_size], dp_size)
        for start in range(0, step_size // dp_size, size):
            yield [share[start : start + size] for share in shares]


def _balance_ranks(lengths: Sequence[int], num_ranks: int) -> list[list[int]]:
    """Give each rank equally many samples and nearly as many tokens, in their original order."""
    longest_first = sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True)
    tokens = [0] * num_ranks
    owners = [0] * len(lengths)
    for first in range(0, len(lengths), num_ranks):
        emptiest_first = sorted(range(num_ranks), key=tokens.__getitem__)
        samples = longest_first[first : first + num_ranks]
        for rank, sample in zip(emptiest_first, samples, strict=True):
            tokens[rank] += lengths[sample]
            owners[sample] = rank
    shares: list[list[int]] = [[] for _ in range(num_ranks)]
    for rank, length in zip(owners, lengths, strict=True):
        shares[rank].append(length)
    return shares


def _batch_by_tokens(plan: ResolvedPlan, lengths: Sequence[int], imbalance: Ratio) -> MicroBatches:
    dp_size = plan.parallelism.data
    pp_size = plan.parallelism.pipeline
    max_length = plan.built_model.tokens_per_sample
    longest = max(lengths)
    count = ceil(count_packs(lengths, _count_max_tokens(plan)) / dp_size)
    rank_tokens = imbalance * sum(lengths) / dp_size
    count = max(count, ceil(rank_tokens / _count_max_tokens(plan)))
    if pp_size > 1 and plan.batch.micro > 1 and not plan.source.is_written("batch.micro"):
        # An automatic budget is only an upper limit; smaller packs shorten the bubble.
        max_count = ceil(count_packs(lengths, max_length) / dp_size)
        count = max(count, min(max_count, MIN_MICROBATCHES_PER_RANK * pp_size))
    tokens = rank_tokens / count
    if longest > tokens:  # one pack is fuller than the others
        tokens = longest if pp_size > 1 else tokens + (longest - tokens) / count
    return MicroBatches(count, tokens, mean_attended_length(lengths), imbalance)


def _batch_by_count(plan: ResolvedPlan, lengths: Sequence[int]) -> MicroBatches:
    size = plan.batch.micro
    count = plan.num_microbatches
    parallelism = plan.parallelism
    batches = [lengths[first : first + size] for first in range(0, len(lengths), size)]
    if (padding := get_padding(plan)) != "none":
        max_length = plan.built_model.tokens_per_sample
        batches = [[max(b) if padding == "longest" else max_length] * size for b in batches]
    tokens = list(map(sum, batches))
    if parallelism.zero > 1 or parallelism.expert > 1:
        # Each micro-batch has collectives, so it lasts as long as on its slowest rank.
        slowest = sum(max(tokens[index::count]) for index in range(count))
    else:
        slowest = max(sum(tokens[first : first + count]) for first in range(0, len(tokens), count))
    attended_length = mean_attended_length([length for batch in batches for length in batch])
    return MicroBatches(count, slowest / count, attended_length, 1.0)


def round_up_to_schedule(plan: ResolvedPlan, count: int) -> int:
    """Round a number of micro-batches up to one that the pipeline schedule accepts."""
    dp_size = plan.parallelism.data
    while any(
        check_batch(
            plan.batch.with_derived(global_=count * dp_size, micro=1), plan.parallelism, dp_size
        )
    ):
        count += 1
    return count
