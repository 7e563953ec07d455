"""GPipe, 1F1B, interleaved 1F1B, ZB-H1 and ZB-H2.

The zero-bubble schedules split the backward pass. Only the optimizer needs the weight gradients, so
they are deferred to fill bubbles.

Source: GPipe, arXiv:1811.06965, figure 2; 1F1B, PipeDream-Flush, arXiv:2006.09503; interleaved
1F1B, arXiv:2104.04473, section 2.2; ZB-H1 and ZB-H2, Qi et al., arXiv:2401.10241, section 2, in the
order of `efficiency.py` in sail-sg/zero-bubble-pipeline-parallelism, which gives the bubbles of
table 5.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import repeat

from rehearsal.simulator.primitives.schedules.actions import Action, PassKind, RankSchedule


def gpipe_schedule(rank: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's GPipe schedule: all forward passes, then all backward passes."""
    microbatches = range(num_microbatches)
    forwards = (Action(rank, "F", i) for i in microbatches)
    return (*forwards, *(Action(rank, "B", i) for i in microbatches))


def one_f_one_b_schedule(
    rank: int, pp_size: int, num_microbatches: int, *, is_overlapped: bool = False
) -> RankSchedule:
    """Return a rank's 1F1B schedule, with one more warm-up pass if overlapped."""
    forwards = list(_build_passes(rank, "F", 0, num_microbatches))
    backwards = list(_build_passes(rank, "B", 0, num_microbatches))
    num_warmup = pp_size - rank - 1 + is_overlapped
    return _alternate_passes(forwards, backwards, min(num_warmup, num_microbatches))


def interleaved_schedule(
    rank: int, pp_size: int, num_microbatches: int, num_chunks: int, *, is_overlapped: bool = False
) -> RankSchedule:
    """Return a rank's interleaved 1F1B schedule, in Megatron's order.

    Groups of `pp_size` micro-batches pass through each virtual stage in turn, so `num_microbatches`
    must be a multiple of `pp_size`. Overlapping forward with backward passes needs one more warm-up
    pass, or the last rank would have no independent forward pass.
    """
    num_forwards = num_microbatches * num_chunks
    stages = range(rank, pp_size * num_chunks, pp_size)
    forwards: list[Action] = []
    backwards: list[Action] = []
    for first_microbatch in range(0, num_microbatches, pp_size):
        for stage, backward_stage in zip(stages, reversed(stages), strict=True):
            forwards += _cached_passes(stage, "F", first_microbatch, pp_size)
            backwards += _cached_passes(backward_stage, "B", first_microbatch, pp_size)
    num_warmup = (pp_size - rank - 1) * 2 + (num_chunks - 1) * pp_size + is_overlapped
    if num_microbatches == pp_size:
        num_warmup = num_forwards
    return _alternate_passes(forwards, backwards, min(num_warmup, num_forwards))


def _build_passes(stage: int, kind: PassKind, first_microbatch: int, count: int) -> RankSchedule:
    """Return passes of consecutive micro-batches, twice as fast as `Action(...)`."""
    fields = zip(repeat(stage), repeat(kind), range(first_microbatch, first_microbatch + count))
    return tuple(map(tuple.__new__, repeat(Action), fields))


_cached_passes = lru_cache(maxsize=4096)(_build_passes)
"""The same for a round, which interleaved schedules of any length share."""


def zero_bubble_schedule(
    rank: int, pp_size: int, num_microbatches: int, depth: int
) -> RankSchedule:
    """Return a rank's ZB-H1 (`depth` 1) or ZB-H2 (`depth` 2) schedule.

    Rank r runs depth · (p - r - 1) warm-up passes and then alternates F and I. Its W passes start
    after depth · r I passes, so that every rank holds depth · (p - 1) + 1 micro-batches and ends
    without a bubble.
    """
    num_warmup = min(depth * (pp_size - 1 - rank), num_microbatches)
    actions = [Action(rank, "F", i) for i in range(num_warmup)]
    num_wgrads = 0
    for i in range(num_microbatches):
        if num_warmup + i < num_microbatches:
            actions.append(Action(rank, "F", num_warmup + i))
        actions.append(Action(rank, "I", i))
        if i >= depth * rank:
            actions.append(Action(rank, "W", num_wgrads))
            num_wgrads += 1
    return (*actions, *(Action(rank, "W", i) for i in range(num_wgrads, num_microbatches)))


def _alternate_passes(
    forwards: list[Action], backwards: list[Action], num_warmup: int
) -> RankSchedule:
    """Return the warm-up passes, the steady 1F1B phase and the cool-down passes."""
    num_steady = len(forwards) - num_warmup
    steady = forwards[num_warmup:] * 2
    steady[::2], steady[1::2] = forwards[num_warmup:], backwards[:num_steady]
    return (*forwards[:num_warmup], *steady, *backwards[num_steady:])
