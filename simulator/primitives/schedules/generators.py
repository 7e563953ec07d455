"""Generators of one rank's actions for each handwritten pipeline schedule.

The zero-bubble schedules split backward into input-gradient (I) and weight-gradient (W) passes, and
defer W to fill bubbles. In ZB-V and DualPipeV, rank r of p holds stages r and 2p - 1 - r. DualPipe
feeds the pipeline from both ends: rank r runs stage r for the first half of the micro-batches, and
a copy of stage p - 1 - r for the second.

Source: GPipe, arXiv:1811.06965, figure 2; 1F1B, PipeDream-Flush, arXiv:2006.09503; interleaved
1F1B, arXiv:2104.04473, section 2.2; ZB-H1 and ZB-H2, Qi et al., arXiv:2401.10241, section 2, in the
order of `efficiency.py` in sail-sg/zero-bubble-pipeline-parallelism, which gives the bubbles of
table 5; ZB-V, the same paper and torch's `ScheduleZBVZeroBubble`, from memory; DualPipe,
deepseek-ai/DualPipe, dualpipe/dualpipe.py (`step`); DualPipeV, torch's `ScheduleDualPipeV`. Tests
check the published bubbles.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import repeat

from rehearsal.simulator.primitives.schedules.actions import (
    PASS_KINDS,
    Action,
    PassKind,
    RankSchedule,
)


def naive_schedule(rank: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's passes if each micro-batch ends before the next begins."""
    forwards = list(_build_passes(rank, "F", 0, num_microbatches))
    backwards = list(_build_passes(rank, "B", 0, num_microbatches))
    return _alternate_passes(forwards, backwards, 0)


