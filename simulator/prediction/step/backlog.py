"""A communication stream that falls further behind with every micro-batch.

HSDP on a slow link is the usual case: compute repeats with a period T, while the
all-reduces of a round need W > T and queue up. If their stream never idles and only the
end of the step waits for it, each further round adds W: T as before, and W - T of
exposed communication. This holds for one rank whose messages contend for no link.
"""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.engines.graph import Graph, Times
from rehearsal.topologies.units import Seconds


def back_to_back(
    graph: Graph, times: Times, stream: Sequence[int], since: Seconds, rounding: Seconds
) -> list[int]:
    """A stream's messages from the one under way at a moment until it first idles."""
    queue: list[int] = []
    for index in stream:
        ready, end = times.ready[index], times.end[index]
        if end <= since:
            continue
        if (
            ready > (times.end[queue[-1]] if queue else since) + rounding
            or not graph.busy[index]
            or end - ready > graph.busy[index] + rounding
            or graph.host_waits[index]
        ):
            break
        queue.append(index)
    return queue


def only_the_end_waits(
    graph: Graph, times: Times, queue: Sequence[int], last: int, lag: Seconds
) -> bool:
    """Whether each other op ends well before a queue does, or starts after it.

    Args:
        graph: of one rank, whose program is all ops in order.
        times: of a short step.
        queue: messages that run back to back.
        last: the first op of the last full round.
        lag: that the queue gains in a round. With this margin, the answer also holds
            for the step with one round less [s].
    """
    ready, end, queued = times.ready, times.end, set(queue)
    drained = end[queue[-1]]
    if any(
        other not in queued and ready[other] < drained
        for index in queue
        for other in graph.successors[index]
    ):
        return False
    is_host_early = True  # until it waits for an op behind the queue
    for index in range(last, len(end)):
        if index not in queued and ready[index] < drained:
            needed = (ready[i] for i in graph.successors[index] if i in queued)
            if end[index] + lag > min(needed, default=drained):
                return False
        elif is_host_early:
            # The host must not delay these ops, since it gains less in a round.
            issue = times.host_start[index]
            if graph.host_waits[index]:
                issue = times.host_start[index - 1] + graph.host[index - 1]
                is_host_early = False
            lead = max(graph.host[index], graph.issued[index] - graph.busy[index])
            if issue + lead + lag > ready[index]:
                return False
    return True
