"""Dependencies between the passes of a schedule, independent of the model.

Most passes only compute and send their output to an adjacent stage. Consecutive ones are stored as
one `ComputeOnlyPasses`. Their dependencies are the same for all models, so they are expanded to ops
only if the `OpTable` is not cached.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate, repeat
from operator import itemgetter
from typing import NamedTuple

from rehearsal.simulator.lowering.pipeline_sends import build_send
from rehearsal.simulator.primitives.schedules.actions import (
    Action,
    PassKind,
    RankSchedule,
    Schedule,
)
from rehearsal.simulator.primitives.workload import OpLabel, Stream

_MAX_CACHED_PASSES = 20_000  # a longer schedule is not cached

_STAGE_AND_KIND = itemgetter(0, 1)

OpTableRow = tuple[OpLabel, tuple[int, ...], Stream, int, tuple[int, ...], bool]
"""One op's entry in each column of an `OpTable`."""

_PassKey = tuple[int, PassKind, int]  # equals an `Action`, but faster to create


@dataclass(frozen=True, slots=True, eq=False)
class PassGraph:
    """The data dependencies between the forward and backward passes of a pipeline schedule."""

    schedule: Schedule
    rank_by_pass: Mapping[_PassKey, int]
    _last_grad_cache: dict[int, RankSchedule] = field(default_factory=dict)
    _distinct_cache: dict[tuple[int, int, int], Mapping[Action, int | None]] = field(
        default_factory=dict
    )

    def receiver_rank(self, action: Action) -> int | None:
        """Return the rank that receives a pass's output, or None if nothing is sent."""
        stage, kind, microbatch = action
        if kind == "W":
            return None
        if kind == "F":
            consumer: _PassKey = (stage + 1, kind, microbatch)
        else:
            consumer = self._input_grad_pass(stage - 1, microbatch)
        rank = self.rank_by_pass.get(consumer)
        return None if rank == self.rank_by_pass[action] else rank

    def input_deps(self, action: Action, rank: int) -> tuple[Hashable, ...]:
        """Return the key of the local pass or send that produces a pass's input."""
        stage, kind, microbatch = action
        if kind == "W":
            return ((stage, "I", microbatch),)
        if kind == "F":
            sender: _PassKey = (stage - 1, kind, microbatch)
        else:
            sender = self._input_grad_pass(stage + 1, microbatch)
        sender_rank = self.rank_by_pass.get(sender)
        if sender_rank is None:
            return ()
        return (sender,) if sender_rank == rank else (("send", sender),)

    def _input_grad_pass(self, stage: int, microbatch: int) -> _PassKey:
        """Return the full backward pass or, if it is split, its input-gradient pass."""
        full_backward: _PassKey = (stage, "B", microbatch)
        return full_backward if full_backward in self.rank_by_pass else (stage, "I", microbatch)

    def last_grad_passes(self, rank: int) -> RankSchedule:
        """Return the last backward pass that writes weight gradients in each of a rank's stages."""
        if rank not in self._last_grad_cache:
            last_by_stage = last_grad_pass_by_stage(self.schedule[rank])
            self._last_grad_cache[rank] = tuple(last_by_stage.values())
        return self._last_grad_cache[rank]

    def distinct_passes(self, rank: int, start: int, stop: int) -> Mapping[Action, int | None]:
        """Map one pass per stage and pass kind in `[start, stop)` to the rank it sends to."""
        cache_key = (rank, start, stop)
        if cache_key not in self._distinct_cache:
            actions = self.schedule[rank][start:stop]
            distinct_actions = dict(
                zip(map(_STAGE_AND_KIND, actions), actions, strict=True)
            ).values()
            self._distinct_cache[cache_key] = {
                action: self.receiver_rank(action) for action in distinct_actions
            }
        return self._distinct_cache[cache_key]


class OpIndices(dict[Hashable, int]):
    """Maps the dependency key of each op to its index in the workload.

    `end_by_pass` maps a compute-only pass to one past the index of its last op.
    """

    def __init__(self) -> None:
        super().__init__()
        self.end_by_pass: dict[_PassKey, int] = {}

    def __missing__(self, key: tuple[str, _PassKey]) -> int:
        """Return the index of a compute-only pass's send, which is not stored."""
        if key[0] != "send":
            raise KeyError(key)
        return self.end_by_pass[key[1]] - 1