def gpipe_schedule(rank: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's GPipe schedule: all forward passes, then all backward passes."""
    microbatches = range(num_microbatches)
    forwards = (Action(rank, "F", i) for i in microbatches)
    return (*forwards, *(Action(rank, "B", i) for i in microbatches))


def one_f_one_b_schedule(
    rank: int, pp_size: int, num_microbatches: int, *, is_overlapped: bool = False
) -> RankSchedule:
    """Return a rank's 1F1B schedule; overlapping forward and backward adds a warm-up pass."""
    forwards = list(_build_passes(rank, "F", 0, num_microbatches))
    backwards = list(_build_passes(rank, "B", 0, num_microbatches))
    num_warmup = pp_size - rank - 1
    if is_overlapped:
        num_warmup += 1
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
    num_warmup = (pp_size - rank - 1) * 2 + (num_chunks - 1) * pp_size
    if is_overlapped:
        num_warmup += 1
    # With a single group of micro-batches, Megatron runs all forward passes first.
    if num_microbatches == pp_size:
        num_warmup = num_forwards
    return _alternate_passes(forwards, backwards, min(num_warmup, num_forwards))


def _build_passes(stage: int, kind: PassKind, first_microbatch: int, count: int) -> RankSchedule:
    """Return one stage's actions of one kind for `count` consecutive micro-batches."""
    fields = zip(repeat(stage), repeat(kind), range(first_microbatch, first_microbatch + count))
    return tuple(map(tuple.__new__, repeat(Action), fields))


_cached_passes = lru_cache(maxsize=4096)(_build_passes)
"""Interleaved schedules of any length share their groups of passes."""


def zero_bubble_schedule(
    rank: int, pp_size: int, num_microbatches: int, depth: int
) -> RankSchedule:
    """Return a rank's ZB-H1 (`depth` 1) or ZB-H2 (`depth` 2) schedule.

    After its warm-up, a rank alternates forward (F) and input-gradient (I) passes. Weight-gradient
    (W) passes lag by depth · rank micro-batches, so that every rank holds depth · (pp_size - 1) + 1
    and ends without a bubble.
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
    # Allocate a list of the right length, then interleave by slice assignment.
    steady = forwards[num_warmup:] * 2
    steady[::2] = forwards[num_warmup:]
    steady[1::2] = backwards[:num_steady]
    return (*forwards[:num_warmup], *steady, *backwards[num_steady:])


class _RankScheduleBuilder:
    """Builds the action list of a rank that holds two virtual stages (model chunks)."""

    def __init__(self, stages: tuple[int, int], first_microbatches: tuple[int, int]) -> None:
        self.actions: list[Action] = []
        self.stages = stages
        self.next_microbatch = {"F": list(first_microbatches), "back": list(first_microbatches)}
        self.pending_wgrads: list[Action] = []

    def add(self, chunk: int, kind: PassKind) -> None:
        """Append a chunk's next pass; an input-gradient pass (I) queues its weight gradient."""
        next_microbatch = self.next_microbatch["F" if kind == "F" else "back"]
        action = Action(self.stages[chunk], kind, next_microbatch[chunk])
        next_microbatch[chunk] += 1
        self.actions.append(action)
        if kind == "I":
            self.pending_wgrads.append(Action(action.stage, "W", action.microbatch))

    def repeat(self, count: int, passes: str) -> None:
        """Append `passes` `count` times.

        In `F0 I1 W`, digits are chunks, and W is the oldest queued weight-gradient pass.
        """
        words = [(PASS_KINDS[word[0]], int(word[1:] or 0)) for word in passes.split()]
        for kind, chunk in words * count:
            if kind == "W":
                self.actions.append(self.pending_wgrads.pop(0))
            else:
                self.add(chunk, kind)

    def finish(self) -> RankSchedule:
        """Return the rank's schedule, with the remaining weight-gradient passes at its end."""
        return (*self.actions, *self.pending_wgrads)


def zb_v_schedule(rank: int, pp_size: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's V-shaped zero-bubble schedule, for at least 2 · pp_size micro-batches.

    Every rank holds at most as many activations as rank 0 does in 1F1B.
    """
    builder = _RankScheduleBuilder((rank, 2 * pp_size - 1 - rank), (0, 0))
    ranks_to_end = pp_size - rank
    builder.repeat(2 * ranks_to_end - 1, "F0")
    builder.repeat(rank, "F1 F0")
    builder.repeat(ranks_to_end, "F1 I1 W")
    # So far, chunk 0 has run 2p - r - 1 forward passes and chunk 1 has run p.
    num_steady = num_microbatches - (2 * pp_size - rank - 1)
    builder.repeat(num_steady, "F0 I0 W F1 I1 W")
    builder.repeat(pp_size - rank - 1, "I0 W F1 I1 W")
    builder.repeat(rank, "I0 I1")
    builder.repeat(ranks_to_end, "I0 W")
    return builder.finish()


def dualpipe_schedule(rank: int, pp_size: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's DualPipe schedule, for at least 2 · pp_size micro-batches.

    Both counts must be even. Chunk 0 is the rank's stage in the direction that starts nearer to it.
    Backward is split into input and weight gradients only where that fills a bubble.
    """
    per_direction = num_microbatches // 2
    near_stage = min(rank, pp_size - 1 - rank)
    first_microbatches = (0, per_direction) if rank == near_stage else (per_direction, 0)
    builder = _RankScheduleBuilder((near_stage, pp_size - 1 - near_stage), first_microbatches)
    return _build_dualpipe_actions(builder, near_stage, pp_size, per_direction)


def dualpipe_v_schedule(rank: int, pp_size: int, num_microbatches: int) -> RankSchedule:
    """Return a rank's DualPipeV schedule, for at least 2 · pp_size micro-batches."""
    builder = _RankScheduleBuilder((rank, 2 * pp_size - 1 - rank), (0, 0))
    return _build_dualpipe_actions(builder, rank, 2 * pp_size, num_microbatches)


def _build_dualpipe_actions(
    builder: _RankScheduleBuilder, near_stage: int, num_stages: int, passes_per_chunk: int
) -> RankSchedule:
    """Return the DualPipe actions of the rank that is `near_stage` ranks from a pipeline end."""
    ranks_to_middle = num_stages // 2 - near_stage - 1
    builder.repeat(2 * ranks_to_middle, "F0")
    builder.repeat(near_stage + 1, "F0 F1")
    builder.repeat(ranks_to_middle, "I1 W F1")
    builder.repeat(passes_per_chunk - num_stages + near_stage + 1, "F0 B1 F1 B0")
    builder.repeat(ranks_to_middle, "B1 F1 B0")
    for position in range(2 * (near_stage + 1)):
        kind: PassKind = "B" if position <= near_stage else "I"
        builder.add(1 - position % 2, kind)
    builder.repeat(ranks_to_middle, "W I0")
    return builder.finish()
