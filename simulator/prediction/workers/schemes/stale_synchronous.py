"""Stale synchronous parallel (SSP): a worker may lead the slowest by `bound` steps.

Step i may start once the worker's parameters contain all workers' updates up to step i - `bound`.
The worker reuses its cached parameters while they do, and otherwise blocks on a pull. Pushes run in
the background, one after another. A bucket is pulled once the worker's own push of it is applied.
The servers sum one push per worker for each optimizer step.

Staleness is counted in global steps.

Source: Ho et al., More Effective Distributed ML via a Stale Synchronous Parallel
Parameter Server, 2013; Petuum Bosen, `SSPConsistencyController::Get`.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from functools import partial
from typing import Any, ClassVar

import simpy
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
from rehearsal.units import Seconds


class StaleSynchronousScheme(ParameterServerScheme):
    """Stale synchronous parallel: a worker may lead the slowest by a bounded number of steps."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        self._bound = context.sync.bound
        self._chunks = list_push_chunks(context.median_step.job)
        self.pushes_per_update = context.num_workers
        self.steps_per_update = float(context.num_workers)

    @override
    def simulate(self) -> WorkerSimulation:
        context = self._context
        simulation = WorkerSimulation(context, self._bound + 1, num_chunks=len(self._chunks))
        env = simulation.env
        servers = ServerSimulation(simulation, pushes_per_update=self.pushes_per_update)
        clocks = [SspClock(env, context.num_workers) for _ in self._chunks]
        worker_loop = partial(self._worker_loop, simulation, servers, clocks)
        simulation.run_workers(worker_loop, stagger=False, cycle_steps=self._bound + 1)
        return simulation

    @override
    def list_coupled_groups(self) -> Sequence[Sequence[int]]:
        return [range(self._context.num_workers)]

    def _worker_loop(
        self,
        simulation: WorkerSimulation,
        servers: ServerSimulation,
        clocks: list[SspClock],
        worker: SimulatedWorker,
    ) -> SimProcess:
        def exchange(
            previous: simpy.Event, step_end: Seconds, needed_step: int | None
        ) -> Generator[simpy.Event, Any, int]:
            """Push a step's gradients. If asked to pull, return the global steps received."""
            yield previous
            pulled = previous
            pulled_steps = []
            for chunk, clock in zip(self._chunks, clocks, strict=True):
                yield servers.transfer(worker, chunk, step_end)
                yield servers.apply(chunk)
                if clock is clocks[-1]:
                    simulation.record_event("add", worker.index)
                clock.advance(worker.index)
                if needed_step is not None:
                    yield from clock.min_step.wait_for(needed_step, worker)
                    pulled_steps.append(clock.min_step.value)
                    pulled = servers.pull(worker, chunk)
            if needed_step is not None:
                simulation.record_event("pull", worker.index)
            yield pulled
            return min(pulled_steps, default=0)

        cached_step = 0  # global steps that the cached parameters contain
        exchanged = simulation.env.event().succeed()
        while True:
            simulation.end_period(worker)
            worker.record_staleness(worker.steps - cached_step)
            computed = worker.compute()
            simulation.record_event("push", worker.index)
            step_end, _ = worker.current_compute
            needed_step = worker.steps - self._bound
            if cached_step < needed_step:
                cached_step = yield from exchange(exchanged, step_end, needed_step)
            else:
                exchanged = simulation.env.process(exchange(exchanged, step_end, None))
            yield computed


class SspClock:
    """The vector clock of the steps that the servers have applied to one chunk.

    Fields:
        min_step: Number of steps that are applied for all workers.
    """

    def __init__(self, env: simpy.Environment, num_workers: int) -> None:
        self.min_step = ProgressCounter(env)
        self._steps_by_worker = [0] * num_workers
        self._num_slowest = num_workers  # workers still at `min_step`

    def advance(self, worker_index: int) -> None:
        """Record that one more step of a worker has been applied."""
        self._steps_by_worker[worker_index] += 1
        # Only one of the slowest workers can raise the minimum.
        if self._steps_by_worker[worker_index] == self.min_step.value + 1:
            self._num_slowest -= 1
        if not self._num_slowest:
            self.min_step.increment()
            self._num_slowest = self._steps_by_worker.count(self.min_step.value)
