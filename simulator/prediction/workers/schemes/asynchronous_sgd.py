"""Asynchronous parameter servers: no worker waits for another.

A worker pulls the parameters every `n_fetch` steps and pushes its accumulated updates every
`n_push` steps. It waits for both, but a bucket is pushed during the backward pass, and pulled as
soon as it is applied. The servers apply each push on arrival or, under n-softsync, wait for workers
/ n pushes.

With `n_fetch` = `n_push` = 1 this is asynchronous SGD. Larger values give Downpour SGD, whose
workers apply their own gradients in between.

Source: Dean et al., Large scale distributed deep networks, 2012, section 4.1; Zhang et
al., arXiv:1511.05950, section 2 (n-softsync).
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
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation


class AsynchronousScheme(ParameterServerScheme):
    """Asynchronous SGD: workers pull, compute and push without waiting for each other."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, context: SimulationContext) -> None:
        sync = context.sync
        super().__init__(context)
        self._chunks = list_push_chunks(context.median_step.job)
        self._n_push = sync.n_push
        self._n_fetch = sync.n_fetch
        self.pushes_per_update = sync.spec.pushes_per_update(sync, context.num_workers)
        self.steps_per_update = float(self._n_push * self.pushes_per_update)

    @override
    def simulate(self) -> WorkerSimulation:
        cycle_steps = self._context.sync.cycle_steps
        simulation = WorkerSimulation(self._context, cycle_steps, num_chunks=len(self._chunks))
        servers = ServerSimulation(simulation, pushes_per_update=self.pushes_per_update)
        simulation.run_workers(
            partial(self._worker_loop, simulation, servers), stagger=True, cycle_steps=cycle_steps
        )
        return simulation

    @override
    def _count_pulls_and_pushes(self) -> tuple[int, int]:
        steps = self._context.sync.cycle_steps * self._context.num_workers
        return steps // self._n_fetch, steps // self._n_push

    def _worker_loop(
        self, simulation: WorkerSimulation, servers: ServerSimulation, worker: SimulatedWorker
    ) -> SimProcess:
        n_push = self._n_push
        n_fetch = self._n_fetch
        simulation.record_event("pull", worker.index)
        pulled_version = yield servers.pull(worker)
        while True:
            done = worker.steps
            if done % n_fetch == 0:
                simulation.end_period(worker)
            # Run all steps up to the next push or pull as one event.
            computed = worker.compute(min(n_push - done % n_push, n_fetch - done % n_fetch))
            step_end, _ = worker.current_compute
            pushes = worker.steps % n_push == 0
            pulls = worker.steps % n_fetch == 0
            pulled = computed
            if pushes:
                for chunk in self._chunks:
                    yield servers.transfer(worker, chunk, step_end)
                    yield servers.apply(chunk)
                    if pulls:
                        pulled = servers.pull(worker, chunk)
                worker.record_staleness(servers.apply_gradient() - pulled_version)
                simulation.record_event("add", worker.index)
            else:
                yield computed
                pulled = servers.pull(worker)
            if pulls:
                pulled_version = servers.version
                simulation.record_event("pull", worker.index)
            yield pulled
            yield computed
