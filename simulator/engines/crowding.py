"""Kernels of ranks that share cores, as others begin and end on the same clock.

When an op with kernels begins or ends, or when messages need more of the cores, or
less, all others go on at another rate.

Limits: cores are shared evenly, as by a scheduler with short turns; a kernel that its
host issues late holds its share from when all before it has ended. What messages need
they have at once, up to half of the cores: they are sent by threads that sleep most of
the time, and passed on by the kernel of the system. They are not slowed themselves.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from typing_extensions import override

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.graph import Graph, Pace
from rehearsal.simulator.engines.slowdown import Pacing
from rehearsal.topologies.units import Count, Ratio, Seconds

_LEAST: Ratio = 0.5  # of all cores, that are left to kernels


class Crowding(Pacing):
    """The same where ranks share cores.

    Fields:
        _running: ops with kernels under way, each with its rate if it had the cores for
            itself [1], and how long others on them have kept it so far [s].
    """

    __slots__ = ("_cores", "_free", "_is_due", "_running")

    def __init__(self, clock: Clock, graph: Graph, pace: Pace, end: Callable[[int], None]) -> None:
        super().__init__(clock, graph, pace, end)
        self._cores = self._free = pace.cores
        self._is_due = False
        self._running: dict[int, tuple[Ratio, Seconds]] = {}

    @override
    def compute(self, index: int, begin: Seconds, finish: Seconds) -> None:
        self._running[index] = (1.0, 0.0)
        super().compute(index, begin, finish)
        self._share()

    @override
    def begin(self, index: int, until: Seconds = inf) -> None:
        super().begin(index)  # as ops have to be looked at for others, too

    @override
    def look(self, index: int) -> None:
        if index in self._running and self._due[index] <= self._clock.now:
            self._write_off(index)
            _, crowded = self._running.pop(index)
            kept = self._due[index] - self._alone[index]
            super().look(index)
            if kept > 0:  # else nothing kept it
                self.crowded[index], self.slowed[index] = crowded, kept - crowded
            self._share()
        else:
            super().look(index)

    @override
    def go_on(self, index: int, slowdown: Ratio) -> None:
        turns = max(1.0, len(self._running) / self._free)
        with_turns = (1.0 + slowdown) * turns - 1.0
        kernels = self.kernels[index]
        if self._rate[index] != 1.0 / (1.0 + with_turns * kernels):
            self._write_off(index)
            _, crowded = self._running[index]
            self._running[index] = (1.0 / (1.0 + slowdown * kernels), crowded)
            super().go_on(index, with_turns)

    def demand(self, cores: Count) -> None:
        """Leave kernels what messages do not need of the cores.

        Args:
            cores: that all messages under way keep busy [1].
        """
        free = max(self._cores - cores, _LEAST * self._cores)
        if free != self._free:
            self._free = free
            self._share()

    def _write_off(self, index: int) -> None:
        """Count how long others on its cores have kept an op at the rate so far."""
        passed = self._clock.now - self._since[index]
        if passed > 0:
            alone, crowded = self._running[index]
            crowded += passed * (1.0 - self._rate[index] / alone)
            self._running[index] = (alone, crowded)

    def _share(self) -> None:
        """Let all ops go on at their share of the cores, once for all that happens now.

        Ranks that do the same begin and end together, each with all others to adjust.
        """
        if not self._is_due:
            self._is_due = True
            # Which follows all that was scheduled for this instant.
            self._clock.call(0.0, self._share_now, None)

    def _share_now(self, _: None) -> None:
        self._is_due = False
        for index in self._running:
            self.go_on(index, self.slowdown_of(index))
