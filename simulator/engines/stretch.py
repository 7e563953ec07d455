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

from rehearsal.simulator.engines.graph import Graph, Pace
from rehearsal.topologies.units import Ratio, Seconds

Interval = tuple[Seconds, Seconds]


class Stretch:
    """Messages of each rank so far, and what they do to its kernels.

    Fields:
        changed: ranks on which a message began since `time_lost` last looked at them.
    """

    __slots__ = ("_graph", "_pace", "_sent", "changed")

    def __init__(self, graph: Graph, pace: Pace) -> None:
        """Prepare for a step.

        Args:
            graph: with the device times of ops alone.
            pace: how messages slow kernels.
        """
        self._graph = graph
        self._pace = pace
        self._sent: list[list[Interval]] = [[] for _ in graph.programs]
        self.changed: set[int] = set()

    def send(self, index: int, end: Seconds) -> None:
        """Note when a message is under way.

        Args:
            index: of its op; others are left out.
            end: of that op [s].
        """
        busy = self._graph.busy[index]
        if busy > 0 and self._pace.is_message[index]:
            for rank in self._graph.ranks[index]:
                self._sent[rank].append((end - busy, end))
                self.changed.add(rank)

    def time_lost(self, index: int, begin: Seconds) -> Seconds:
        """Extra device time of an op among the messages so far [s].

        Args:
            index: of the op, whose ranks compute nothing that began before it.
            begin: when the device can begin it [s].
        """
        beside: list[Interval] = []
        for rank in self._graph.ranks[index]:
            self.changed.discard(rank)
            sent = self._sent[rank]
            while sent and sent[0][1] <= begin:
                del sent[0]
            beside += sent
        if not beside:
            return 0.0
        if len(beside) > 1:
            beside = _merged(one for one in beside if one[1] > begin)
        slowdown = self._pace.slowdown * self._pace.kernels[index]
        return _extra(begin, self._graph.busy[index], slowdown, beside)


def _extra(begin: Seconds, work: Seconds, slowdown: Ratio, beside: Sequence[Interval]) -> Seconds:
    """Extra time of work that begins at a time among messages [s]."""
    now, left, extra = begin, work, 0.0
    lost = slowdown / (1.0 + slowdown)
    for low, high in beside:
        if high <= now:
            continue
        if low > now:
            left -= low - now
            now = low
        if left <= 0:
            break
        slowed = min(high - now, left * (1.0 + slowdown))
        extra += lost * slowed
        left -= slowed - lost * slowed
        now = high
    return extra


def _merged(intervals: Iterable[Interval]) -> list[Interval]:
    """The same times as ascending, disjoint intervals."""
    merged: list[Interval] = []
    for low, high in sorted(intervals):
        if merged and low <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(high, merged[-1][1]))
        else:
            merged.append((low, high))
    return merged
