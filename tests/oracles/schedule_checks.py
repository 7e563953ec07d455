"""A brute-force check that a pipeline schedule is complete and deadlock-free.

F needs the previous stage's F. B and I need their own F and the next stage's B or I. W needs its
own I. The two passes of an overlapped pair start and finish together.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from rehearsal.simulator.primitives.schedules.actions import Action, RankSchedule, Schedule
from rehearsal.simulator.primitives.schedules.overlapped_passes import OverlapPairs

_NO_PAIRS: Mapping[Action, Action] = MappingProxyType({})


def max_in_flight(rank_schedule: RankSchedule) -> int:
    """Return a rank's peak number of forward passes that await their backward."""
    depth = peak = 0
    for action in rank_schedule:
        if action.kind != "I":
            depth += 1 if action.kind == "F" else -1
        peak = max(peak, depth)
    return peak


def check_schedule(schedule: Schedule, pairs: OverlapPairs = _NO_PAIRS) -> None:
    """Raise `ValueError` if a schedule cannot run, showing where each rank stops.

    Each pass must appear exactly once, and a backward pass is either B, or I and W.
    """
    num_stages = 1 + max(action.stage for rank_schedule in schedule for action in rank_schedule)
    done: set[Action] = set()
    position = [0] * len(schedule)
    made_progress = True
    while made_progress:
        made_progress = False
        for rank, rank_schedule in enumerate(schedule):
            while position[rank] < len(rank_schedule):
                count = 2 if rank_schedule[position[rank]] in pairs else 1
                next_actions = rank_schedule[position[rank] : position[rank] + count]
                if not done.isdisjoint(next_actions):
                    break
                if not all(_is_ready(action, done, num_stages) for action in next_actions):
                    break
                done.update(next_actions)
                position[rank] += count
                made_progress = True
    stuck_ranks = [
        rank for rank, rank_schedule in enumerate(schedule) if position[rank] < len(rank_schedule)
    ]
    if stuck_ranks:
        raise ValueError(_format_schedule(schedule, position, stuck_ranks))
    missing_actions = find_missing_passes(done, num_stages)
    if missing_actions:
        names = ", ".join(map(str, missing_actions))
        raise ValueError(f"the schedule lacks {names}\n{_format_schedule(schedule, position, [])}")


def find_missing_passes(done: set[Action], num_stages: int) -> list[Action]:
    """Return the forward and backward passes of any micro-batch that are not in `done`."""
    missing_actions = []
    for microbatch in sorted({action.microbatch for action in done}):
        for stage in range(num_stages):
            kinds = {
                candidate_kind
                for candidate_kind in "FBIW"
                if (stage, candidate_kind, microbatch) in done
            }
            needed = "FIW" if "I" in kinds else "FB"
            missing_actions += [
                Action.parse(f"{stage}{kind}{microbatch}") for kind in needed if kind not in kinds
            ]
    return missing_actions


def _is_ready(action: Action, done: set[Action], num_stages: int) -> bool:
    stage, kind, microbatch = action
    if kind == "F":
        return stage == 0 or Action(stage - 1, "F", microbatch) in done
    if kind == "W":
        return Action(stage, "I", microbatch) in done
    alternative = Action(stage, "B" if kind == "I" else "I", microbatch)
    if alternative in done or Action(stage, "F", microbatch) not in done:
        return False
    next_stage = stage + 1
    return (
        next_stage == num_stages
        or Action(next_stage, "B", microbatch) in done
        or Action(next_stage, "I", microbatch) in done
    )


def _format_schedule(schedule: Schedule, position: list[int], stuck_ranks: list[int]) -> str:
    lines = ["the schedule cannot run; each rank stops at the arrow:"] if stuck_ranks else []
    for rank, rank_schedule in enumerate(schedule):
        labels = [str(action) for action in rank_schedule]
        if rank in stuck_ranks:
            labels.insert(position[rank], "->")
        lines.append(f"rank {rank}: " + " ".join(labels))
    return "\n".join(lines)
