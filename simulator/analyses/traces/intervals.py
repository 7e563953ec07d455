"""Times that many intervals cover together."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import accumulate

from rehearsal.topologies.units import Seconds

Interval = tuple[Seconds, Seconds]


class Covered:
    """What intervals cover, each instant once."""

    def __init__(self, intervals: Iterable[Interval]) -> None:
        self.begins: list[Seconds] = []
        self.ends: list[Seconds] = []
        for begin, end in sorted(intervals):
            if self.ends and begin <= self.ends[-1]:
                self.ends[-1] = max(self.ends[-1], end)
            else:
                self.begins.append(begin)
                self.ends.append(end)
        lengths = (e - b for b, e in zip(self.begins, self.ends, strict=True))
        self._sums = [0.0, *accumulate(lengths)]

    def before(self, time: Seconds) -> Seconds:
        """How much is covered before an instant [s].

        >>> Covered([(0.0, 2.0), (1.0, 3.0), (5.0, 6.0)]).before(5.5)
        3.5
        """
        place = bisect_right(self.begins, time)
        if not place:
            return 0.0
        last = min(time, self.ends[place - 1]) - self.begins[place - 1]
        return self._sums[place - 1] + last

    def within(self, begin: Seconds, end: Seconds) -> Seconds:
        """How much is covered between two instants [s]."""
        return self.before(end) - self.before(begin) if end > begin else 0.0


def exposed(messages: Iterable[tuple[str, Interval]], compute: Covered) -> Mapping[str, Seconds]:
    """Time of messages during which nothing is computed, by kind [s].

    An instant with several under way counts for the one that began first, as in
    predictions.
    """
    found: dict[str, Seconds] = defaultdict(float)
    until = float("-inf")
    for kind, (begin, end) in sorted(messages, key=lambda message: message[1]):
        begin_new = max(begin, until)
        if end > begin_new:
            found[kind] += end - begin_new - compute.within(begin_new, end)
            until = end
    return found
