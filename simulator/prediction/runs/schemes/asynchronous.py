"""Asynchronous parameter servers: nobody waits for another worker.

    worker:  every n_fetch steps: pull parameters; blocks
             compute; every n_push steps: push the sum of its updates; blocks
    servers: add each push on arrival; under n-softsync, p / n of them at once

One push and one pull a step is asynchronous SGD; with longer periods it is Downpour
SGD, whose workers move by their own gradients in between.

Source: Dean et al., Large scale distributed deep networks, 2012, section 4.1; Zhang et
al., arXiv:1511.05950, section 2 (n-softsync).
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.served import Served
from rehearsal.simulator.prediction.runs.servers import Servers
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Worker
from rehearsal.topologies.units import Bytes


class Asynchronous(Served):
    """Workers that pull, compute and push, each in its own time."""

    has_optimizer: ClassVar[bool] = False
    device_bytes: Bytes = 0.0

    def __init__(self, setting: Setting) -> None:
        """Read periods, and how many gradients make an update."""
        keys = setting.keys
        super().__init__(setting)
        self._n_push, self._n_fetch = keys.n_push, keys.n_fetch
        self._per_update = keys.spec.pushes_per_update(keys, setting.workers.count)
        self.steps_per_update = float(self._n_push * self._per_update)

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        cycle = self._setting.keys.cycle_steps
        run = Run(self._setting, cycle)
        servers = Servers(run.clock, self._setting, per_update=self._per_update)
        run.go(partial(self._work, run, servers), is_spread=True, cycle=cycle)
        return run

    @override
    def _pulls_and_pushes(self) -> tuple[int, int]:
        steps = self._setting.keys.cycle_steps * self._setting.workers.count
        return steps // self._n_fetch, steps // self._n_push

    def _work(self, run: Run, servers: Servers, worker: Worker) -> Process:
        read, push, fetch = 0, self._n_push, self._n_fetch
        while True:
            if worker.steps % fetch == 0:
                run.lap(worker)
                run.note("pull", worker.number)
                read = yield from servers.pull(worker)
            done = worker.steps
            yield worker.compute(min(push - done % push, fetch - done % fetch))
            if worker.steps % push == 0:
                applied = yield from servers.push(worker)
                run.note("add", worker.number)
                worker.applied(applied - read)
