"""The event engine: the same graph on a clock, one event per op.

An op starts when the last thing before it ends and its host has issued it, and ends
one event later. Times are read off the clock, never computed ahead, so whatever
shares a resource can be put between start and end: a message with links of its own
ends when the network says so (`shared_network.py`), and kernels slow down while
messages of their rank are under way, or others are on their cores (`slowdown.py`,
`crowding.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from math import inf
from operator import not_
from typing import Any

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.crowding import Crowding
from rehearsal.simulator.engines.graph import Graph, Times
from rehearsal.simulator.engines.longest_path import are_beside
from rehearsal.simulator.engines.slowdown import Pacing
from rehearsal.topologies.units import Seconds

Carry = Callable[[], Any]
"""Begins to send a message, and returns the event that it has arrived."""


def simulate_events(graph: Graph) -> Times:
    """Ready and end times of every op; an op that cannot run ends at -1.

    Where kernels and messages of a rank take turns, they are run as if none slowed the
    other, which is so unless two of them are under way at once after all.
    """
    pace = graph.pace
    if pace is not None and pace.is_in_turn and pace.cores == inf:
        alone = _run(replace(graph, pace=None))
        if not are_beside(graph, alone.ready, alone.host_start, alone.end, pace):
            return alone.times()
    return _run(graph).times()


def _run(graph: Graph) -> Run:
    run = Run(Clock(), graph, {})
    run.begin()
    run.clock.run()
    return run


class Run:
    """The mutable state of one step, on a clock that others may share.

    The graph's lists are named here again, which saves a look-up per event.
    """

    __slots__ = (
        "busy",
        "carry",
        "clock",
        "complete",
        "end",
        "finish",
        "graph",
        "host_free",
        "host_start",
        "host_waits",
        "issued",
        "missing",
        "pacing",
        "place",
        "ready",
        "sinks",
        "successors",
        "under_way",
    )

    def __init__(
        self,
        clock: Clock,
        graph: Graph,
        carry: Mapping[int, Carry],
        complete: Callable[[], None] | None = None,
    ) -> None:
        """Prepare to run a step.

        Args:
            clock: that the step runs on.
            graph: priced ops.
            carry: what sends an op's message, for the ops that share links; their
                `busy` and `issued` only say when they can begin.
            complete: called when the last op has ended.
        """
        self.clock = clock
        self.graph = graph
        self.carry = carry
        self.complete = complete
        self.sinks = sum(map(not_, graph.successors)) if complete else 0
        self.busy, self.issued = graph.busy, graph.issued
        self.successors, self.host_waits = graph.successors, graph.host_waits
        self.missing = graph.missing()
        now = clock.now
        self.ready = [now] * len(graph.busy)
        self.end = [-1.0] * len(graph.busy)
        self.host_start = [now] * len(graph.busy)
        self.host_free = [now] * len(graph.programs)
        self.place = [0] * len(graph.programs)
        self.under_way: dict[int, Seconds] = {}
        self.finish = self.end_now if complete is None else self.end_and_count
        pace = graph.pace
        self.pacing: Pacing | None = None
        if pace is not None:
            kind = Pacing if pace.cores == inf else Crowding
            self.pacing = kind(clock, graph, pace, self.finish)

    def begin(self) -> None:
        """Let all hosts begin."""
        for rank in range(len(self.graph.programs)):
            self.issue(rank)

    def times(self) -> Times:
        """Times that the clock has shown so far."""
        slowed, crowded = {}, {}
        if self.pacing is not None:
            slowed, crowded = self.pacing.slowed, self.pacing.crowded
        return Times(self.ready, self.end, self.under_way, slowed, crowded, self.host_start)

    def issue(self, rank: int) -> None:
        """Let a host run ahead up to the first op that it must wait for."""
        graph, missing, host_start = self.graph, self.missing, self.host_start
        program = graph.programs[rank]
        position, free = self.place[rank], self.host_free[rank]
        while position < len(program):
            index = program[position]
            missing[index] -= 1
            if graph.host_waits[index]:
                self.place[rank], self.host_free[rank] = position, free
                if missing[index] == 0:
                    self.start(index)
                return
            if free > host_start[index]:  # noqa: PLR1730 - faster than max
                host_start[index] = free
            free += graph.host[index]
            position += 1
            if missing[index] == 0:
                self.start(index)
        self.place[rank], self.host_free[rank] = position, free

    def start(self, index: int) -> None:
        """Begin an op now and schedule its end."""
        is_waited_for = self.host_waits[index]
        host_begin = self.wait(index) if is_waited_for else self.host_start[index]
        finish = self.ready[index] + self.busy[index]
        issued = host_begin + self.issued[index]
        if issued > finish:  # noqa: PLR1730 - faster than max
            finish = issued
        pacing = self.pacing
        if self.carry and index in self.carry:
            self.clock.call_at(finish, self.send, index)
        elif pacing is None:
            self.clock.call_at(finish, self.finish, index)
        elif pacing.kernels[index]:
            pacing.compute(index, max(self.ready[index], host_begin), finish)
        elif self.busy[index]:
            self.clock.call_at(finish, pacing.end, index)
            begin = finish - self.busy[index]
            if begin > self.clock.now:
                self.clock.call_at(begin, pacing.begin, index)
            else:
                pacing.begin(index, finish)
        else:
            self.clock.call_at(finish, self.finish, index)
        if is_waited_for:
            for rank in self.graph.ranks[index]:
                self.issue(rank)

    def send(self, index: int) -> None:
        """Hand an op's message to the network; the op ends when it has arrived."""
        begun = self.clock.now
        if self.pacing is not None:
            self.pacing.begin(index)
        arrived = self.carry[index]()
        arrived.callbacks.append(lambda _: self.arrive(index, begun))

    def arrive(self, index: int, begun: Seconds) -> None:
        """End an op whose message has arrived."""
        self.under_way[index] = self.clock.now - begun
        if self.pacing is not None:
            self.pacing.end(index)
        else:
            self.finish(index)

    def end_and_count(self, index: int) -> None:
        """End an op now, and perhaps the step."""
        self.end_now(index)
        if not self.successors[index]:
            self.sinks -= 1
            if not self.sinks and self.complete:
                self.complete()

    def wait(self, index: int) -> float:
        """Free the hosts that waited for an op, and return when they issue it."""
        graph, host_free, place = self.graph, self.host_free, self.place
        ranks = graph.ranks[index]
        host_begin = self.ready[index]
        for rank in ranks:
            if host_free[rank] > host_begin:  # noqa: PLR1730 - faster than max
                host_begin = host_free[rank]
        for rank in ranks:
            host_free[rank] = host_begin + graph.host[index]
            place[rank] += 1
        self.host_start[index] = host_begin
        return host_begin

    def end_now(self, index: int) -> None:
        """Record an op's end and start whatever waited only for it."""
        missing, ready = self.missing, self.ready
        now = self.end[index] = self.clock.now
        for other in self.successors[index]:
            ready[other] = now
            left = missing[other] - 1
            missing[other] = left
            if left == 0:
                self.start(other)
