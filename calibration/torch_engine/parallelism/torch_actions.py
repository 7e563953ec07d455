"""Rows of a schedule in torch's words, with what they send and what stages gather.

A micro-batch takes a way through the ranks. DualPipe has two ways, one from either end,
and a rank then holds a stage of each. Torch knows stages by one number on one rank, so
each way has numbers of its own: stage s of way w is w (S + 1) + s. The number between
two ways is nobody's, as torch takes neighbours by number for neighbours.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from torch.distributed.pipelining.schedules import _Action

from rehearsal.simulator.primitives.schedules.actions import (
    Action,
    PassKind,
    RankSchedule,
    Schedule,
)

TorchActionsByRank = dict[int, list[_Action]]


class MicrobatchPaths(NamedTuple):
    """The paths that a step's micro-batches take through the ranks.

    Fields:
        ranks_by_path: For each path, the rank of every stage.
    """

    ranks_by_path: tuple[tuple[int, ...], ...]
    path_by_microbatch: tuple[int, ...]

    @property
    def num_stages(self) -> int:
        """Number of stages on one path."""
        return len(self.ranks_by_path[0])

    def torch_stage_index(self, stage: int, path: int) -> int:
        """Return torch's index for a stage of a path."""
        return path * (self.num_stages + 1) + stage

    def local_stages(self, rank: int) -> list[tuple[int, int]]:
        """Return a rank's stages as `(path, stage)` pairs."""
        return [
            (path, stage)
            for path, stage_ranks in enumerate(self.ranks_by_path)
            for stage, stage_rank in enumerate(stage_ranks)
            if stage_rank == rank
        ]

    def rank_by_torch_stage(self) -> dict[int, int]:
        """Map torch's stage indices to ranks."""
        return {
            self.torch_stage_index(stage, path): rank
            for path, stage_ranks in enumerate(self.ranks_by_path)
            for stage, rank in enumerate(stage_ranks)
        }


def find_microbatch_paths(schedule: Schedule) -> MicrobatchPaths:
    """Find the paths on which a schedule's micro-batches pass the stages."""
    rank_by_action = {
        action: rank for rank, rank_schedule in enumerate(schedule) for action in rank_schedule
    }
    forward_passes = sorted(
        (action.microbatch, action.stage, rank)
        for action, rank in rank_by_action.items()
        if action.kind == "F"
    )
    ranks_by_microbatch: dict[int, tuple[int, ...]] = {}
    for microbatch, _, rank in forward_passes:
        ranks_by_microbatch[microbatch] = (*ranks_by_microbatch.get(microbatch, ()), rank)
    distinct_paths = tuple(dict.fromkeys(ranks_by_microbatch.values()))
    return MicrobatchPaths(
        distinct_paths,
        tuple(
            distinct_paths.index(ranks_by_microbatch[index])
            for index in sorted(ranks_by_microbatch)
        ),
    )


def to_torch_actions(schedule: Schedule, paths: MicrobatchPaths) -> TorchActionsByRank:
    """Translate a schedule into torch's actions, with sends and receives.

    The ranks advance in turns as their dependencies allow, and a receive is added along with its
    send. Two ranks therefore list the messages between them in the same order.
    """
    torch_actions: TorchActionsByRank = {rank: [] for rank in range(len(schedule))}
    queues = [list(_with_fsdp_actions(rank_schedule, paths)) for rank_schedule in schedule]
    done: set[Action] = set()
    while any(queues):
        for rank, queue in enumerate(queues):
            if not queue or not _is_ready(queue[0], done, paths):
                continue
            action = queue.pop(0)
            if not isinstance(action, Action):
                torch_actions[rank].append(action)
                continue
            done.add(action)
            torch_actions[rank].append(_to_torch_action(action, paths, action.kind))
            for comm_rank, comm_action in _send_recv_actions(action, rank, paths):
                torch_actions[comm_rank].append(comm_action)
    return torch_actions


def _with_fsdp_actions(
    rank_schedule: RankSchedule, paths: MicrobatchPaths
) -> Iterator[Action | _Action]:
    """Add the unshard, gradient reduction and reshard actions to a rank's schedule.

    All stages unshard first, as torch does for up to three stages per rank. Each reduces its
    gradients after its last backward pass.
    """
    stage_by_action = {
        action: paths.torch_stage_index(action.stage, paths.path_by_microbatch[action.microbatch])
        for action in rank_schedule
    }
    last_backward = {
        stage_by_action[action]: action for action in rank_schedule if action.kind in {"B", "W"}
    }
    for torch_stage in dict.fromkeys(stage_by_action.values()):
        yield _Action.from_str(f"{torch_stage}UNSHARD")
    for action in rank_schedule:
        yield action
        if last_backward[stage_by_action[action]] == action:
            yield _Action.from_str(f"{stage_by_action[action]}REDUCE_GRAD")
    for torch_stage in last_backward:
        yield _Action.from_str(f"{torch_stage}RESHARD")


def _is_ready(action: Action | _Action, done: set[Action], paths: MicrobatchPaths) -> bool:
    """Return whether the pass on the previous stage is done."""
    if not isinstance(action, Action) or action.kind == "W":
        return True
    previous_stage = action.stage + (-1 if action.kind == "F" else 1)
    if not 0 <= previous_stage < paths.num_stages:
        return True
    kinds: tuple[PassKind, ...] = ("F",) if action.kind == "F" else ("B", "I")
    return any(Action(previous_stage, kind, action.microbatch) in done for kind in kinds)


def _send_recv_actions(
    action: Action, rank: int, paths: MicrobatchPaths
) -> Iterator[tuple[int, _Action]]:
    """Yield `(rank, action)` for the send that follows a pass, and for its receive."""
    if action.kind == "W":
        return
    direction = "F" if action.kind == "F" else "B"
    next_stage = action.stage + (1 if direction == "F" else -1)
    if not 0 <= next_stage < paths.num_stages:
        return
    target = paths.ranks_by_path[paths.path_by_microbatch[action.microbatch]][next_stage]
    if target != rank:
        yield rank, _to_torch_action(action, paths, f"SEND_{direction}")
        yield (
            target,
            _to_torch_action(action._replace(stage=next_stage), paths, f"RECV_{direction}"),
        )


def _to_torch_action(action: Action, paths: MicrobatchPaths, action_type: str) -> _Action:
    torch_stage = paths.torch_stage_index(action.stage, paths.path_by_microbatch[action.microbatch])
    return _Action.from_str(f"{torch_stage}{action_type}{action.microbatch}")
