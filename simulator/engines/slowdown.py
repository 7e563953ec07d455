"""Kernels that slow down and speed up on a clock, as messages beside them come and go.

An op with kernels ends when it says unless a message of its rank is under way. When the
first such message begins, or the last one ends, the work done so far is written off,
and what is left goes on at another rate. An end that moves back is looked at again when
the clock gets to where it was.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.graph import Graph, Pace
from rehearsal.topologies.units import Ratio, Seconds

NOBODY = -1
_OVER = -1.0


class Pacing:
    """Who sends, and what is computed meanwhile: the part of a `Run` that is slowed.

    All lists but those by rank are by op.

    Fields:
        kernels: share of an op's device time that is slowed [1].
        slowed: how much later ops ended for the messages beside them, by op [s].
        crowded: how much later for kernels that shared their cores, by op [s].
        _sending: messages under way, by rank [1].
        _until: when the one message of each rank ends, if that is known [s].
        _on_rank: op with kernels under way, by rank.
        _alone: when each would end with no message beside it [s].
        _due: when it ends, as things are; below 0 once it has [s].
        _looked: when the clock gets to it next [s].
        _left, _since: device time that is left, at full rate, and from when on [s].
        _rate: of its progress from then on [1].
    """

    __slots__ = (
        "_alone",
        "_clock",
        "_due",
        "_end",
        "_is_message",
        "_left",
        "_looked",
        "_on_rank",
        "_ranks",
        "_rate",
        "_sending",
        "_since",
        "_slowdown",
        "_until",
        "crowded",
        "kernels",
        "slowed",
    )

    def __init__(self, clock: Clock, graph: Graph, pace: Pace, end: Callable[[int], None]) -> None:
        """Prepare to pace a step's kernels.

        Args:
            clock: of the step.
            graph: of its ops.
            pace: how they slow each other.
            end: called for each op that has ended.
        """
        self._clock, self._end = clock, end
        self._ranks, self._slowdown = graph.ranks, pace.slowdown
        self.kernels, self._is_message = pace.kernels, pace.is_message
        self._sending = [0] * len(graph.programs)
        self._until = [inf] * len(graph.programs)
        self._on_rank = [NOBODY] * len(graph.programs)
        number = len(graph.busy)
        self._left, self._rate = list(graph.busy), [1.0] * number
        self._since, self._alone = [0.0] * number, [0.0] * number
        self._due, self._looked = [0.0] * number, [inf] * number
        self.slowed: dict[int, Seconds] = {}
        self.crowded: dict[int, Seconds] = {}

    def compute(self, index: int, begin: Seconds, finish: Seconds) -> None:
        """Begin an op with kernels, and let it end when they are through.

        Args:
            index: of the op.
            begin: when the device can begin it, now or later [s].
            finish: when it ends with no message beside it [s].
        """
        self._since[index] = begin
        self._alone[index] = self._due[index] = finish
        ranks = self._ranks[index]
        slowdown = 0.0
        for rank in ranks:
            self._on_rank[rank] = index
            if self._sending[rank]:
                slowdown = self._slowdown
        if not slowdown:
            self._looked[index] = finish
            self._clock.call_at(finish, self.look, index)
        elif len(ranks) == 1 and self._until[ranks[0]] <= finish:
            # Nobody has to look before the message ends, which lets the op go on.
            self._rate[index] = rate = 1.0 / (1.0 + slowdown * self.kernels[index])
            self._due[index] = max(begin + self._left[index] / rate, finish)
        else:
            self.go_on(index, slowdown)
            self.look_at(index)

    def look(self, index: int) -> None:
        """End an op with kernels, unless something has kept them."""
        now, due = self._clock.now, self._due[index]
        if due > now:
            if self._looked[index] <= now:  # else that is still to come
                self._looked[index] = due
                self._clock.call_at(due, self.look, index)
        elif due != _OVER:
            self._due[index] = _OVER
            for rank in self._ranks[index]:
                self._on_rank[rank] = NOBODY
            if due > self._alone[index]:
                self.slowed[index] = due - self._alone[index]
            self._end(index)

    def look_at(self, index: int) -> None:
        """Look at an op when it is due, if nobody does before."""
        due = self._due[index]
        if due < self._looked[index]:
            self._looked[index] = due
            self._clock.call_at(due, self.look, index)

    def begin(self, index: int, until: Seconds = inf) -> None:
        """Slow the kernels on the ranks of a message, which begins now.

        Args:
            index: of its op.
            until: when it ends, if that is known [s].
        """
        if self._is_message[index]:
            sending, on_rank = self._sending, self._on_rank
            for rank in self._ranks[index]:
                sending[rank] += 1
                if sending[rank] == 1:
                    self._until[rank] = until
                    if on_rank[rank] != NOBODY:
                        self.go_on(on_rank[rank], self._slowdown)

    def end(self, index: int) -> None:
        """End a message, and speed up the kernels on its ranks."""
        if self._is_message[index]:
            sending, on_rank = self._sending, self._on_rank
            for rank in self._ranks[index]:
                sending[rank] -= 1
                other = on_rank[rank]
                if sending[rank]:
                    self._until[rank] = inf
                    if other != NOBODY:
                        self.look_at(other)
                elif other != NOBODY:
                    is_one = len(self._ranks[other]) == 1
                    self.go_on(other, 0.0 if is_one else self.slowdown_of(other))
        self._end(index)

    def slowdown_of(self, index: int) -> Ratio:
        """Slowdown of an op's kernels by the messages of now [1]."""
        for rank in self._ranks[index]:
            if self._sending[rank]:
                return self._slowdown
        return 0.0

    def go_on(self, index: int, slowdown: Ratio) -> None:
        """Write off the work that an op has done, and let it go on at another rate."""
        rate = 1.0 / (1.0 + slowdown * self.kernels[index])
        before = self._rate[index]
        if rate == before:
            self.look_at(index)
            return
        now, since = self._clock.now, self._since[index]
        if now > since:
            left = self._left[index] - (now - since) * before
            if left < 0.0:  # noqa: PLR1730 - faster than max
                left = 0.0
            self._left[index] = left
            self._since[index] = since = now
        else:
            left = self._left[index]
        self._rate[index] = rate
        due = since + left / rate
        if due < self._alone[index]:  # noqa: PLR1730 - faster than max
            due = self._alone[index]
        self._due[index] = due
        if due < self._looked[index]:
            self._looked[index] = due
            self._clock.call_at(due, self.look, index)
