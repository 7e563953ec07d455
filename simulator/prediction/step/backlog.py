"""A communication stream that falls further behind with every micro-batch.

The typical case is HSDP on a slow link. Compute repeats with period T, but the all-reduces of a
round take W > T and queue up. Suppose their stream never idles and only the end of the step waits
for it. Then each further round adds W, of which W - T is exposed communication. This holds for one
simulated rank without link contention.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.engines.graph import OpGraph, OpTimes
from rehearsal.topologies.units import Seconds


def launch_lead_time(graph: OpGraph, index: int) -> Seconds:
    """Return how early the host must start to issue an op in order not to delay it."""
    return max(graph.host_time[index], graph.end_if_idle[index] - graph.device_time[index])


def find_back_to_back_ops(
    graph: OpGraph, times: OpTimes, stream: Sequence[int], since: Seconds, tolerance: Seconds
) -> list[int]:
    """Return a stream's ops from the one running at `since` until it first idles."""
    queue: list[int] = []
    for index in stream:
        ready, end = times.ready[index], times.end[index]
        if end <= since:
            continue
        if (
            ready > (times.end[queue[-1]] if queue else since) + tolerance
            or not graph.device_time[index]
            or end - ready > graph.device_time[index] + tolerance
            or graph.blocks_host[index]
        ):
            break
        queue.append(index)
    return queue


def only_step_end_waits(
    graph: OpGraph, times: OpTimes, queue: Sequence[int], last_round_start: int, lag: Seconds
) -> bool:
    """Return whether every other op ends well before `queue` or starts after it.

    Args:
        graph: The ops of one rank, in program order.
        times: The op times of a short step.
        queue: Messages that run back to back.
        last_round_start: The first op of the last full round.
        lag: The backlog growth per round [s]. With this margin, the result also holds for the step
            with one round less.
    """
    ready, end, queued = times.ready, times.end, set(queue)
    drain_time = end[queue[-1]]
    if any(
        successor not in queued and ready[successor] < drain_time
        for index in queue
        for successor in graph.successors[index]
    ):
        return False
    is_host_early = True  # until it waits for an op behind the queue
    for index in range(last_round_start, len(end)):
        if index not in queued and ready[index] < drain_time:
            needed_times = (ready[i] for i in graph.successors[index] if i in queued)
            if end[index] + lag > min(needed_times, default=drain_time):
                return False
        elif is_host_early:
            # The host must not delay these ops, since it gains less in a round.
            issue_time = times.host_start[index]
            if graph.blocks_host[index]:
                issue_time = times.host_start[index - 1] + graph.host_time[index - 1]
                is_host_early = False
            if issue_time + launch_lead_time(graph, index) + lag > ready[index]:
                return False
    return True
