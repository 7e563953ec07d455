"""The analytical engine, which computes op times as longest paths in the op graph.

If no message slows a kernel, one pass over the ops in topological order suffices, and that order is
reused for other timings.

Otherwise the ops have to finish in time order, so the event engine's loop runs them, without shared
CPU cores. That loop also handles graphs in which an op waits for one that its host launches later.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from math import inf

from rehearsal.simulator.engines.event import has_overlap, run_event_loop
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes
from rehearsal.units import Seconds


def compute_longest_path(graph: OpGraph) -> OpTimes:
    """Compute each op's ready and end time along the longest path; -1 if deadlocked."""
    overlap = graph.overlap
    if overlap is None or overlap.is_serialized:
        if not graph.topological_order:
            graph.topological_order.extend(_topological_order(graph))
        if len(graph.topological_order) == len(graph.device_time):
            times = _times_without_overlap(graph)
            if overlap is None or not has_overlap(
                graph, times.ready, times.host_start, times.end, overlap
            ):
                return times
    if overlap is not None:
        graph = replace(graph, overlap=overlap._replace(shared_cores=inf))
    return run_event_loop(graph)


def _topological_order(graph: OpGraph) -> list[int]:
    """Order ops after their predecessors and after the ops launched before them."""
    num_pending = graph.count_dependencies()
    order = list[int]()
    successors = graph.successors
    ranks = graph.ranks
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
    device_time = graph.device_time
    end_if_idle = graph.end_if_idle
    host_time = graph.host_time
    successors = graph.successors
    ranks = graph.ranks
    blocks_host = graph.blocks_host
    arrivals = graph.arrivals
    num_ops = len(device_time)
    ready = [0.0] * num_ops
    end = [-1.0] * num_ops
    host_start = [0.0] * num_ops
    host_free = [0.0] * len(graph.ops_by_rank)
    for op_index in graph.topological_order:
        start_time = ready[op_index]
        op_ranks = ranks[op_index]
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
        if op_index in arrivals:
            for receiver, flight_time in arrivals[op_index]:
                ready[receiver] = max(ready[receiver], end_time + flight_time)
        for successor in successors[op_index]:
            if end_time > ready[successor]:  # noqa: PLR1730 - faster than max
                ready[successor] = end_time
    return OpTimes(ready, end, host_start=host_start)


def _launch_on_all_ranks(
    graph: OpGraph, op_index: int, ready: Seconds, host_free: list[Seconds]
) -> Seconds:
    """Return a multi-rank op's launch time on its last host, and update `host_free`."""
    ranks = graph.ranks[op_index]
    blocks_host = graph.blocks_host[op_index]
    launch_time = max(ready if blocks_host else 0.0, *(host_free[rank] for rank in ranks))
    for rank in ranks:
        start_time = launch_time if blocks_host else host_free[rank]
        host_free[rank] = start_time + graph.host_time[op_index]
    return launch_time
