"""Expand (unfold) a workload with one rank per pipeline stage to one rank per GPU.

The tensor- and data-parallel ranks of a stage run in lockstep, so the original (folded) workload
simulates only one of them. Noise, stragglers and failures break that symmetry and need every rank.
Unfolding also turns each message between kernels into an op that all ranks of its process group
start together. It must not change the results of a symmetric run.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from itertools import chain, groupby
from typing import NamedTuple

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


class _UnfoldedOp(NamedTuple):
    """An op of the per-GPU workload whose dependencies on other folded ops are not yet added."""

    folded: Op
    ranks: tuple[int, ...]
    branch: _Branch
    deps: set[int]
    is_first: bool


def unfold_workload(workload: Workload, dims: ParallelDims) -> Workload:
    """Expand each simulated rank into all the real ranks that it represents."""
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
    for op in workload.ops:
        previous_ops: dict[int, set[int]] = defaultdict(set)
        has_branches = len(steps_by_sequence[op.sequence][0]) > 1
        for rank in chain.from_iterable(_list_process_groups(dims, op.ranks, None)):
            if has_branches or len(stream_tails[rank, op.stream]) > 1:
                previous_ops[rank] = stream_tails[rank, op.stream]
        for step_index, concurrent_branches in enumerate(steps_by_sequence[op.sequence]):
            current_ops: dict[int, set[int]] = defaultdict(set)
            for branch in concurrent_branches:
                for ranks in _list_process_groups(dims, op.ranks, branch.axis):
                    deps = {index for rank in ranks for index in previous_ops[rank]}
                    for rank in ranks:
                        current_ops[rank].add(len(unfolded_ops))
                    is_first = step_index == 0
                    unfolded_ops.append(_UnfoldedOp(op, ranks, branch, deps, is_first))
            previous_ops = current_ops
        final_ops.append(previous_ops)
        stream_tails.update({(rank, op.stream): tail for rank, tail in previous_ops.items()})
    # A second loop, because an op can depend on one that comes later in the workload.
    ops, ranks_per_stage = [], int(dims.ranks_per_stage)
    for op, ranks, branch, deps, is_first in unfolded_ops:
        if is_first:  # it waits for the folded op's dependencies on the same replicas
            replicas = {rank % ranks_per_stage for rank in ranks}
            for dep in op.dependencies:
                for rank, indices in final_ops[dep].items():
                    if rank % ranks_per_stage in replicas:
                        deps.update(indices)
        stream, host_waits = branch.stream or op.stream, op.blocks_host and is_first
        ops.append(Op(op.name, ranks, stream, branch.sequence, tuple(sorted(deps)), host_waits))
    return Workload(sim_ranks, tuple(ops))


def _list_process_groups(
    dims: ParallelDims, folded_ranks: tuple[int, ...], axis: Axis | None
) -> list[tuple[int, ...]]:
    """Return the process groups along `axis` within the given pipeline ranks.

    GPUs are numbered by pipeline rank, then by rank within the stage.
    """
    ranks_per_stage = int(dims.ranks_per_stage)
    group_layout = dims.group_layout(axis) if axis else GroupLayout(1, 1)
    return [
        tuple(
            folded_rank * ranks_per_stage + local_rank
            for folded_rank in folded_ranks
            for local_rank in group
        )
        for group in list_groups(group_layout, ranks_per_stage)
    ]


def _split_sequence(sequence: KernelSequence) -> list[tuple[_Branch, ...]]:
    """Split a kernel sequence into consecutive kernels, messages and overlapped messages."""
    steps: list[tuple[_Branch, ...]] = []
    for (is_message, phase), item_group in groupby(
        flatten_items(sequence.items, sequence.phase),
        key=lambda entry: (isinstance(entry[0], Message | OverlappedMessage), entry[1]),
    ):
        items = tuple(item for item, _ in item_group)
        if is_message:
            steps += [_message_branches(item, sequence.name, phase) for item in items]
        else:
            steps.append((_Branch(KernelSequence(sequence.name, phase, items), None),))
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
