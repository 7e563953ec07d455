"""Sandblaster: replicas take portions of one large batch as they become free.

A coordinator splits the batch into portions and gives the next one to each free replica. At the end
it hands out backup copies of unfinished portions, and the first result counts. A replica pulls the
parameters once per batch and pushes its summed gradients in the background every few portions. Once
all gradients have arrived, each server shard runs the plan's optimizer. The coordinator only sends
commands and sums their results.

Source: Dean et al., Large scale distributed deep networks, 2012, section 4.2.

Limits: a replica drops a portion as soon as another has finished it. A line search that needs more
gradients counts as more batches.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.schemes.base import ParameterServerScheme
from rehearsal.simulator.prediction.workers.server_simulation import (
    ServerSimulation,
)
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.timing.effective_link_rates import get_link_fit
from rehearsal.units import Seconds


class SandblasterScheme(ParameterServerScheme):
    """DistBelief's Sandblaster: a coordinator assigns portions of one batch to free replicas."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        self._num_portions = context.steps_per_batch
        self.steps_per_update = float(self._num_portions)
        self.pushes_per_update = inf  # the coordinator starts each optimizer step

    @override
    def simulate(self) -> WorkerSimulation:
        period = self._num_portions // self._context.num_workers
        simulation = WorkerSimulation(self._context, period, is_lockstep=True)
        servers = ServerSimulation(simulation, pushes_per_update=self.pushes_per_update)
        coordinator = SandblasterCoordinator(simulation.env, self._context, servers)
        simulation.run_workers(
            partial(self._worker_loop, simulation, servers, coordinator), stagger=False
        )
        return simulation

    @override
    def _count_pulls_and_pushes(self) -> tuple[int, int]:
        return self._context.num_workers, self._num_portions

    def _worker_loop(
        self,
        simulation: WorkerSimulation,
        servers: ServerSimulation,
        coordinator: SandblasterCoordinator,
        worker: SimulatedWorker,
    ) -> SimProcess:
        n_push = self._context.sync.n_push
        push = partial(_push_in_background, simulation, servers, coordinator, worker)
        while True:
            simulation.end_period(worker)
            batch = coordinator.batch
            num_accumulated = 0
            simulation.record_event("pull", worker.index)
            yield servers.pull(worker)
            while (portion_done := batch.next_portion()) is not None:
                yield worker.compute() | portion_done
                # Another replica finished this portion first.
                if portion_done.triggered:
                    simulation.record_event("drop", worker.index)
                    worker.abort_step(simulation.links)
                    continue
                portion_done.succeed()
                worker.record_staleness(0)
                simulation.record_event("push", worker.index)
                num_accumulated += 1
                if num_accumulated == n_push:
                    simulation.env.process(push(num_accumulated))
                    num_accumulated = 0
            if num_accumulated:
                simulation.env.process(push(num_accumulated))
            wait_start = simulation.env.now
            yield batch.done
            worker.record_wait(wait_start)


def _push_in_background(
    simulation: WorkerSimulation,
    servers: ServerSimulation,
    coordinator: SandblasterCoordinator,
    worker: SimulatedWorker,
    num_portions: int,
) -> SimProcess:
    """Send the summed gradients of `num_portions` portions to the server shards."""
    yield from servers.send(worker)
    yield from coordinator.receive(num_portions)
    for _ in range(num_portions):
        simulation.record_event("add", worker.index)


class SandblasterCoordinator:
    """Assigns portions of a batch to replicas, and runs the optimizer once all are done."""

    def __init__(
        self, env: simpy.Environment, context: SimulationContext, servers: ServerSimulation
    ) -> None:
        """Start the first batch. Each portion may run on `backup_portions` extra replicas."""
        self._env = env
        self._servers = servers
        self._optimizer_time = sharded_optimizer_time(context)
        self._num_portions = self._num_outstanding = context.steps_per_batch
        self._num_backups = context.sync.backup_portions
        self.batch = PortionQueue(env, self._num_portions, self._num_backups)

    def receive(self, num_portions: int) -> SimProcess:
        """Count batch portions whose gradients arrived; after the last, run the optimizer step."""
        self._num_outstanding -= num_portions
        if self._num_outstanding:
            return
        yield self._servers.run_task(self._optimizer_time)
        done = self.batch.done
        self._num_outstanding = self._num_portions
        self.batch = PortionQueue(self._env, self._num_portions, self._num_backups)
        done.succeed()


class PortionQueue:
    """The portions of one batch, in the order in which they are assigned.

    Fields:
        done: Fires after the batch's optimizer step.
    """

    def __init__(self, env: simpy.Environment, num_portions: int, num_backups: int) -> None:
        self.done = env.event()
        self._portion_events = [env.event() for _ in range(num_portions)]
        self._num_assigned = 0
        self._max_assignments = num_portions * (1 + num_backups)

    def next_portion(self) -> simpy.Event | None:
        """Assign an unfinished batch portion and return its completion event; None if none left."""
        while self._num_assigned < self._max_assignments:
            # After the first pass over the portions, the index wraps around to backup copies.
            portion_done = self._portion_events[self._num_assigned % len(self._portion_events)]
            self._num_assigned += 1
            if not portion_done.triggered:
                return portion_done
        return None


def sharded_optimizer_time(context: SimulationContext) -> Seconds:
    """Return the time of the coordinator-driven optimizer step on the servers.

    time = bytes accessed per server / memory bandwidth + 2 · latency · commands

    Each command is a round trip from the coordinator. L-BFGS needs one per sequential dot product:
    two per history pair, plus three. Other optimizers need one.
    """
    training = context.plan.training
    cluster = context.inter_worker_cluster
    link = cluster.network if context.servers.is_remote else cluster.fabric
    num_commands = 2 * training.history + 3 if training.optimizer == "lbfgs" else 1
    latency = get_link_fit(link, context.profile).transfer
    return context.servers.optimizer_time(context.num_parameters) + 2 * latency * num_commands
