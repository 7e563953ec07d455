"""The forward and backward passes of a schedule that overlap with each other.

The two passes belong to different micro-batches, so each computes while the other communicates. In
a rank's schedule they are adjacent, with the forward pass first.

Source: DualPipe, deepseek-ai/DualPipe, dualpipe/dualpipe.py (`step`, steps 4 and 5); interleaved
1F1B, NVIDIA/Megatron-LM, megatron/core/pipeline_parallel/schedules.py (`get_pp_rank_microbatches`,
whose extra warm-up pass keeps the two micro-batches distinct); without a pipeline, combined_1f1b.py
in the same folder.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import pairwise

from rehearsal.simulator.primitives.schedules.actions import Action, RankSchedule, Schedule

OverlapPairs = Mapping[Action, Action]
"""Maps a forward pass to the backward pass that overlaps with it."""


def interleaved_pairs(schedule: Schedule) -> OverlapPairs:
    """Map each steady-state forward pass of interleaved 1F1B to the backward it overlaps.

    If all forward passes come first, the last one is adjacent to the first backward pass. They are
    no pair, because the backward pass waits for another rank.
    """
    all_pairs: dict[Action, Action] = {}
    for rank_schedule in schedule:
        pairs = dict(_iter_adjacent_pairs(rank_schedule))
        all_pairs |= pairs if len(pairs) > 1 else {}
    return all_pairs


def dualpipe_pairs(schedule: Schedule) -> OverlapPairs:
    """Map each steady-state forward pass of DualPipe to the backward pass it overlaps.

    The two middle ranks run their first such pair sequentially, which shrinks the bubble.
    """
    return _steady_state_pairs(schedule, {len(schedule) // 2 - 1, len(schedule) // 2})


def dualpipe_v_pairs(schedule: Schedule) -> OverlapPairs:
    """Map each steady-state forward pass of DualPipeV to the backward pass it overlaps."""
    return _steady_state_pairs(schedule, {len(schedule) - 1})


def single_rank_pairs(schedule: Schedule) -> OverlapPairs:
    """Map each forward pass to the previous micro-batch's backward pass, for PP size 1."""
    pairs = _iter_adjacent_pairs(schedule[0])
    return {
        forward: backward
        for forward, backward in pairs
        if forward.microbatch != backward.microbatch
    }


def _steady_state_pairs(schedule: Schedule, middle_ranks: set[int]) -> OverlapPairs:
    all_pairs: dict[Action, Action] = {}
    for rank, rank_schedule in enumerate(schedule):
        pairs = list(_iter_adjacent_pairs(rank_schedule))
        all_pairs |= dict(pairs[1:] if rank in middle_ranks else pairs)
    return all_pairs


def _iter_adjacent_pairs(rank_schedule: RankSchedule) -> Iterator[tuple[Action, Action]]:
    for action, next_action in pairwise(rank_schedule):
        if action.kind == "F" and next_action.kind == "B":
            yield action, next_action
