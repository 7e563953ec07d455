"""Stale synchronous parallel (SSP): a worker may lead the slowest by `bound` steps.

Step i may start once the worker's parameters contain all workers' updates up to step i - `bound`.
The worker reuses its cached parameters while they do, and otherwise blocks on a pull. Pushes run in
the background, one after another, and the next pull waits for the worker's own push.

Staleness is counted in global steps.

Source: Ho et al., More Effective Distributed ML via a Stale Synchronous Parallel
Parameter Server, 2013; Petuum Bosen, `SSPConsistencyController::Get`.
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


class StaleSynchronousScheme(ParameterServerScheme):
    """Stale synchronous parallel: a worker may lead the slowest by a bounded number of steps."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, context: RunContext) -> None:
        super().__init__(context)
        self._bound = context.sync.bound
        self.steps_per_update = float(context.num_workers)

    @override
    def simulate(self) -> RunSimulation:
        simulation = RunSimulation(self._context, self._bound + 1)
        servers = ParameterServers(simulation.env, self._context)
        ssp_clock = SspClock(simulation.env, self._context.num_workers)
        worker_loop = partial(self._worker_loop, simulation, servers, ssp_clock)
        simulation.run_workers(worker_loop, stagger=False, cycle_steps=self._bound + 1)
        return simulation

    def _worker_loop(
        self,
        run: RunSimulation,
        servers: ParameterServers,
        ssp_clock: SspClock,
        worker: SimulatedWorker,
    ) -> SimProcess:
        cached_step = 0  # global steps that the cached parameters contain
        pushed = run.env.event().succeed()
        while True:
            run.end_period(worker)
            step = worker.steps
            if step == 0 or cached_step < step - self._bound:
                wait_start = run.env.now
                yield ssp_clock.wait_for(step - self._bound)
                worker.record_wait(wait_start)
                yield pushed
                cached_step = ssp_clock.min_step
                run.record_event("pull", worker.index)
                yield from servers.pull(worker)
            worker.record_staleness(step - cached_step)
            yield worker.compute()
            run.record_event("push", worker.index)
            pushed = run.env.process(_push_in_background(run, servers, ssp_clock, worker))


def _push_in_background(
    run: RunSimulation, servers: ParameterServers, ssp_clock: SspClock, worker: SimulatedWorker
) -> SimProcess:
    yield from servers.push(worker)
    run.record_event("add", worker.index)
    ssp_clock.advance(worker.index)


class SspClock:
    """The vector clock of the steps that the servers have applied.

    Fields:
        min_step: Number of steps that are applied for all workers.
    """

    def __init__(self, env: simpy.Environment, num_workers: int) -> None:
        self.min_step = 0
        self._env = env
        self._steps_by_worker = [0] * num_workers
        self._num_slowest = num_workers  # workers still at `min_step`
        self._waiters: list[tuple[int, simpy.Event]] = []

    def wait_for(self, step: int) -> simpy.Event:
        """Return the event that all workers' updates up to `step` are applied."""
        event = self._env.event()
        if step <= self.min_step:
            event.succeed()
        else:
            self._waiters.append((step, event))
        return event

    def advance(self, worker_index: int) -> None:
        """Record that one more step of a worker has been applied."""
        self._steps_by_worker[worker_index] += 1
        # Only one of the slowest workers can raise the minimum.
        if self._steps_by_worker[worker_index] != self.min_step + 1:
            return
        self._num_slowest -= 1
        if self._num_slowest:
            return
        self.min_step = min(self._steps_by_worker)
        self._num_slowest = self._steps_by_worker.count(self.min_step)
        waiters, self._waiters = self._waiters, []
        for step, event in waiters:
            if step <= self.min_step:
                event.succeed()
            else:
                self._waiters.append((step, event))
