"""Synchronous steps that do not wait for the last workers.

    worker:  pull; compute; push; wait for the next update
    servers: add the first N gradients of N + b, update, drop those that come later

A worker that comes too late has lost its batch, and starts again from the new
parameters.

Source: Chen et al., Revisiting Distributed Synchronous SGD, 2016;
`SyncReplicasOptimizer` of TensorFlow.

Limits: no worker computes two gradients for one update.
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


class BackupWorkers(Served):
    """Workers of which an update needs only some."""

    has_optimizer: ClassVar[bool] = False
    device_bytes: Bytes = 0.0

    def __init__(self, setting: Setting) -> None:
        """Read how many gradients an update needs."""
        super().__init__(setting)
        self._needed = setting.workers.count - setting.keys.backups
        self.steps_per_update = float(self._needed)

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        run = Run(self._setting, 1)
        servers = Servers(run.clock, self._setting, per_update=self._needed)
        updates = Updates(run.clock)
        run.go(partial(_work, run, servers, updates), is_spread=False)
        return run


class Updates:
    """Tells those who wait that the servers have new parameters."""

    def __init__(self, clock: simpy.Environment) -> None:
        """Begin with nobody waiting."""
        self._clock = clock
        self.next = clock.event()

    def tell(self) -> None:
        """Let all go on who wait for the next update."""
        updated, self.next = self.next, self._clock.event()
        updated.succeed()


def _work(run: Run, servers: Servers, updates: Updates, worker: Worker) -> Process:
    while True:
        run.lap(worker)
        read = servers.version
        run.note("pull", worker.number)
        yield from servers.pull(worker)
        yield worker.compute()
        yield from servers.send(worker)
        if servers.version != read:
            worker.drop()
            run.note("drop", worker.number)
            continue
        servers.add()
        run.note("add", worker.number)
        worker.applied(0)
        if servers.version != read:
            updates.tell()
            continue
        since = run.clock.now
        yield updates.next
        worker.waited(since)
