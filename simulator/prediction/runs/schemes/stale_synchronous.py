"""Bounded staleness: workers may be a few steps ahead of the slowest, not more.

    worker:  step c may begin if it knows all updates of all workers up to step c - s;
             what it has is used as long as it is new enough, else pulled; blocks
             push its update; goes on at once; the next pull is behind it, and has it

Staleness is counted in steps of all workers: at most s.

Source: Ho et al., More Effective Distributed ML via a Stale Synchronous Parallel
Parameter Server, 2013; Petuum Bosen, `SSPConsistencyController::Get`.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.served import Served
from rehearsal.simulator.prediction.runs.servers import Servers
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Worker
from rehearsal.topologies.units import Bytes


class StaleSynchronous(Served):
    """Workers with a bound on their lead."""

    has_optimizer: ClassVar[bool] = False
    device_bytes: Bytes = 0.0

    def __init__(self, setting: Setting) -> None:
        """Read the bound."""
        super().__init__(setting)
        self._bound = setting.keys.bound
        self.steps_per_update = float(setting.workers.count)

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        run = Run(self._setting, self._bound + 1)
        servers = Servers(run.clock, self._setting)
        clocks = CommonClock(run.clock, self._setting.workers.count)
        work = partial(self._work, run, servers, clocks)
        run.go(work, is_spread=False, cycle=self._bound + 1)
        return run

    def _work(self, run: Run, servers: Servers, clocks: CommonClock, worker: Worker) -> Process:
        known = 0  # steps of all workers that its parameters contain
        pushed = run.clock.event().succeed()
        while True:
            run.lap(worker)
            step = worker.steps
            if step == 0 or known < step - self._bound:
                since = run.clock.now
                yield clocks.reaches(step - self._bound)
                worker.waited(since)
                yield pushed
                known = clocks.common
                run.note("pull", worker.number)
                yield from servers.pull(worker)
            worker.applied(step - known)
            yield worker.compute()
            run.note("push", worker.number)
            pushed = run.clock.process(_push(run, servers, clocks, worker))


def _push(run: Run, servers: Servers, clocks: CommonClock, worker: Worker) -> Process:
    """Bring an update to the servers while its worker goes on."""
    yield from servers.push(worker)
    run.note("add", worker.number)
    clocks.advance(worker.number)


class CommonClock:
    """Steps that all workers have finished and servers have applied.

    Fields:
        common: the number of these steps [1].
    """

    def __init__(self, clock: simpy.Environment, count: int) -> None:
        """Begin with no step done.

        Args:
            clock: of the run.
            count: of workers [1].
        """
        self.common = 0
        self._clock = clock
        self._done = [0] * count
        self._behind = count  # workers that have done no more than `common`
        self._waiting: list[tuple[int, simpy.Event]] = []

    def reaches(self, step: int) -> simpy.Event:
        """Event that all workers' updates up to some step are applied."""
        event = self._clock.event()
        if step <= self.common:
            event.succeed()
        else:
            self._waiting.append((step, event))
        return event

    def advance(self, number: int) -> None:
        """Note that one more step of a worker is applied."""
        self._done[number] += 1
        if self._done[number] != self.common + 1:
            return
        self._behind -= 1
        if self._behind:
            return
        self.common = min(self._done)
        self._behind = self._done.count(self.common)
        waiting, self._waiting = self._waiting, []
        for step, event in waiting:
            if step <= self.common:
                event.succeed()
            else:
                self._waiting.append((step, event))
