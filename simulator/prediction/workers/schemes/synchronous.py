"""Synchronous training with jitter or pauses: all nodes wait for the slowest.

Each node is one worker here, and the barrier stands for the gradient all-reduce.

Limits: pipeline stages really wait for each other in every pass, but only whole steps are compared,
which slightly underestimates the cost of jitter.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import (
    Barrier,
    SimProcess,
    WorkerSimulation,
)


class SynchronousScheme(SchemeTiming):
    """Workers that wait for all others in every step."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        self.steps_per_update = float(context.num_workers)

    @override
    def simulate(self) -> WorkerSimulation:
        simulation = WorkerSimulation(self._context, 1)
        barrier = Barrier(simulation.env, self._context.num_workers)
        simulation.run_workers(
            partial(_worker_loop, simulation, barrier), stagger=False, cycle_steps=1
        )
        return simulation


def _worker_loop(
    simulation: WorkerSimulation, barrier: Barrier, worker: SimulatedWorker
) -> SimProcess:
    while True:
        simulation.end_period(worker)
        simulation.record_event("pull", worker.index)
        yield worker.compute()
        simulation.record_event("add", worker.index)
        wait_start = simulation.env.now
        yield barrier.arrive()
        worker.record_wait(wait_start)
        worker.record_staleness(0)
