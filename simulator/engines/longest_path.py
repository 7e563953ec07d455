"""The analytical engine, which computes op times as longest paths in the op graph.

If no message slows a kernel, one pass over the ops in topological order suffices, and that order is
reused for other timings.

Otherwise ops are finished in time order with a heap, which takes three times as long. The heap also
handles graphs in which an op waits for one that its host launches later.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush
from itertools import islice
from math import inf

from rehearsal.simulator.engines.op_dependencies import MessageBurst
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes, OverlapModel
from rehearsal.topologies.units import Ratio, Seconds

_TIME_TOLERANCE: Ratio = 1e-13  # relative to the step time

TimeInterval = tuple[Seconds, Seconds]


class MessageIntervals:
    """The time intervals in which each rank communicates, and the kernel delay they cause.

    A kernel's end is first computed from the messages known at its start, and recomputed if another
    starts before that end. With x = slowdown · compute_fraction, an op is delayed by

        x / (1 + x) · (its running time within the rank's intervals)

    Fields:
        changed_ranks: Ranks with a new message since the last call of `overlap_delay`.
    """

    __slots__ = ("_by_rank", "_graph", "_overlap", "changed_ranks")

    def __init__(self, graph: OpGraph, overlap: OverlapModel) -> None:
        self._graph = graph
        self._overlap = overlap
        self._by_rank: list[list[TimeInterval]] = [[] for _ in graph.ops_by_rank]
        self.changed_ranks: set[int] = set()

    def add_message(self, op_index: int, end: Seconds) -> None:
        """Record when an op that ends at `end` is in flight, if it is a message."""
        device_time = self._graph.device_time[op_index]
        if device_time > 0 and self._overlap.is_message[op_index]:
            for rank in self._graph.ranks[op_index]:
                self._by_rank[rank].append((end - device_time, end))
                self.changed_ranks.add(rank)

    def overlap_delay(self, op_index: int, start_time: Seconds) -> Seconds:
        """Return how much the messages recorded so far delay an op's kernels by overlapping.

        Intervals before `start_time` are dropped, so calls for a rank must be in time order.
        """
        intervals: list[TimeInterval] = []
        for rank in self._graph.ranks[op_index]:
            self.changed_ranks.discard(rank)
            rank_intervals = self._by_rank[rank]
            while rank_intervals and rank_intervals[0][1] <= start_time:
                del rank_intervals[0]
            intervals += rank_intervals
        if not intervals:
            return 0.0
        intervals.sort()
        slowdown = self._overlap.slowdown * self._overlap.compute_fraction[op_index]
        duration = self._graph.device_time[op_index]
        return _delay_from_intervals(start_time, duration, slowdown, intervals)


def _delay_from_intervals(
    start_time: Seconds, duration: Seconds, slowdown: Ratio, intervals: Sequence[TimeInterval]
) -> Seconds:
    """Return the delay of work that is slowed during sorted time intervals, which may overlap."""
    now, remaining_work, delay = start_time, duration, 0.0
    lost_fraction = slowdown / (1.0 + slowdown)
    for interval_start, interval_end in intervals:
        if interval_end <= now:
            continue
        if interval_start > now:
            remaining_work -= interval_start - now
            now = interval_start
        if remaining_work <= 0:
            break
        overlap_time = min(interval_end - now, remaining_work * (1.0 + slowdown))
        delay += lost_fraction * overlap_time
        remaining_work -= overlap_time - lost_fraction * overlap_time
        now = interval_end
    return delay


def compute_longest_path(graph: OpGraph) -> OpTimes:
    """Compute each op's ready and end time along the longest path; -1 if deadlocked."""
    overlap, num_ops = graph.overlap, len(graph.device_time)
    if overlap is None or overlap.is_serialized:
        if not graph.topological_order:
            graph.topological_order.extend(_topological_order(graph))
        if len(graph.topological_order) == num_ops:
            times = _times_without_overlap(graph)
            if overlap is None or not has_overlap(
                graph, times.ready, times.host_start, times.end, overlap
            ):
                return times
    traversal = _TimeOrderedTraversal(
        graph, overlap or OverlapModel(0.0, [0.0] * num_ops, [False] * num_ops)
    )
    traversal.run()
    return OpTimes(
        traversal.ready,
        traversal.end,
        overlap_delay=traversal.overlap_delay,
        host_start=traversal.host_start,
    )


def _topological_order(graph: OpGraph) -> list[int]:
    """Order ops after their predecessors and after the ops launched before them."""
    num_pending, order = graph.count_dependencies(), list[int]()
    successors, ranks = graph.successors, graph.ranks
    op_iterators = [iter(rank_ops) for rank_ops in graph.ops_by_rank]
    for rank_ops in op_iterators:
        for first_op in islice(rank_ops, 1):
            num_pending[first_op] -= 1
            if not num_pending[first_op]:
                order.append(first_op)
    for op_index in order:  # the list grows during the iteration
        for next_op in successors[op_index]:
            num_pending[next_op] = num_remaining = num_pending[next_op] - 1
            if not num_remaining:
                order.append(next_op)
        for rank in ranks[op_index]:
            # Take only the next op from the rank's iterator, if there is one.
            for next_op in op_iterators[rank]:
                num_pending[next_op] = num_remaining = num_pending[next_op] - 1
                if not num_remaining:
                    order.append(next_op)
                break
    return order


def _times_without_overlap(graph: OpGraph) -> OpTimes:
    """Return the op times if no message slows any kernel."""
    device_time, end_if_idle, host_time = graph.device_time, graph.end_if_idle, graph.host_time
    successors, ranks, blocks_host = graph.successors, graph.ranks, graph.blocks_host
    num_ops = len(device_time)
    ready, end, host_start = [0.0] * num_ops, [-1.0] * num_ops, [0.0] * num_ops
    host_free = [0.0] * len(graph.ops_by_rank)
    for op_index in graph.topological_order:
        start_time, op_ranks = ready[op_index], ranks[op_index]
        if len(op_ranks) > 1:
            launch_time = _launch_on_all_ranks(graph, op_index, start_time, host_free)
        else:
            rank = op_ranks[0]
            launch_time = host_free[rank]
            if start_time > launch_time and blocks_host[op_index]:
                launch_time = start_time
            host_free[rank] = launch_time + host_time[op_index]
        host_start[op_index] = launch_time
        end_time = start_time + device_time[op_index]
        launch_bound_end = launch_time + end_if_idle[op_index]
        if launch_bound_end > end_time:  # noqa: PLR1730 - faster than max
            end_time = launch_bound_end
        end[op_index] = end_time
        if op_index in graph.arrivals:
            for receiver, flight_time in graph.arrivals[op_index]:
                ready[receiver] = max(ready[receiver], end_time + flight_time)
        for successor in successors[op_index]:
            if end_time > ready[successor]:  # noqa: PLR1730 - faster than max
                ready[successor] = end_time
    return OpTimes(ready, end, host_start=host_start)


def _launch_on_all_ranks(
    graph: OpGraph, op_index: int, ready: Seconds, host_free: list[Seconds]
) -> Seconds:
    """Return a multi-rank op's launch time on its last host, and update `host_free`."""
    ranks, blocks_host = graph.ranks[op_index], graph.blocks_host[op_index]
    launch_time = max(ready if blocks_host else 0.0, *(host_free[rank] for rank in ranks))
    for rank in ranks:
        start_time = launch_time if blocks_host else host_free[rank]
        host_free[rank] = start_time + graph.host_time[op_index]
    return launch_time


def has_overlap(
    graph: OpGraph,
    ready: Sequence[Seconds],
    host_start: Sequence[Seconds],
    end: Sequence[Seconds],
    overlap: OverlapModel,
) -> bool:
    """Return whether any message overlaps a kernel of its rank.

    The times are those without overlap slowdown. If nothing overlaps, they are final.
    """
    if overlap.is_serialized and all(
        _is_burst_exposed(burst, ready, end) for burst in overlap.message_bursts
    ):
        return False
    device_time = graph.device_time
    tolerance = _TIME_TOLERANCE * max(end, default=0.0)
    for rank_ops in graph.ops_by_rank:
        # Shrink the intervals, so that a message that merely touches a kernel is no overlap.
        message_intervals = sorted(
            (end[i] - device_time[i] + tolerance, end[i] - tolerance)
            for i in rank_ops
            if overlap.is_message[i] and device_time[i] > 0
        )
        if not message_intervals:
            continue
        message_intervals.append((inf, inf))  # a sentinel, so that `next` never fails
        remaining_intervals = iter(message_intervals)
        message_start, message_end = next(remaining_intervals)
        for op_index in rank_ops:
            if overlap.compute_fraction[op_index]:
                start_time = max(ready[op_index], host_start[op_index])
                while message_end <= start_time:
                    message_start, message_end = next(remaining_intervals)
                if message_start < end[op_index]:
                    return True
    return False


def _is_burst_exposed(
    burst: MessageBurst, ready: Sequence[Seconds], end: Sequence[Seconds]
) -> bool:
    """Return whether consecutive messages overlap neither the kernel before nor after."""
    previous_kernel_end = 0.0 if burst.previous_kernel is None else end[burst.previous_kernel]
    next_kernel_ready = inf if burst.next_kernel is None else ready[burst.next_kernel]
    return all(
        ready[i] >= previous_kernel_end and end[i] <= next_kernel_ready for i in burst.messages
    )


class _TimeOrderedTraversal:
    """A traversal of the op graph in time order that slows kernels overlapping messages."""

    def __init__(self, graph: OpGraph, overlap: OverlapModel) -> None:
        self.graph = graph
        self.startable: list[int] = []
        self.num_pending = graph.count_dependencies()
        self.ready = [0.0] * len(graph.device_time)
        self.end = [-1.0] * len(graph.device_time)
        self.host_start = [0.0] * len(graph.device_time)
        self.host_free = [0.0] * len(graph.ops_by_rank)
        self.program_counter = [0] * len(graph.ops_by_rank)
        self.overlap_delay: dict[int, Seconds] = {}
        self.compute_fraction = overlap.compute_fraction
        self.intervals = MessageIntervals(graph, overlap)
        self.started: list[int] = []  # compute ops that are not in the heap yet
        self.end_heap: list[tuple[Seconds, int]] = []

    def run(self) -> None:
        """Compute the times of all ops."""
        for rank in range(len(self.graph.ops_by_rank)):
            self.launch_ops(rank)
        self.visit_all()

    def launch_ops(self, rank: int) -> None:
        """Let a rank's host launch ops until it reaches one that blocks it."""
        graph, num_pending, host_start = self.graph, self.num_pending, self.host_start
        rank_ops = graph.ops_by_rank[rank]
        blocks_host, host_time = graph.blocks_host, graph.host_time
        position, free_time = self.program_counter[rank], self.host_free[rank]
        while position < len(rank_ops):
            op_index = rank_ops[position]
            num_pending[op_index] -= 1
            if num_pending[op_index] == 0:
                self.startable.append(op_index)
            if blocks_host[op_index]:
                break
            if free_time > host_start[op_index]:  # noqa: PLR1730 - faster than max
                host_start[op_index] = free_time
            free_time += host_time[op_index]
            position += 1
        self.program_counter[rank], self.host_free[rank] = position, free_time

    def visit_all(self) -> None:
        """Repeatedly start all ready ops and finish the earliest-ending, until none is left."""
        graph, startable, end_heap = self.graph, self.startable, self.end_heap
        num_pending = self.num_pending
        ready, successors, started = self.ready, graph.successors, self.started
        while True:
            while startable:
                self.start_op(startable.pop())
            while started:  # the messages that start with them are known by now
                op_index = started.pop()
                heappush(end_heap, (self.slowed_end(op_index), op_index))
            if not end_heap:
                return
            end_time, op_index = heappop(end_heap)
            if self.compute_fraction[op_index]:
                # A message that started in the meantime may postpone the end.
                is_final = self.intervals.changed_ranks.isdisjoint(graph.ranks[op_index])
                if not is_final and (new_end := self.slowed_end(op_index)) > end_time:
                    heappush(end_heap, (new_end, op_index))
                    continue
                self.overlap_delay[op_index] = end_time - self.overlap_delay[op_index]
            self.end[op_index] = end_time
            if op_index in graph.arrivals:
                for receiver, flight_time in graph.arrivals[op_index]:
                    ready[receiver] = max(ready[receiver], end_time + flight_time)
            for successor in successors[op_index]:
                if end_time > ready[successor]:  # noqa: PLR1730 - faster than max
                    ready[successor] = end_time
                num_remaining = num_pending[successor] - 1
                num_pending[successor] = num_remaining
                if num_remaining == 0:
                    startable.append(successor)

    def launch_blocking_op(self, op_index: int) -> float:
        """Return a host-blocking op's launch time, and mark its hosts busy launching it."""
        host_free, ranks = self.host_free, self.graph.ranks[op_index]
        launch_time = self.ready[op_index]
        for rank in ranks:
            if host_free[rank] > launch_time:  # noqa: PLR1730 - faster than max
                launch_time = host_free[rank]
        for rank in ranks:
            host_free[rank] = launch_time + self.graph.host_time[op_index]
            self.program_counter[rank] += 1
        self.host_start[op_index] = launch_time
        return launch_time

    def start_op(self, op_index: int) -> None:
        """Start an op and record when it would end without slowdown."""
        graph = self.graph
        blocks_host = graph.blocks_host[op_index]
        launch_time = (
            self.launch_blocking_op(op_index) if blocks_host else self.host_start[op_index]
        )
        end_time = self.ready[op_index] + graph.device_time[op_index]
        if launch_time + graph.end_if_idle[op_index] > end_time:  # noqa: PLR1730 - faster than max
            end_time = launch_time + graph.end_if_idle[op_index]
        if self.compute_fraction[op_index]:
            self.started.append(op_index)
            self.overlap_delay[op_index] = end_time  # holds the unslowed end until the op ends
        else:
            heappush(self.end_heap, (end_time, op_index))
            self.intervals.add_message(op_index, end_time)
        if blocks_host:
            for rank in graph.ranks[op_index]:
                self.launch_ops(rank)

    def slowed_end(self, op_index: int) -> Seconds:
        """Return a compute op's end time, delayed by the overlapping messages known so far."""
        graph, ready_time, launch_time = self.graph, self.ready[op_index], self.host_start[op_index]
        delay = self.intervals.overlap_delay(op_index, max(ready_time, launch_time))
        if not delay:
            return self.overlap_delay[op_index]
        device_time = graph.device_time[op_index] + delay
        return max(
            ready_time + device_time, launch_time + max(graph.end_if_idle[op_index], device_time)
        )
