"""Emit a pipeline rank's passes and point-to-point sends in schedule order."""

from __future__ import annotations

import itertools
from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple, Protocol

from rehearsal.simulator.lowering.data_parallel.model_parallel_dense import (
    dense_chunk_deps,
    emit_dense_chunks,
)
from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.overlapped_passes import (
    OverlappedPass,
    PassChunkCache,
    emit_overlapped_pair,
)
from rehearsal.simulator.lowering.pass_dependencies import (
    ComputeOnlyPasses,
    PassGraph,
    get_pass_graph,
)
from rehearsal.simulator.lowering.pipeline_sends import build_send, build_send_messages
from rehearsal.simulator.lowering.plan_schedule import find_overlapped_pairs
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Action, Schedule
from rehearsal.simulator.primitives.schedules.overlapped_passes import OverlapPairs
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.primitives.workload import KernelSequence


class StepContext(NamedTuple):
    """The plan, stages and schedule needed to emit the ops of one training step.

    Fields:
        allows_compute_only: Whether passes may be emitted in bulk as `ComputeOnlyPasses`.
    """

    plan: ResolvedPlan
    stages: tuple[LoweredStage, ...]
    schedule: Schedule
    pass_graph: PassGraph
    overlapped_pairs: OverlapPairs
    allows_compute_only: bool


def build_step_context(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], schedule: Schedule
) -> StepContext:
    """Build the context for emitting a step under `schedule`."""
    overlapped_pairs = find_overlapped_pairs(plan, schedule)
    has_dense_chunks = any(lowered.dense_chunks for lowered in stages)
    allows_compute_only = not overlapped_pairs and not has_dense_chunks
    pass_graph = get_pass_graph(schedule)
    return StepContext(plan, stages, schedule, pass_graph, overlapped_pairs, allows_compute_only)


class PassEmitter(Protocol):
    """Emits the passes of one rank in schedule order."""

    def skip_compute_only(self, start: int) -> int:
        """Return the index of the first pass from `start` that needs data-parallel work.

        The caller emits the passes before it, which only compute and send.
        """

    def emit(
        self, emitter: OpEmitter, action: Action, deps: tuple[Hashable, ...], *, host_waits: bool
    ) -> None:
        """Emit the ops of one forward or backward pass, with `action` as its dependency key.

        With `host_waits`, the host does not launch it until `deps` have finished.
        """

    def try_skip_pair(self, forward: Action, backward: Action) -> Sequence[Hashable] | None:
        """Hand two passes to the caller to overlap, and return their extra dependencies.

        Return None if either pass has data-parallel work between its layers.
        """


def emit_passes(
    emitter: OpEmitter, step: StepContext, rank: int, pass_emitter: PassEmitter
) -> None:
    """Emit a rank's forward and backward passes and the sends that follow them.

    Without a pipeline, a library may make the host wait for the loss of each micro-batch.
    """
    parallelism = step.plan.parallelism
    chunk_cache = PassChunkCache(step.plan, step.stages)
    has_blocking_sends = parallelism.pipeline > 1 and not parallelism.overlaps_sends
    reads_each_loss = parallelism.pipeline == 1 and step.plan.traits.reads_each_loss
    rank_emitter = _RankEmitter(
        emitter, step, rank, pass_emitter, chunk_cache, has_blocking_sends, reads_each_loss
    )
    rank_schedule = step.schedule[rank]
    position = 0
    prior_deps: tuple[Hashable, ...] = ()  # dependencies of the next pass
    while position < len(rank_schedule):
        stop = pass_emitter.skip_compute_only(position) if step.allows_compute_only else position
        if stop > position:
            prior_deps = rank_emitter.emit_compute_only(position, stop, prior_deps)
            position = stop
            continue
        action = rank_schedule[position]
        position += 1
        backward = step.overlapped_pairs.get(action)
        finished_passes = backward and rank_emitter.try_emit_pair(action, backward, prior_deps)
        if finished_passes:
            position += 1  # the backward of the pair
            deps_by_pass = [
                rank_emitter.emit_send(finished_action) for finished_action in finished_passes
            ]
            prior_deps = tuple(itertools.chain(*deps_by_pass))
        else:
            rank_emitter.emit_single_pass(action, prior_deps)
            prior_deps = rank_emitter.emit_send(action)


