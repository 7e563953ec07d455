"""The analytical engine for one plan: the exact longest path, without a clock.

Ops are visited in a topological order that contains each rank's program. The answer is
the same in any such order, because nothing is shared; and an order that was found once
does for the same ops with other prices.

Where messages slow the kernels beside them, ops end in order of time, which needs a
heap: what a kernel ran beside is known when its end comes up (`stretch.py`). That takes
three times as long, so where ops of a rank wait for each other, it is first seen
whether any kernel is beside a message at all. The heap also serves a graph in which an
op waits for one that its host issues later.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush
from itertools import islice
from math import inf

from rehearsal.simulator.engines.graph import Graph, Pace, Times
from rehearsal.simulator.engines.order import Run
from rehearsal.simulator.engines.stretch import Stretch
from rehearsal.topologies.units import Ratio, Seconds

_ROUNDING: Ratio = 1e-13  # of a step, in the time of an op


def longest_path(graph: Graph) -> Times:
    """Ready and end times of every op; an op that cannot run ends at -1."""
    pace, count = graph.pace, len(graph.busy)
    if pace is None or pace.is_in_turn:
        if not graph.visits:
            graph.visits.extend(_visits(graph))
        if len(graph.visits) == count:
            alone = _alone(graph)
            if pace is None or not are_beside(
                graph, alone.ready, alone.host_start, alone.end, pace
            ):
                return alone
    walk = _SlowedWalk(graph, pace or Pace(0.0, [0.0] * count, [False] * count))
    walk.run()
    return Times(walk.ready, walk.end, slowed=walk.slowed, host_start=walk.host_start)


def _visits(graph: Graph) -> list[int]:
    """Ops behind all that they wait for, and behind those issued before them."""
    missing, visits = graph.missing(), list[int]()
    successors, ranks = graph.successors, graph.ranks
    programs = [iter(program) for program in graph.programs]
    for program in programs:
        for first in islice(program, 1):
            missing[first] -= 1
            if not missing[first]:
                visits.append(first)
    for index in visits:  # which grows meanwhile
        for other in successors[index]:
            missing[other] = left = missing[other] - 1
            if not left:
                visits.append(other)
        for rank in ranks[index]:
            for other in programs[rank]:
                missing[other] = left = missing[other] - 1
                if not left:
                    visits.append(other)
                break
    return visits


def _alone(graph: Graph) -> Times:
    """When ops are ready, issued and through, if no message slows any kernel."""
    busy, issued, host = graph.busy, graph.issued, graph.host
    successors, ranks, host_waits = graph.successors, graph.ranks, graph.host_waits
    ready, end, host_start = [0.0] * len(busy), [-1.0] * len(busy), [0.0] * len(busy)
    host_free = [0.0] * len(graph.programs)
    for index in graph.visits:
        begin, on = ready[index], ranks[index]
        if len(on) > 1:
            host_begin = _issue_together(graph, index, begin, host_free)
        else:
            rank = on[0]
            host_begin = host_free[rank]
            if begin > host_begin and host_waits[index]:
                host_begin = begin
            host_free[rank] = host_begin + host[index]
        host_start[index] = host_begin
        finish, launched = begin + busy[index], host_begin + issued[index]
        if launched > finish:  # noqa: PLR1730 - faster than max
            finish = launched
        end[index] = finish
        for other in successors[index]:
            if finish > ready[other]:  # noqa: PLR1730 - same
                ready[other] = finish
    return Times(ready, end, host_start=host_start)


def _issue_together(graph: Graph, index: int, ready: Seconds, host_free: list[Seconds]) -> Seconds:
    """Advance the hosts of an op on several ranks; return when the last begins it."""
    ranks, waits = graph.ranks[index], graph.host_waits[index]
    begin = max(ready if waits else 0.0, *(host_free[rank] for rank in ranks))
    for rank in ranks:
        host_free[rank] = (begin if waits else host_free[rank]) + graph.host[index]
    return begin


def are_beside(
    graph: Graph,
    ready: Sequence[Seconds],
    host_start: Sequence[Seconds],
    end: Sequence[Seconds],
    pace: Pace,
) -> bool:
    """Whether a message and a kernel of its rank are under way at once, if alone.

    If not, neither slows the other, and no time is another than this.

    Args:
        graph: of the ops.
        ready: when each has all before it, with nothing slowed [s].
        host_start: when its host issues it [s].
        end: when it is through [s].
        pace: what messages would slow.
    """
    if pace.is_in_turn and all(_is_apart(run, ready, end) for run in pace.runs):
        return False
    busy = graph.busy
    rounding = _ROUNDING * max(end, default=0.0)
    for program in graph.programs:
        sent = sorted(
            (end[i] - busy[i] + rounding, end[i] - rounding)
            for i in program
            if pace.is_message[i] and busy[i] > 0
        )
        if not sent:
            continue
        sent.append((inf, inf))
        later = iter(sent)
        low, high = next(later)
        for index in program:
            if pace.kernels[index]:
                begin = max(ready[index], host_start[index])
                while high <= begin:
                    low, high = next(later)
                if low < end[index]:
                    return True
    return False


def _is_apart(run: Run, ready: Sequence[Seconds], end: Sequence[Seconds]) -> bool:
    """Whether messages between two kernels are all behind one and before the other."""
    earliest = 0.0 if run.before is None else end[run.before]
    latest = inf if run.behind is None else ready[run.behind]
    return all(ready[i] >= earliest and end[i] <= latest for i in run.messages)


class _SlowedWalk:
    """The same in order of time, with kernels as slow as messages beside them say."""

    def __init__(self, graph: Graph, pace: Pace) -> None:
        self.graph = graph
        self.work: list[int] = []
        self.missing = graph.missing()
        self.ready = [0.0] * len(graph.busy)
        self.end = [-1.0] * len(graph.busy)
        self.host_start = [0.0] * len(graph.busy)
        self.host_free = [0.0] * len(graph.programs)
        self.place = [0] * len(graph.programs)
        self.slowed: dict[int, Seconds] = {}
        self.kernels = pace.kernels
        self.stretch = Stretch(graph, pace)
        self.begun: list[int] = []  # kernels that are not in the heap yet
        self.due: list[tuple[Seconds, int]] = []

    def run(self) -> None:
        """Go from the first ops of all ranks to the last."""
        for rank in range(len(self.graph.programs)):
            self.issue(rank)
        self.visit_all()

    def issue(self, rank: int) -> None:
        """Let a host run ahead up to the first op that it must wait for."""
        graph, missing, host_start = self.graph, self.missing, self.host_start
        program, waits, host = graph.programs[rank], graph.host_waits, graph.host
        position, free = self.place[rank], self.host_free[rank]
        while position < len(program):
            index = program[position]
            missing[index] -= 1
            if missing[index] == 0:
                self.work.append(index)
            if waits[index]:
                break
            if free > host_start[index]:  # noqa: PLR1730 - faster than max
                host_start[index] = free
            free += host[index]
            position += 1
        self.place[rank], self.host_free[rank] = position, free

    def visit_all(self) -> None:
        """Begin what can begin and end what is due, until nothing is left."""
        graph, work, due, missing = self.graph, self.work, self.due, self.missing
        ready, successors, begun = self.ready, graph.successors, self.begun
        while True:
            while work:
                self.begin(work.pop())
            while begun:  # now that the messages which begin with them are known
                index = begun.pop()
                heappush(due, (self.slowed_end(index), index))
            if not due:
                return
            finish, index = heappop(due)
            if self.kernels[index]:
                is_final = self.stretch.changed.isdisjoint(graph.ranks[index])
                if not is_final and (later := self.slowed_end(index)) > finish:
                    heappush(due, (later, index))
                    continue
                self.slowed[index] = finish - self.slowed[index]
            self.end[index] = finish
            for other in successors[index]:
                if finish > ready[other]:  # noqa: PLR1730 - faster than max
                    ready[other] = finish
                left = missing[other] - 1
                missing[other] = left
                if left == 0:
                    work.append(other)

    def wait(self, index: int) -> float:
        """Start of a blocking op, once the hosts of all its ranks have arrived."""
        host_free, ranks = self.host_free, self.graph.ranks[index]
        host_begin = self.ready[index]
        for rank in ranks:
            if host_free[rank] > host_begin:  # noqa: PLR1730 - faster than max
                host_begin = host_free[rank]
        for rank in ranks:
            host_free[rank] = host_begin + self.graph.host[index]
            self.place[rank] += 1
        self.host_start[index] = host_begin
        return host_begin

    def begin(self, index: int) -> None:
        """Begin an op, and say when it is due if nothing slows it."""
        graph = self.graph
        is_waited_for = graph.host_waits[index]
        host_begin = self.wait(index) if is_waited_for else self.host_start[index]
        finish = self.ready[index] + graph.busy[index]
        if host_begin + graph.issued[index] > finish:  # noqa: PLR1730 - faster than max
            finish = host_begin + graph.issued[index]
        if self.kernels[index]:
            self.begun.append(index)
            self.slowed[index] = finish  # alone, until it ends
        else:
            heappush(self.due, (finish, index))
            self.stretch.send(index, finish)
        if is_waited_for:
            for rank in graph.ranks[index]:
                self.issue(rank)

    def slowed_end(self, index: int) -> Seconds:
        """End of a kernel beside the messages so far; no earlier than without them."""
        graph, ready, host_begin = self.graph, self.ready[index], self.host_start[index]
        lost = self.stretch.time_lost(index, max(ready, host_begin))
        if not lost:
            return self.slowed[index]
        busy = graph.busy[index] + lost
        return max(ready + busy, host_begin + max(graph.issued[index], busy))
