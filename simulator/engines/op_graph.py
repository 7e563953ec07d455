"""The op graph: op dependencies and durations as flat lists, which the engines read.

The analytical engine and the event engine both compute, for each op:

    ready      = latest end of its predecessors, including stream order
    host_start = when all its hosts are free; at least ready if it blocks them
    end        = max(ready + device_time, host_start + end_if_idle)

Launching occupies each host for `host_time`. A host waits for other ranks only if the op blocks it.
An asynchronous send ends when it has left. Its receiver is ready one `flight_time` later.

With an `OverlapModel`, kernels run at 1 / (1 + slowdown) of their rate while a message of their
rank is in flight. In the event engine, ranks that are CPU threads also share evenly the cores that
messages leave free.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field
from math import inf
from operator import add
from typing import NamedTuple

from rehearsal.models.records import record
from rehearsal.simulator.engines.op_dependencies import (
    MessageBurst,
    WorkloadOrder,
    get_workload_order,
)
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.primitives.workload import KernelSequence, Workload
from rehearsal.simulator.timing.op_timing import OpTiming
from rehearsal.units import Count, Ratio, Seconds


class OverlapModel(NamedTuple):
    """How overlapped messages and shared CPU cores slow kernels down.

    A message is in flight for the last `device_time` seconds of its op. Kernels and messages within
    one op are assumed to be evenly mixed, so the op is slowed in proportion to its kernels.

    Limits: kernels do not slow messages. In a launch-bound op, the gaps between kernels absorb the
    slowdown. Merging several ops into one changes results by a fraction of a percent.

    Fields:
        slowdown: Relative increase of kernel time while a message is in flight.
        compute_fraction: Fraction of each op's device time that overlap slows.
        is_message: Whether each op slows the kernels of its ranks. Parameter-server transfers run
            on copy engines and do not.
        shared_cores: CPU cores that all ranks share; infinite for dedicated devices.
        is_serialized, message_bursts: See `Dependencies`.
    """

    slowdown: Ratio
    compute_fraction: list[Ratio]
    is_message: list[bool]
    shared_cores: Count = inf
    is_serialized: bool = False
    message_bursts: Sequence[MessageBurst] = ()


@record(eq=False)
class OpGraph:
    """Dependencies and durations by op index; op i is `workload.ops[i]`.

    Fields:
        device_time, end_if_idle, host_time: See `OpTiming`.
        ops_by_rank: The ops of each rank in launch order.
        overlap: None if nothing slows kernels down.
        topological_order: An op order that also respects each launch order; incomplete if there is
            none. It is independent of the timings, and `compute_longest_path` fills it in.
        arrivals: For each send with a flight time, the ops that receive it and that time.
    """

    device_time: list[float]
    end_if_idle: list[float]
    host_time: list[float]
    successors: Sequence[Sequence[int]]
    num_predecessors: list[int]
    ops_by_rank: list[list[int]]
    ranks: list[tuple[int, ...]]
    blocks_host: list[bool]
    overlap: OverlapModel | None = None
    topological_order: list[int] = field(default_factory=list)
    arrivals: Mapping[int, Sequence[tuple[int, Seconds]]] = field(default_factory=dict)

    def count_dependencies(self) -> list[int]:
        """Return, per op, the number of its predecessors plus the hosts that must launch it."""
        return list(map(add, self.num_predecessors, map(len, self.ranks)))


@record(eq=False)
class OpTimes:
    """The simulated times of each op, by op index.

    Fields:
        ready: When all its predecessors had ended.
        network_time: How long a routed message was in flight, without host time.
        overlap_delay: Delay caused by overlapped messages.
        contention_delay: Delay caused by other kernels on shared cores.
        host_start: When the last of its hosts started to launch it.
    """

    ready: list[float]
    end: list[float]
    network_time: Mapping[int, Seconds] = field(default_factory=dict)
    overlap_delay: Mapping[int, Seconds] = field(default_factory=dict)
    contention_delay: Mapping[int, Seconds] = field(default_factory=dict)
    host_start: Sequence[Seconds] = ()


class DeadlockError(Infeasible):
    """Raised if some ops can never start; the message names the first few."""


def build_op_graph(
    workload: Workload,
    timings: dict[KernelSequence, OpTiming],
    slowdown: Ratio = 0.0,
    shared_cores: Count = inf,
    own_slowdowns: Sequence[Ratio] = (),
) -> OpGraph:
    """Build a workload's op dependency graph with durations; stream order becomes edges.

    `slowdown` is the relative increase of kernel time during communication. On several GPU types,
    it is the largest of `own_slowdowns`, which has one value per kernel sequence.
    """
    workload_order = get_workload_order(workload)
    dependencies = workload_order.dependencies
    sequence_timings = [timings[sequence] for sequence in workload.sequences]
    return OpGraph(
        workload_order.by_op([float(timing.device_time) for timing in sequence_timings]),
        workload_order.by_op([float(timing.end_if_idle) for timing in sequence_timings]),
        workload_order.by_op([float(timing.host_time) for timing in sequence_timings]),
        dependencies.successors,
        dependencies.num_predecessors,
        dependencies.ops_by_rank,
        dependencies.ranks,
        dependencies.blocks_host,
        build_overlap_model(workload, sequence_timings, slowdown, shared_cores, own_slowdowns),
        dependencies.topological_order,
        _find_arrivals(workload_order, [timing.flight_time for timing in sequence_timings]),
    )


def _find_arrivals(
    order: WorkloadOrder, flight_times: Sequence[Seconds]
) -> dict[int, list[tuple[int, Seconds]]]:
    """Return `OpGraph.arrivals`, given the flight time of each kernel sequence."""
    if not any(flight_times):
        return {}
    ranks = order.dependencies.ranks
    arrivals = {}
    for send, flight_time in enumerate(order.by_op(flight_times)):
        if flight_time:
            sender = ranks[send][0]
            successors = order.dependencies.successors[send]
            arrivals[send] = [(op, flight_time) for op in successors if sender not in ranks[op]]
    return arrivals


def build_overlap_model(
    workload: Workload,
    timings: Sequence[OpTiming],
    slowdown: Ratio,
    shared_cores: Count = inf,
    own_slowdowns: Sequence[Ratio] = (),
) -> OverlapModel | None:
    """Describe how overlap and shared cores slow a workload's kernels; None if they do not.

    `timings` and `own_slowdowns` have one entry per kernel sequence of the workload.
    """
    workload_order = get_workload_order(workload)
    dependencies = workload_order.dependencies
    if not slowdown and shared_cores == inf:
        return None
    fractions = [_slowable_fraction(timing) for timing in timings]
    if slowdown and own_slowdowns:  # only their product sets an op's rate
        pairs = zip(fractions, own_slowdowns, strict=True)
        fractions = [fraction * own / slowdown for fraction, own in pairs]
    compute_fraction = workload_order.by_compute_op(fractions)
    return OverlapModel(
        slowdown,
        compute_fraction,
        workload_order.is_message,
        shared_cores,
        dependencies.is_serialized,
        dependencies.message_bursts,
    )


def _slowable_fraction(timing: OpTiming) -> Ratio:
    """Return the fraction of device time in kernels that are not yet overlapped."""
    if not timing.device_time:
        return 0.0
    return float((timing.compute_time - timing.overlapped_time) / timing.device_time)


def raise_deadlock(workload: Workload, end: list[float]) -> None:
    """Raise `DeadlockError` with the names of ops whose end time is negative."""
    stuck_ops = [op.name for op, time in zip(workload.ops, end, strict=True) if time < 0]
    first_op_names = ", ".join(stuck_ops[:5])
    raise DeadlockError(
        f"{len(stuck_ops)} ops can never start (deadlock); the first are {first_op_names}"
    )
