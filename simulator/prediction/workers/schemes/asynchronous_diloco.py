"""Asynchronous DiLoCo: the servers take an outer step once a quorum has pushed.

A worker pulls the global parameters, runs `period` local steps, pushes its parameter change and
waits. Once `quorum` workers have pushed, the servers wait `grace` seconds for others, take an outer
step with the mean change, and release those workers.

A late worker joins the next outer step, so no work is lost. With `dynamic_steps`, a worker runs
`period` · fastest step time / own step time steps, so that all workers arrive together.

Source: Liu et al., arXiv:2401.09135, and the authors' notebook; Douillard et al.,
arXiv:2604.21428, for quorums.

Limits: the outer step takes as long as adding the deltas. Workers block on their own push and pull,
each of which covers all parameters.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.schemes.base import ParameterServerScheme
from rehearsal.simulator.prediction.workers.server_simulation import ServerSimulation
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation


class AsynchronousDilocoScheme(ParameterServerScheme):
    """Asynchronous DiLoCo: the servers take an outer step once a quorum of workers has pushed."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        self._periods = local_steps_per_worker(context)
        self.steps_per_update = float(context.sync.period)
        self.buffer_bytes = context.device_parameter_bytes

    @override
    def simulate(self) -> WorkerSimulation:
        simulation = WorkerSimulation(self._context, self._context.sync.period)
        servers = ServerSimulation(simulation, has_optimizer=False)
        outer_steps = OuterStepQuorum(simulation)
        simulation.run_workers(
            partial(self._worker_loop, simulation, servers, outer_steps), stagger=False
        )
        self.steps_per_update = outer_steps.merged_steps / outer_steps.version
        return simulation

    @override
    def steps_per_period(self) -> tuple[int, ...]:
        """Return each worker's local steps between pushes, fewer for slow ones if dynamic."""
        return self._periods

    def _worker_loop(
        self,
        simulation: WorkerSimulation,
        servers: ServerSimulation,
        outer_steps: OuterStepQuorum,
        worker: SimulatedWorker,
    ) -> SimProcess:
        steps = self._periods[worker.index]
        while True:
            simulation.end_period(worker)
            pulled_version = outer_steps.version
            simulation.record_event("pull", worker.index)
            yield servers.pull(worker)
            yield worker.compute(steps)
            yield from servers.send(worker)
            wait_start = simulation.env.now
            simulation.record_event("join", worker.index)
            version = yield outer_steps.join(steps)
            worker.record_wait(wait_start)
            worker.record_staleness(version - pulled_version)


def local_steps_per_worker(context: SimulationContext) -> tuple[int, ...]:
    """Return the local steps that each worker runs between exchanges."""
    sync = context.sync
    worker_indices = range(context.num_workers)
    if not sync.dynamic_steps:
        return (sync.period,) * len(worker_indices)
    step_times = [context.noiseless_step_time(worker_index) for worker_index in worker_indices]
    return tuple(
        max(round(sync.period * min(step_times) / step_time), 1) for step_time in step_times
    )


class OuterStepQuorum:
    """Triggers an outer step with the deltas of the workers that have arrived.

    Fields:
        version: Number of outer steps so far.
        merged_steps: Total local steps that those outer steps contain.
    """

    def __init__(self, simulation: WorkerSimulation) -> None:
        """Wait for the plan's `quorum` of workers per outer step, and then `grace` for others."""
        self.version = self.merged_steps = 0
        self._simulation = simulation
        self._env = simulation.env
        self._sync = simulation.context.sync
        self._num_joined = self._joined_steps = 0
        self._done = simulation.env.event()

    def join(self, steps: int) -> simpy.Event:
        """Add a worker's delta of `steps` steps, and return the outer step's event.

        The value of the event is the version that the outer step updates.
        """
        done = self._done
        self._num_joined += 1
        self._joined_steps += steps
        has_quorum = self._num_joined == self._sync.quorum
        if self._num_joined == len(self._simulation.workers) or (
            has_quorum and not self._sync.grace
        ):
            self._merge()
        elif has_quorum:
            self._env.process(self._merge_after_grace(done))
        return done

    def _merge_after_grace(self, done: simpy.Event) -> SimProcess:
        """Take the outer step after the grace period, unless all workers came earlier."""
        yield self._env.timeout(self._sync.grace)
        if not done.triggered:
            self._merge()

    def _merge(self) -> None:
        done = self._done
        self._done = self._env.event()
        self.merged_steps += self._joined_steps
        self._num_joined = self._joined_steps = 0
        self.version += 1
        self._simulation.record_event("merge", 0, steps=0)
        done.succeed(self.version - 1)