class ComputeOnlyPasses(NamedTuple):
    """Consecutive passes of a rank that only compute and send to an adjacent stage.

    Fields:
        start, stop: The slice of the rank's schedule.
        prior_deps: Dependencies of the first pass other than its input.
    """

    pass_graph: PassGraph
    rank: int
    start: int
    stop: int
    prior_deps: tuple[Hashable, ...]
    has_blocking_sends: bool
    reads_each_loss: bool

    @property
    def next_deps(self) -> tuple[Hashable, ...]:
        """The dependencies of the rank's next pass."""
        last_action = self.pass_graph.schedule[self.rank][self.stop - 1]
        if self.pass_graph.receiver_rank(last_action) is None:
            return ()
        return build_send(last_action, is_blocking=self.has_blocking_sends).next_deps

    def assign_indices(self, op_indices: OpIndices, first_index: int) -> int:
        """Assign op indices to these passes and their sends, and return the next free index."""
        actions = self.pass_graph.schedule[self.rank][self.start : self.stop]
        receiver_by_pass = self.pass_graph.distinct_passes(self.rank, self.start, self.stop)
        ops_per_pass = {
            action[:2]: 1 if receiver is None else 2
            for action, receiver in receiver_by_pass.items()
        }
        op_counts = map(ops_per_pass.__getitem__, map(_STAGE_AND_KIND, actions))
        start_indices = list(accumulate(op_counts, initial=first_index))
        # `start_indices` has one more entry than `actions`: the next free index.
        op_indices.update(zip(actions, start_indices, strict=False))
        op_indices.end_by_pass.update(zip(actions, start_indices[1:], strict=True))
        return start_indices[-1]

    def append_to(
        self, ops: list[OpTableRow], sequence_indices: Sequence[int], op_indices: OpIndices
    ) -> None:
        """Append the ops of these passes to `ops`.

        `sequence_indices` lists each distinct pass, followed by its send if it has one.
        """
        pass_graph, rank, start, stop, prior_keys, has_blocking_sends, reads_each_loss = self
        index_iter = iter(sequence_indices)
        templates = {
            action[:2]: (
                next(index_iter),
                has_blocking_sends or (reads_each_loss and action.kind == "F"),
                None if receiver is None else next(index_iter),
                build_send(action, is_blocking=has_blocking_sends),
                action.stage - 1 if action.kind == "F" else action.stage + 1,
            )
            for action, receiver in pass_graph.distinct_passes(rank, start, stop).items()
        }
        ranks = (rank,)
        get_index = op_indices.__getitem__
        end_by_pass = op_indices.end_by_pass
        prior_deps = tuple(map(get_index, prior_keys))
        for action in pass_graph.schedule[rank][start:stop]:
            stage, kind, microbatch = action
            template = templates[stage, kind]
            sequence_index, host_waits, send_sequence_index, send, sender_stage = template
            # Most inputs come from the last op of a compute-only pass of the same kind.
            if kind != "W" and (end := end_by_pass.get((sender_stage, kind, microbatch))):
                deps = (end - 1,) + prior_deps  # noqa: RUF005 - faster
            else:
                deps = (*map(get_index, pass_graph.input_deps(action, rank)), *prior_deps)
            ops.append((action, ranks, "compute", sequence_index, deps, host_waits))
            prior_deps = ()
            if send_sequence_index is not None:
                send_index = len(ops)
                # A send has no label of its own.
                ops.append(
                    (None, ranks, send.stream, send_sequence_index, (send_index - 1,), False)
                )
                if send.next_deps:
                    prior_deps = (send_index,)


def last_grad_pass_by_stage(rank_schedule: RankSchedule) -> dict[int, Action]:
    """Map each stage of a rank to the pass that completes its gradients."""
    return {action.stage: action for action in rank_schedule if action.kind in {"B", "W"}}


def get_pass_graph(schedule: Schedule) -> PassGraph:
    """Return the dependencies between a schedule's passes, cached across equal schedules."""
    is_too_large = sum(map(len, schedule)) > _MAX_CACHED_PASSES
    return (_build_pass_graph.__wrapped__ if is_too_large else _build_pass_graph)(schedule)


@lru_cache(maxsize=64)
def _build_pass_graph(schedule: Schedule) -> PassGraph:
    rank_by_pass: dict[_PassKey, int] = {}
    for rank, rank_schedule in enumerate(schedule):
        rank_by_pass.update(zip(rank_schedule, repeat(rank)))
    return PassGraph(schedule, rank_by_pass)
