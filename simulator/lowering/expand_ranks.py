"""Expand (unfold) a workload with one rank per pipeline stage to one rank per GPU.

The tensor- and data-parallel ranks of a stage run in lockstep, so the original (folded) workload
simulates only one of them. Noise, stragglers and failures break that symmetry and need every rank.
Unfolding also turns each message between kernels into an op that all ranks of its process group
start together. It must not change the results of a symmetric run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain, groupby
from operator import itemgetter

from rehearsal.simulator.primitives.mesh import GroupLayout, ParallelDims, list_groups
from rehearsal.simulator.primitives.workload import (
    Axis,
    KernelSequence,
    LeafItem,
    Message,
    Op,
    OverlappedMessage,
    Phase,
    Stream,
    Workload,
    flatten_items,
)


@dataclass(frozen=True, slots=True)
class _Branch:
    """Kernels or a message that become a separate op when every rank is simulated.

    Fields:
        axis: The process group that starts it together; None for local work.
        stream: None for the stream of the original op.
    """

    sequence: KernelSequence
    axis: Axis | None
    stream: Stream | None = None


@dataclass(slots=True)
class _UnfoldedOp:
    """An op of the per-GPU workload whose dependencies are not yet resolved."""

    folded_index: int
    ranks: tuple[int, ...]
    branch: _Branch
    deps: set[int]
    is_first: bool


def unfold_workload(workload: Workload, dims: ParallelDims) -> Workload:
    """Expand each simulated rank into all the real ranks that it represents."""
    rank_map = _UnfoldedRanks(dims)
    sim_ranks = tuple(
        rank for sim_rank in workload.sim_ranks for rank in dims.stage_ranks(sim_rank.pipeline)
    )
    steps_by_sequence = {
        sequence: _split_sequence(sequence) for sequence in {op.sequence for op in workload.ops}
    }
    unfolded_ops: list[_UnfoldedOp] = []
    final_ops: list[dict[int, set[int]]] = []  # per folded op: last ops by rank
    # A branch that moves to another stream must keep the folded op's stream order.
    stream_tails: dict[tuple[int, Stream], set[int]] = defaultdict(set)
    for folded_index, op in enumerate(workload.ops):
        previous_ops: dict[int, set[int]] = defaultdict(set)
        has_branches = len(steps_by_sequence[op.sequence][0]) > 1
        for rank in chain.from_iterable(rank_map.process_groups(op.ranks, None)):
            if has_branches or len(stream_tails[rank, op.stream]) > 1:
                previous_ops[rank] = stream_tails[rank, op.stream]
        for step_index, concurrent_branches in enumerate(steps_by_sequence[op.sequence]):
            current_ops: dict[int, set[int]] = defaultdict(set)
            for branch in concurrent_branches:
                for ranks in rank_map.process_groups(op.ranks, branch.axis):
                    deps = {index for rank in ranks for index in previous_ops[rank]}
                    for rank in ranks:
                        current_ops[rank].add(len(unfolded_ops))
                    is_first = step_index == 0
                    unfolded_ops.append(_UnfoldedOp(folded_index, ranks, branch, deps, is_first))
            previous_ops = current_ops
        final_ops.append(previous_ops)
        stream_tails.update({(rank, op.stream): tail for rank, tail in previous_ops.items()})
    # A second loop, because an op can depend on one that comes later in the workload.
    for unfolded in unfolded_ops:
        if unfolded.is_first:
            folded_deps = workload.ops[unfolded.folded_index].dependencies
            dep_final_ops = (final_ops[dep] for dep in folded_deps)
            unfolded.deps |= rank_map.same_replica_deps(unfolded.ranks, dep_final_ops)
    ops = (_to_op(workload.ops[unfolded.folded_index], unfolded) for unfolded in unfolded_ops)
    return Workload(sim_ranks, tuple(ops))


def _to_op(folded: Op, unfolded: _UnfoldedOp) -> Op:
    return Op(
        folded.name,
        unfolded.ranks,
        unfolded.branch.stream or folded.stream,
        unfolded.branch.sequence,
        tuple(sorted(unfolded.deps)),
        folded.blocks_host and unfolded.is_first,
    )


@dataclass(frozen=True, slots=True)
class _UnfoldedRanks:
    """Numbers all GPUs by pipeline rank, then by rank within the stage."""

    dims: ParallelDims

    @property
    def ranks_per_stage(self) -> int:
        return int(self.dims.ranks_per_stage)

    def same_replica_deps(
        self, ranks: tuple[int, ...], dep_final_ops: Iterable[dict[int, set[int]]]
    ) -> set[int]:
        """Return the final ops of the dependencies on the same replicas as `ranks`."""
        replicas = {rank % self.ranks_per_stage for rank in ranks}
        return {
            index
            for final_ops in dep_final_ops
            for rank, indices in final_ops.items()
            if rank % self.ranks_per_stage in replicas
            for index in indices
        }

    def process_groups(
        self, folded_ranks: tuple[int, ...], axis: Axis | None
    ) -> list[tuple[int, ...]]:
        """Return the process groups along `axis` within the given pipeline ranks."""
        group_layout = self.dims.group_layout(axis) if axis else GroupLayout(1, 1)
        return [
            tuple(
                folded_rank * self.ranks_per_stage + local_rank
                for folded_rank in folded_ranks
                for local_rank in group
            )
            for group in list_groups(group_layout, self.ranks_per_stage)
        ]


def _split_sequence(sequence: KernelSequence) -> list[tuple[_Branch, ...]]:
    """Split a kernel sequence into consecutive kernels, messages and overlapped messages."""
    steps: list[tuple[_Branch, ...]] = []
    for phase, phase_items in groupby(
        flatten_items(sequence.items, sequence.phase), key=itemgetter(1)
    ):
        for is_message, item_group in groupby(
            phase_items, key=lambda entry: isinstance(entry[0], Message | OverlappedMessage)
        ):
            items = [item for item, _ in item_group]
            if not is_message:
                steps.append((_Branch(KernelSequence(sequence.name, phase, tuple(items)), None),))
            else:
                steps += [_message_branches(item, sequence.name, phase) for item in items]
    return steps or [(_Branch(sequence, None),)]


def _message_branches(
    item: LeafItem | OverlappedMessage, name: str, phase: Phase
) -> tuple[_Branch, ...]:
    """Return one `_Branch` for a message and one for any kernels that overlap with it."""
    if isinstance(item, OverlappedMessage):
        kernel_branch = _Branch(KernelSequence(name, phase, item.kernels), None)
        (message_branch,) = _message_branches(item.message, name, phase)
        return _Branch(message_branch.sequence, message_branch.axis, "tensor"), kernel_branch
    assert isinstance(item, Message)
    return (_Branch(KernelSequence(item.name, phase, (item,)), item.axis),)
