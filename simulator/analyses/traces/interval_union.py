"""Unions of time intervals, for measuring busy and exposed time."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate

from rehearsal.units import Seconds

Interval = tuple[Seconds, Seconds]


class IntervalUnion:
    """The union of time intervals, stored as sorted disjoint intervals."""

    def __init__(self, intervals: Iterable[Interval]) -> None:
        self.starts: list[Seconds] = []
        self.ends: list[Seconds] = []
        for start, end in sorted(intervals):
            if self.ends and start <= self.ends[-1]:
                self.ends[-1] = max(self.ends[-1], end)
            else:
                self.starts.append(start)
                self.ends.append(end)
        lengths = (end - start for start, end in zip(self.starts, self.ends, strict=True))
        self._prefix_lengths = [0.0, *accumulate(lengths)]

    def __iter__(self) -> Iterator[Interval]:
        """Iterate over the disjoint intervals in order."""
        return zip(self.starts, self.ends, strict=True)

    def length_before(self, time: Seconds) -> Seconds:
        """Return the total length of the intervals up to `time` [s].

        >>> IntervalUnion([(0.0, 2.0), (1.0, 3.0), (5.0, 6.0)]).length_before(5.5)
        3.5
        """
        index = bisect_right(self.starts, time)
        if not index:
            return 0.0
        partial_length = min(time, self.ends[index - 1]) - self.starts[index - 1]
        return self._prefix_lengths[index - 1] + partial_length

    def length_within(self, start: Seconds, end: Seconds) -> Seconds:
        """Return the total length of the intervals between `start` and `end` [s]."""
        return self.length_before(end) - self.length_before(start) if end > start else 0.0


def total_time_by_kind(
    messages: Sequence[tuple[str, Interval]], start: Seconds, end: Seconds
) -> dict[str, Seconds]:
    """Return the time within a window during which each kind of collective is active [s]."""
    total_times = {}
    for kind in sorted({kind for kind, _ in messages}):
        union = IntervalUnion(interval for other_kind, interval in messages if other_kind == kind)
        total_times[kind] = union.length_within(start, end)
    return total_times


def exposed_time_by_kind(
    messages: Iterable[tuple[str, Interval]], compute: IntervalUnion
) -> Mapping[str, Seconds]:
    """Return the communication time that no compute overlaps, by kind [s].

    Where collectives overlap each other, the time goes to the one that started first, as in
    predictions.
    """
    exposed_times: dict[str, Seconds] = defaultdict(float)
    counted_until = float("-inf")
    for kind, (start, end) in sorted(messages, key=lambda message: message[1]):
        uncounted_start = max(start, counted_until)
        if end > uncounted_start:
            exposed_times[kind] += (
                end - uncounted_start - compute.length_within(uncounted_start, end)
            )
            counted_until = end
    return exposed_times
