"""Synchronous SGD with backup workers: an update does not wait for stragglers.

A worker pushes each gradient bucket, waits for its update and pulls it. The servers update without
the `backups` workers whose first bucket arrives last. Those push and pull like the others, but lose
their batch.

Source: Chen et al., Revisiting Distributed Synchronous SGD, 2016;
`SyncReplicasOptimizer` of TensorFlow.

Limits: no worker computes two gradients for one update.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.push_chunks import list_push_chunks
from rehearsal.simulator.prediction.workers.schemes.base import ParameterServerScheme
from rehearsal.simulator.prediction.workers.server_simulation import ServerSimulation
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import (
    ProgressCounter,
    SimProcess,
    WorkerSimulation,
)


class BackupWorkersScheme(ParameterServerScheme):
    """Synchronous SGD in which the slowest workers' gradients are dropped from each update."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        self._chunks = list_push_chunks(context.median_step.job)
        self.pushes_per_update = context.num_workers - context.sync.backups
        self.steps_per_update = float(self.pushes_per_update)

    @override
    def simulate(self) -> WorkerSimulation:
        simulation = WorkerSimulation(self._context, 1, num_chunks=len(self._chunks))
        env = simulation.env
        servers = ServerSimulation(simulation, pushes_per_update=self.pushes_per_update)
        accepted = ProgressCounter(env)
        applied = [ProgressCounter(env) for _ in self._chunks]
        worker_loop = partial(self._worker_loop, simulation, servers, accepted, applied)
        # With backups, the workers that are late can change in cycles of any length.
        cycle_steps = None if self._context.sync.backups else 1
        simulation.run_workers(worker_loop, stagger=False, cycle_steps=cycle_steps)
        return simulation

    def _worker_loop(
        self,
        simulation: WorkerSimulation,
        servers: ServerSimulation,
        accepted: ProgressCounter,
        applied: list[ProgressCounter],
        worker: SimulatedWorker,
    ) -> SimProcess:
        """Run one worker. The counters hold the pushes of all workers, `applied` for each chunk."""
        quorum = int(self.pushes_per_update)
        version = 0
        is_accepted = True
        while True:
            simulation.end_period(worker)
            pulled = computed = worker.compute()
            step_end, _ = worker.current_compute
            for chunk in self._chunks:
                yield servers.transfer(worker, chunk, step_end)
                if chunk is self._chunks[0]:
                    is_accepted = accepted.value // quorum == version
                    if is_accepted:
                        accepted.increment()
                    version = max(version + 1, accepted.value // quorum)
                if is_accepted:
                    yield servers.apply(chunk)
                    applied[chunk.position].increment()
                if chunk is self._chunks[-1]:
                    simulation.record_event("add" if is_accepted else "drop", worker.index)
                yield from applied[chunk.position].wait_for(version * quorum, worker)
                pulled = servers.pull(worker, chunk)
            simulation.record_event("pull", worker.index)
            if is_accepted:
                worker.record_staleness(0)
            else:
                worker.record_lost_step()
            yield pulled
            yield computed
