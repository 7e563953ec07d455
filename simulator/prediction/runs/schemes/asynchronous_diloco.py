"""Asynchronous DiLoCo: servers take an outer step with the changes that are there.

    worker:  pull the common parameters; H steps of its own; push the change; wait
    servers: once K workers have pushed, wait a grace period for others; take an outer
             step with the mean of all these; let them go on

With K = 1 and no grace every change is an outer step of its own. A worker that comes
later takes part in the next one, so that no work is lost.

    dynamic steps:  H_i = H · t_fastest / t_i, so that all workers come at the same time

Source: Liu et al., arXiv:2401.09135, and the authors' notebook; Douillard et al.,
arXiv:2604.21428, for quorums.

Limits: the outer step takes as long as the sums; workers wait for their own push and
pull, of all parameters at once.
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
from rehearsal.topologies.units import Bytes, Seconds


class AsynchronousDiloco(Served):
    """Workers that go on once enough of them have pushed."""

    has_optimizer: ClassVar[bool] = True
    pushed: ClassVar[str] = "update"

    def __init__(self, setting: Setting) -> None:
        """Read how many steps each worker does alone."""
        keys = setting.keys
        super().__init__(setting)
        self._periods = own_periods(setting)
        self.steps_per_update = float(keys.period)
        self.device_bytes: Bytes = setting.parameter_bytes * setting.share

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        keys, count = self._setting.keys, self._setting.workers.count
        run = Run(self._setting, keys.period)
        servers = Servers(run.clock, self._setting, has_optimizer=False)
        merges = Merges(run, keys.quorum, count, keys.grace)
        run.go(partial(self._work, run, servers, merges), is_spread=False)
        self.steps_per_update = merges.steps / merges.version
        return run

    @override
    def periods(self) -> tuple[int, ...]:
        """Steps of each worker in a period, fewer for slow ones if asked for [1]."""
        return self._periods

    def _work(self, run: Run, servers: Servers, merges: Merges, worker: Worker) -> Process:
        steps = self._periods[worker.number]
        while True:
            run.lap(worker)
            read = merges.version
            run.note("pull", worker.number)
            yield from servers.pull(worker)
            yield worker.compute(steps)
            yield from servers.send(worker)
            since = run.clock.now
            run.note("join", worker.number)
            version = yield merges.join(steps)
            worker.waited(since)
            worker.applied(version - read)


def own_periods(setting: Setting) -> tuple[int, ...]:
    """Steps that each worker does before it exchanges parameters [1]."""
    keys, numbers = setting.keys, range(setting.workers.count)
    if not keys.dynamic_steps:
        return (keys.period,) * len(numbers)
    times = [setting.usual_time(number) for number in numbers]
    return tuple(max(round(keys.period * min(times) / time), 1) for time in times)


class Merges:
    """Outer steps, each with the changes of those workers that are there.

    Fields:
        version: outer steps so far [1].
        steps: of workers, whose changes these contain [1].
    """

    def __init__(self, run: Run, quorum: int, count: int, grace: Seconds) -> None:
        """Begin with nobody there.

        Args:
            run: of all workers.
            quorum: workers that an outer step waits for [1].
            count: of all workers [1].
            grace: time in which others still take part [s].
        """
        self.version = self.steps = 0
        self._run, self._clock, self._grace = run, run.clock, grace
        self._quorum, self._count = quorum, count
        self._joined = self._joined_steps = 0
        self._over = run.clock.event()

    def join(self, steps: int) -> simpy.Event:
        """Event of the outer step; its value is the version that this one changes.

        Args:
            steps: that a worker has done alone [1].
        """
        over = self._over
        self._joined += 1
        self._joined_steps += steps
        is_enough = self._joined == self._quorum
        if self._joined == self._count or (is_enough and not self._grace):
            self._merge()
        elif is_enough:
            self._clock.process(self._merge_later(over))
        return over

    def _merge_later(self, over: simpy.Event) -> Process:
        """Take the outer step after the grace period, unless all came before."""
        yield self._clock.timeout(self._grace)
        if not over.triggered:
            self._merge()

    def _merge(self) -> None:
        over, self._over = self._over, self._clock.event()
        self.steps += self._joined_steps
        self._joined = self._joined_steps = 0
        self.version += 1
        self._run.note("merge", 0, steps=0)
        over.succeed(self.version - 1)
