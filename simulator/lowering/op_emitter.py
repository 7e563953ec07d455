"""Collect the ops of a step and resolve their dependency keys to op indices."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakValueDictionary

from rehearsal.simulator.lowering.op_runs import OpRun, PlacedRun, RunOp, build_run
from rehearsal.simulator.lowering.pass_dependencies import ComputeOnlyPasses, OpIndices, OpTableRow
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    OpTable,
    Phase,
    SequenceItem,
    SimulatedRank,
    Stream,
    Workload,
)

_MAX_SHARED_ENTRIES = 50_000  # more would take too much memory as a key


class PendingOp(NamedTuple):
    """An `Op` whose dependencies are still keys instead of op indices."""

    name: str
    ranks: tuple[int, ...]
    stream: Stream
    sequence: KernelSequence
    deps: tuple[Hashable, ...] = ()
    host_waits: bool = False


_OpEntry = tuple[Hashable, str, tuple[int, ...], Stream, int, tuple[Hashable, ...], bool]
"""The key and the fields of a `PendingOp`, with its kernel sequence replaced by an index."""


class _ComputeOnlyEntry(NamedTuple):
    """Consecutive passes that only compute and send, with their kernel-sequence indices."""

    passes: ComputeOnlyPasses
    sequence_indices: tuple[int, ...]


_Entry = _OpEntry | _ComputeOnlyEntry | PlacedRun
# Steps that differ only in their kernels share a table, for as long as a workload has it.
_op_tables: WeakValueDictionary[tuple[_Entry, ...], OpTable] = WeakValueDictionary()


@dataclass(slots=True)
class OpEmitter:
    """Collects ops in program order and builds each keyed kernel sequence once.

    Fields:
        pending_ops: The ops that were emitted individually, by key.
        cross_stage_keys: Keys of the all-reduces across pipeline ranks.
    """

    pending_ops: dict[Hashable, PendingOp] = field(default_factory=dict)
    sequences: dict[Hashable, KernelSequence] = field(default_factory=dict)
    cross_stage_keys: list[Hashable] = field(default_factory=list)
    _entries: list[_Entry] = field(default_factory=list)
    _sequence_indices: dict[KernelSequence, int] = field(default_factory=dict)
    _items: dict[Hashable, tuple[SequenceItem, ...]] = field(default_factory=dict)
    _runs: dict[Hashable, OpRun] = field(default_factory=dict)

    def emit(self, key: Hashable, op: PendingOp) -> None:
        """Append an op. Other ops can depend on it through `key`."""
        self.pending_ops[key] = op
        name, ranks, stream, sequence, deps, host_waits = op
        sequence_index = self._sequence_indices.setdefault(sequence, len(self._sequence_indices))
        self._entries.append((key, name, ranks, stream, sequence_index, deps, host_waits))

    def emit_compute_only(
        self, passes: ComputeOnlyPasses, sequences: Iterable[KernelSequence]
    ) -> None:
        """Append passes that only compute and send, given their distinct kernel sequences."""
        indices = tuple(map(self._get_sequence_index, sequences))
        self._entries.append(_ComputeOnlyEntry(passes, indices))

    def emit_run(self, placed: PlacedRun) -> None:
        """Append a run from `get_or_build_run`."""
        self._entries.append(placed)

    def get_or_build_run(self, key: Hashable, list_ops: Callable[[], Iterable[RunOp]]) -> OpRun:
        """Return the run cached under `key`, calling `list_ops` on a miss."""
        if key not in self._runs:
            self._runs[key] = build_run(list_ops(), self._get_sequence_index)
        return self._runs[key]

    def _get_sequence_index(self, sequence: KernelSequence) -> int:
        return self._sequence_indices.setdefault(sequence, len(self._sequence_indices))

    def get_sequence(
        self, key: Hashable, name: str, phase: Phase, *items: SequenceItem
    ) -> KernelSequence:
        """Return the kernel sequence cached under `key`, creating it on first use."""
        return self.get_or_build_sequence(key, lambda: KernelSequence(name, phase, items))

    def get_or_build_items(
        self, key: Hashable, build: Callable[[], tuple[SequenceItem, ...]]
    ) -> tuple[SequenceItem, ...]:
        """Return the kernels and messages cached under `key`, calling `build` on a miss."""
        if key not in self._items:
            self._items[key] = build()
        return self._items[key]

    def get_or_build_sequence(
        self, key: Hashable, build: Callable[[], KernelSequence]
    ) -> KernelSequence:
        """Return the kernel sequence cached under `key`, calling `build` on a miss."""
        if key not in self.sequences:
            self.sequences[key] = build()
        return self.sequences[key]

    def resolve(self, sim_ranks: tuple[SimulatedRank, ...]) -> Workload:
        """Build the workload, replacing each dependency key with an op index."""
        entries = tuple(self._entries)
        if len(entries) > _MAX_SHARED_ENTRIES:
            op_table = _build_op_table(entries)
        elif (shared_table := _op_tables.get(entries)) is not None:
            op_table = shared_table
        else:
            op_table = _op_tables[entries] = _build_op_table(entries)
        return Workload.from_op_table(sim_ranks, op_table, tuple(self._sequence_indices))


def _build_op_table(entries: tuple[_Entry, ...]) -> OpTable:
    # Number all ops first: an op can depend on one that a later rank emits.
    op_indices = OpIndices()
    num_ops = 0
    for entry in entries:
        if isinstance(entry, _ComputeOnlyEntry):
            num_ops = entry.passes.assign_indices(op_indices, num_ops)
        elif isinstance(entry, PlacedRun):
            num_ops = entry.assign_indices(op_indices, num_ops)
        else:
            op_indices[entry[0]] = num_ops
            num_ops += 1
    get_index = op_indices.__getitem__
    ops: list[OpTableRow] = []
    for entry in entries:
        if isinstance(entry, _ComputeOnlyEntry):
            entry.passes.append_to(ops, entry.sequence_indices, op_indices)
        elif isinstance(entry, PlacedRun):
            entry.append_to(ops, op_indices)
        else:
            _, name, ranks, stream, sequence_index, deps, host_waits = entry
            dep_indices = tuple(map(get_index, deps))
            ops.append((name, ranks, stream, sequence_index, dep_indices, host_waits))
    return OpTable(*zip(*ops, strict=True))
