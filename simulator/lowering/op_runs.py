"""Runs of ops that recur for every micro-batch, such as those of two overlapped passes.

A run is built once, with its dependencies as offsets. Each use only names the passes and says what
they wait for, so a step takes time to lower in proportion to its passes, and not to its ops.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import chain, repeat
from typing import NamedTuple

from rehearsal.simulator.lowering.pass_dependencies import OpIndices, OpTableRow
from rehearsal.simulator.primitives.workload import KernelSequence, Stream


class RunOp(NamedTuple):
    """An op of a run.

    Fields:
        owner: The index of the pass that it belongs to.
        prefix: Its name is this, followed by that of its pass.
        is_chained: Whether it waits for the previous such op of its pass, and the next one for it.
    """

    owner: int
    prefix: str
    stream: Stream
    sequence: KernelSequence
    is_chained: bool = True


class OpRun(NamedTuple):
    """Consecutive ops of one rank in columnar form, with indices in place of their kernels.

    Fields:
        names: Each distinct pair of `RunOp.prefix` and `RunOp.owner`.
        predecessors: The offset of the op that each waits for within the run, or None.
        first_ops, last_ops: Pairs of a pass's index and the offset of its first or last chained op.
    """

    names: tuple[tuple[str, int], ...]
    name_indices: tuple[int, ...]
    streams: tuple[Stream, ...]
    sequence_indices: tuple[int, ...]
    predecessors: tuple[int | None, ...]
    first_ops: tuple[tuple[int, int], ...]
    last_ops: tuple[tuple[int, int], ...]


def build_run(ops: Iterable[RunOp], get_index: Callable[[KernelSequence], int]) -> OpRun:
    """Build the run of some ops; `get_index` numbers their kernel sequences."""
    names: dict[tuple[str, int], int] = {}
    first_ops: dict[int, int] = {}
    last_ops: dict[int, int] = {}
    rows = []
    for offset, op in enumerate(ops):
        predecessor = None
        if op.is_chained:
            predecessor = last_ops.get(op.owner)
            first_ops.setdefault(op.owner, offset)
            last_ops[op.owner] = offset
        name_index = names.setdefault((op.prefix, op.owner), len(names))
        rows.append((name_index, op.stream, get_index(op.sequence), predecessor))
    name_indices, streams, sequence_indices, predecessors = zip(*rows, strict=True)
    return OpRun(
        tuple(names),
        name_indices,
        streams,
        sequence_indices,
        predecessors,
        tuple(first_ops.items()),
        tuple(last_ops.items()),
    )


class RunPass(NamedTuple):
    """A pass in one use of a run: what its first op waits for, and the key of its last op."""

    name: str
    deps: tuple[Hashable, ...]
    key: Hashable


class PlacedRun(NamedTuple):
    """One use of a run. With `host_waits`, the host launches it only once its first op is ready."""

    run: OpRun
    rank: int
    passes: Sequence[RunPass]
    host_waits: bool

    def assign_indices(self, op_indices: OpIndices, first_index: int) -> int:
        """Assign op indices to the keys of the passes, and return the next free index."""
        for owner, offset in self.run.last_ops:
            op_indices[self.passes[owner].key] = first_index + offset
        return first_index + len(self.run.streams)

    def append_to(self, ops: list[OpTableRow], op_indices: OpIndices) -> None:
        """Append the ops of the run to `ops`."""
        run = self.run
        first_index = len(ops)
        names = [prefix + self.passes[owner].name for prefix, owner in run.names]
        deps: list[tuple[int, ...]] = [
            () if offset is None else (first_index + offset,) for offset in run.predecessors
        ]
        for owner, offset in run.first_ops:
            deps[offset] = tuple(op_indices[key] for key in self.passes[owner].deps)
        labels = map(names.__getitem__, run.name_indices)
        ranks = repeat((self.rank,))
        host_waits = chain([self.host_waits], repeat(False))
        ops += zip(labels, ranks, run.streams, run.sequence_indices, deps, host_waits, strict=False)