class _RankEmitter(NamedTuple):
    """Emits the passes and sends of one pipeline rank."""

    emitter: OpEmitter
    step: StepContext
    rank: int
    pass_emitter: PassEmitter
    chunk_cache: PassChunkCache
    has_blocking_sends: bool
    reads_each_loss: bool

    def emit_compute_only(
        self, start: int, stop: int, prior_deps: tuple[Hashable, ...]
    ) -> tuple[Hashable, ...]:
        """Emit passes that only compute and send, and return the next pass's dependencies."""
        step = self.step
        pass_graph = self.step.pass_graph
        sequences = []
        for action, receiver in pass_graph.distinct_passes(self.rank, start, stop).items():
            sequences.append(step.stages[action.stage].sequences[action.kind])
            if receiver is not None:
                sequences.append(self._get_send_sequence(action, receiver))
        passes = ComputeOnlyPasses(
            pass_graph,
            self.rank,
            start,
            stop,
            prior_deps,
            self.has_blocking_sends,
            self.reads_each_loss,
        )
        self.emitter.emit_compute_only(passes, sequences)
        return passes.next_deps

    def emit_single_pass(self, action: Action, prior_deps: tuple[Hashable, ...]) -> None:
        """Emit a pass that is not part of an overlapped pair."""
        step = self.step
        is_forward = action.kind == "F"
        deps = (*step.pass_graph.input_deps(action, self.rank), *prior_deps)
        host_waits = self.has_blocking_sends or (self.reads_each_loss and is_forward)
        dense_chunks = step.stages[action.stage].dense_chunks
        if dense_chunks is not None and action.kind in {"B", "I"}:
            deps = (*deps, *dense_chunk_deps(dense_chunks, action))
        self.pass_emitter.emit(self.emitter, action, deps, host_waits=host_waits)
        if dense_chunks is not None and is_forward:
            emit_dense_chunks(self.emitter, dense_chunks, action, self.rank)

    def try_emit_pair(
        self, forward: Action, backward: Action, prior_deps: tuple[Hashable, ...]
    ) -> Iterator[Action] | None:
        """Emit a forward and a backward pass overlapped, yielding each when it finishes.

        Return None if the two passes cannot overlap.
        """
        if not self.chunk_cache.has_messages(forward, backward):
            return None
        extra_deps = self.pass_emitter.try_skip_pair(forward, backward)
        if extra_deps is None:
            return None
        forward_pass, backward_pass = (
            OverlappedPass(
                action,
                (*self.step.pass_graph.input_deps(action, self.rank), *prior_deps, *extra_deps),
                self.chunk_cache.get_chunks(action),
            )
            for action in (forward, backward)
        )
        return emit_overlapped_pair(
            self.emitter, self.rank, forward_pass, backward_pass, host_waits=self.has_blocking_sends
        )

    def emit_send(self, action: Action) -> tuple[Hashable, ...]:
        """Emit a pass's send and return the dependencies of the rank's next pass."""
        bucket_deps = _ddp_bucket_deps(self.emitter, self.step.plan, action)
        receiver = self.step.pass_graph.receiver_rank(action)
        if receiver is None:
            return bucket_deps
        send = build_send(action, is_blocking=self.has_blocking_sends)
        sequence = self._get_send_sequence(action, receiver)
        deps = (action, *bucket_deps)
        op = PendingOp(f"send {action}", (self.rank,), send.stream, sequence, deps)
        self.emitter.emit(send.key, op)
        return (*bucket_deps, *send.next_deps)

    def _get_send_sequence(self, action: Action, receiver: int) -> KernelSequence:
        """Return the kernel sequence shared by all sends of a stage in one direction."""
        step = self.step
        is_forward = action.kind == "F"
        cache_key = ("send", is_forward, action.stage, self.rank)
        if sequence := self.emitter.sequences.get(cache_key):
            return sequence
        boundary = action.stage if is_forward else action.stage - 1
        lowered = step.stages[boundary]
        rank_pair = (self.rank, receiver)
        # The virtual stages of a rank send the same message, so it is timed once.
        items = self.emitter.get_or_build_items(
            ("send", is_forward, rank_pair, lowered.stage.layers[-1]),
            lambda: build_send_messages(step.plan, lowered.stage, rank_pair, is_forward=is_forward),
        )
        name = f"send {'F' if is_forward else 'B'} between stages {boundary} and {boundary + 1}"
        sequence = self.emitter.sequences[cache_key] = KernelSequence(name, "message", items)
        return sequence


def _ddp_bucket_deps(
    emitter: OpEmitter, plan: ResolvedPlan, action: Action
) -> tuple[Hashable, ...]:
    """Return the bucket all-reduces that a backward pass must wait for.

    Under DDP, `backward` returns only once its buckets are reduced, so a pipeline sends its
    gradients after that. Split backward passes do not use DDP.

    Source: torch 2.13, distributed/pipelining/stage.py, backward_maybe_with_nosync,
        and, from memory, c10/d/reducer.cpp, finalize_backward.
    """
    if action.kind != "B" or not plan.traits.uses_torch_ddp:
        return ()
    parallelism = plan.parallelism
    if parallelism.pipeline == 1 or SCHEDULES[parallelism.schedule].splits_backward:
        return ()
    keys = (("bucket", action, bucket_index) for bucket_index in itertools.count())
    return tuple(itertools.takewhile(emitter.pending_ops.__contains__, keys))
