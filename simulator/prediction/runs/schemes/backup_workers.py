"""Synchronous SGD with backup workers: an update does not wait for stragglers.

A worker pulls parameters, computes, pushes its gradient and waits for the next update. The servers
update without the last `backups` gradients. A late worker loses its batch and restarts from the new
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

from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.prediction.runs.parameter_servers import ParameterServers
from rehearsal.simulator.prediction.runs.run_simulation import RunSimulation, SimProcess
from rehearsal.simulator.prediction.runs.schemes.base import ParameterServerScheme
from rehearsal.simulator.prediction.runs.worker import SimulatedWorker


class BackupWorkersScheme(ParameterServerScheme):
    """Synchronous SGD in which the slowest workers' gradients are dropped from each update."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        self._gradients_per_update = context.num_workers - context.sync.backups
        self.steps_per_update = float(self._gradients_per_update)

    @override
    def simulate(self) -> RunSimulation:
        simulation = RunSimulation(self._context, 1)
        servers = ParameterServers(
            simulation.env, self._context, pushes_per_update=self._gradients_per_update
        )
        notifier = UpdateNotifier(simulation.env)
        simulation.run_workers(partial(_worker_loop, simulation, servers, notifier), stagger=False)
        return simulation


class UpdateNotifier:
    """Wakes the workers that wait for new parameters."""

    def __init__(self, env: simpy.Environment) -> None:
        self._env = env
        self.next_update = env.event()

    def notify_all(self) -> None:
        """Wake all workers that wait for the next update."""
        updated, self.next_update = self.next_update, self._env.event()
        updated.succeed()


def _worker_loop(
    run: RunSimulation, servers: ParameterServers, notifier: UpdateNotifier, worker: SimulatedWorker
) -> SimProcess:
    while True:
        run.end_period(worker)
        run.record_event("pull", worker.index)
        pulled_version = yield from servers.pull(worker)
        yield worker.compute()
        yield from servers.send(worker)
        # The servers have updated without this gradient.
        if servers.version != pulled_version:
            worker.record_lost_step()
            run.record_event("drop", worker.index)
            continue
        servers.apply_gradient()
        run.record_event("add", worker.index)
        worker.record_staleness(0)
        # This gradient completed the update.
        if servers.version != pulled_version:
            notifier.notify_all()
            continue
        wait_start = run.env.now
        yield notifier.next_update
        worker.record_wait(wait_start)
