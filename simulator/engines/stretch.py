"""How much longer kernels take for the messages beside them, in one pass.

Ops end in order of time. A kernel's end is first computed from the messages that are
known when it begins. If others began by the time it comes up, they may put it off; it
is final once no other message began meanwhile.

The messages of a rank, whatever their streams, make disjoint intervals. Work w that
begins at t, and is slowed by x = κ · (share of kernels), ends at

    t + w + x / (1 + x) · (time of [t, end] in those intervals)
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rehearsal.simulator.engines.graph import OpGraph, OverlapModel
from rehearsal.topologies.units import Ratio, Seconds

TimeInterval = tuple[Seconds, Seconds]


class MessageIntervals:
    """The intervals in which each rank communicates, and the delay that they cause.

    A kernel's end is first computed from the messages known at its start, and is final once no
    other message has started before it. Work w that starts at t and is slowed by x = κ · compute
    fraction ends at

        t + w + x / (1 + x) · (time of [t, end] within the rank's intervals)

    Fields:
        changed_ranks: Ranks with a new message since the last call of `overlap_delay`.
    """

    __slots__ = ("_by_rank", "_graph", "_overlap", "changed_ranks")

    def __init__(self, graph: OpGraph, overlap: OverlapModel) -> None:
        """Start without messages."""
        self._graph = graph
        self._overlap = overlap
        self._by_rank: list[list[TimeInterval]] = [[] for _ in graph.ops_by_rank]
        self.changed_ranks: set[int] = set()

    def add_message(self, op_index: int, end: Seconds) -> None:
        """Record the interval of an op that ends at `end`, if it is a message."""
        device_time = self._graph.device_time[op_index]
        if device_time > 0 and self._overlap.is_message[op_index]:
            for rank in self._graph.ranks[op_index]:
                self._by_rank[rank].append((end - device_time, end))
                self.changed_ranks.add(rank)

    def overlap_delay(self, op_index: int, start_time: Seconds) -> Seconds:
        """Return the extra device time of an op, given the messages so far.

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
        if len(intervals) > 1:
            intervals = _merge_intervals(
                interval for interval in intervals if interval[1] > start_time
            )
        slowdown = self._overlap.slowdown * self._overlap.compute_fraction[op_index]
        return _delay_from_intervals(
            start_time, self._graph.device_time[op_index], slowdown, intervals
        )


def _delay_from_intervals(
    start_time: Seconds, duration: Seconds, slowdown: Ratio, intervals: Sequence[TimeInterval]
) -> Seconds:
    """Return the delay of work that runs through sorted, disjoint intervals."""
    now, remaining, delay = start_time, duration, 0.0
    lost_fraction = slowdown / (1.0 + slowdown)
    for interval_start, interval_end in intervals:
        if interval_end <= now:
            continue
        if interval_start > now:
            remaining -= interval_start - now
            now = interval_start
        if remaining <= 0:
            break
        overlap_time = min(interval_end - now, remaining * (1.0 + slowdown))
        delay += lost_fraction * overlap_time
        remaining -= overlap_time - lost_fraction * overlap_time
        now = interval_end
    return delay


def _merge_intervals(intervals: Iterable[TimeInterval]) -> list[TimeInterval]:
    merged: list[TimeInterval] = []
    for start, end in sorted(intervals):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged
