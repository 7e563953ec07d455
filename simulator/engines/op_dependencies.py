"""The dependencies between a workload's ops, which are independent of their timings.

Different models share one op table if their schedules match, and with it the dependencies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from rehearsal.simulator.primitives.workload import (
    SERVER_PATTERNS,
    KernelSequence,
    Message,
    OpTable,
    Workload,
)

T = TypeVar("T")
_IndexGetter = Callable[[Sequence[Any]], Sequence[Any]]


class Dependencies(NamedTuple):
    """The predecessors, successors and ranks of each op, with stream order as edges.

    Fields:
        successors: Ops that wait for each op. Stream-order edges are omitted where they are
            redundant.
        ops_by_rank: The ops of each rank in launch order.
        is_compute: Whether each op is on the compute stream.
        is_serialized: Whether each message waits for a kernel launched just before it on its rank,
            and vice versa.
        message_bursts: Runs of consecutive messages of a rank; empty unless `is_serialized`.
        topological_order: See `OpGraph`.
    """

    successors: list[tuple[int, ...]]
    num_predecessors: list[int]
    ops_by_rank: list[list[int]]
    ranks: list[tuple[int, ...]]
    blocks_host: list[bool]
    is_compute: list[bool]
    is_communication: list[bool]
    is_serialized: bool
    message_bursts: list[MessageBurst]
    topological_order: list[int]


class MessageBurst(NamedTuple):
    """Consecutive messages of a rank, and the compute ops around them, if any."""

    previous_kernel: int | None
    messages: list[int]
    next_kernel: int | None


class _SequenceLookups(NamedTuple):
    """Getters that expand one value per kernel sequence to one value per op."""

    by_op: _IndexGetter
    by_compute_op: _IndexGetter


@dataclass(frozen=True, slots=True, eq=False)
class WorkloadOrder:
    """The dependencies of a workload's ops, and lookups from its kernel sequences to its ops."""

    is_message: list[bool]
    dependencies: Dependencies
    lookups: _SequenceLookups

    def by_op(self, values: Sequence[T]) -> list[T]:
        """Expand one value per kernel sequence to one value per op."""
        return list(self.lookups.by_op(values))

    def by_compute_op(self, values: Sequence[float]) -> list[float]:
        """Expand one value per kernel sequence to one per op, with 0 for non-compute ops."""
        return list(self.lookups.by_compute_op([*values, 0.0]))


_ORDER_CACHE: WeakKeyDictionary[Workload, WorkloadOrder] = WeakKeyDictionary()
_OP_TABLE_CACHE: WeakKeyDictionary[OpTable, tuple[Dependencies, _SequenceLookups]] = (
    WeakKeyDictionary()
)


def get_workload_order(workload: Workload) -> WorkloadOrder:
    """Return the dependencies of a workload's ops, cached."""
    order = _ORDER_CACHE.get(workload)
    if order is None:
        order = _ORDER_CACHE[workload] = _build_order(workload)
    return order


def _build_order(workload: Workload) -> WorkloadOrder:
    op_table = workload.op_table
    if op_table not in _OP_TABLE_CACHE:
        new_dependencies = _build_dependencies(len(workload.sim_ranks), op_table)
        indices_and_flags = zip(op_table.sequence_indices, new_dependencies.is_compute, strict=True)
        # Index -1 selects the 0 that `by_compute_op` appends.
        by_compute_op = _make_lookup(
            [index if is_compute else -1 for index, is_compute in indices_and_flags]
        )
        lookups = _SequenceLookups(_make_lookup(op_table.sequence_indices), by_compute_op)
        _OP_TABLE_CACHE[op_table] = (new_dependencies, lookups)
    dependencies, lookups = _OP_TABLE_CACHE[op_table]
    is_message = dependencies.is_communication
    if copy_sequences := _copy_engine_sequences(workload.sequences):
        flagged_ops = zip(is_message, op_table.sequence_indices, strict=True)
        is_message = [
            is_comm_op and index not in copy_sequences for is_comm_op, index in flagged_ops
        ]
    return WorkloadOrder(is_message, dependencies, lookups)


def _make_lookup(indices: Sequence[int]) -> _IndexGetter:
    if len(indices) == 1:  # `itemgetter` would not return a tuple
        return lambda values: [values[indices[0]]]
    return itemgetter(*indices)


def _build_dependencies(num_ranks: int, op_table: OpTable) -> Dependencies:
    ranks = op_table.ranks
    streams = op_table.streams
    is_compute = [stream == "compute" for stream in streams]
    successors: list[list[int]] = [[] for _ in streams]
    num_predecessors = [0] * len(streams)
    ops_by_rank: list[list[int]] = [[] for _ in range(num_ranks)]
    last_op_by_stream: list[dict[str, int]] = [{} for _ in range(num_ranks)]
    is_chain = [True] * num_ranks  # so far, each op waits for the one before
    is_serialized = True
    op_attributes = zip(streams, op_table.dependencies, ranks, strict=True)
    for op_index, (stream, predecessors, op_ranks) in enumerate(op_attributes):
        for rank in op_ranks:
            last_on_stream = last_op_by_stream[rank]
            rank_ops = ops_by_rank[rank]
            if rank_ops and not (is_chain[rank] and rank_ops[-1] in predecessors):
                previous_op = last_on_stream.get(stream)
                if previous_op is not None and previous_op not in predecessors:
                    predecessors += (previous_op,)  # noqa: PLW2901 - adds the stream edge
                if rank_ops[-1] not in predecessors:
                    is_chain[rank] = False
                    is_serialized &= is_compute[op_index] == is_compute[rank_ops[-1]]
            last_on_stream[stream] = op_index
            rank_ops.append(op_index)
        num_predecessors[op_index] = len(predecessors)
        for predecessor in predecessors:
            successors[predecessor].append(op_index)
    bursts = (burst for ops in ops_by_rank for burst in _iter_message_bursts(ops, is_compute))
    return Dependencies(
        list(map(tuple, successors)),  # the garbage collector skips int tuples
        num_predecessors,
        ops_by_rank,
        list(ranks),
        list(op_table.blocks_host),
        is_compute,
        [not is_kernel for is_kernel in is_compute],
        is_serialized,
        list(bursts) if is_serialized else [],
        [],
    )


def _iter_message_bursts(rank_ops: list[int], is_compute: list[bool]) -> Iterator[MessageBurst]:
    """Yield each run of two or more consecutive messages of a rank."""
    previous_kernel: int | None = None
    burst_start = 0
    for position, op_index in enumerate(rank_ops):
        if is_compute[op_index]:
            if position - burst_start > 1:
                yield MessageBurst(previous_kernel, rank_ops[burst_start:position], op_index)
            previous_kernel = op_index
            burst_start = position + 1
    if len(rank_ops) - burst_start > 1:
        yield MessageBurst(previous_kernel, rank_ops[burst_start:], None)


def _copy_engine_sequences(sequences: Sequence[KernelSequence]) -> set[int]:
    """Return the indices of kernel sequences with a message that runs on copy engines."""
    return {
        sequence_index
        for sequence_index, sequence in enumerate(sequences)
        for item in sequence.items
        if isinstance(item, Message) and item.pattern in SERVER_PATTERNS
    }
