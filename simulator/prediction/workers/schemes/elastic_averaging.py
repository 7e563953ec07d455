"""Elastic averaging SGD: workers move towards central parameters, or towards each other.

Every `period` steps, a worker with parameters x waits for its last push and pulls the central
parameters c, which it requests `prefetch` steps early. It subtracts d = alpha (x - c) from x, where
alpha is the moving rate, and pushes d in the background. The servers add d to c.

Without servers, a worker pulls each neighbour's parameters c and subtracts alpha sum (x - c).

Source: Zhang, Choromanska and LeCun, arXiv:1412.6651, and the authors' code.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from functools import partial
from typing import Any, ClassVar, Protocol

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.gossip_graphs import to_undirected
from rehearsal.simulator.prediction.workers.schemes.base import ParameterServerScheme
from rehearsal.simulator.prediction.workers.schemes.gossip import (
    NeighborExchanges,
    build_gossip_graph,
    neighbor_transfers,
)
from rehearsal.simulator.prediction.workers.server_simulation import ServerSimulation
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker, WorkerRates
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_transfers import WorkerTransfer
from rehearsal.units import Seconds

_ELASTIC_UPDATE_PASSES = 5  # reads x, c and x again; writes d and x
_PASSES_PER_NEIGHBOR = 3  # reads two models, writes their sum (finally x)


class ElasticAveragingScheme(ParameterServerScheme):
    """Elastic averaging SGD: workers move towards central parameters or their neighbours'."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, context: SimulationContext) -> None:
        sync = context.sync
        super().__init__(context)
        self._period = sync.period
        self._prefetch = sync.prefetch
        self.steps_per_update = float(self._period)
        # Two buffers: the centre and d, or the neighbours' sum and the next neighbour.
        self.buffer_bytes = 2 * context.device_parameter_bytes

    @override
    def simulate(self) -> WorkerSimulation:
        simulation = WorkerSimulation(self._context, self._period)
        is_central = self._context.sync.centre == "servers"
        centre = ServerCentre(simulation) if is_central else NeighborCentre(simulation)
        worker_loop = partial(self._worker_loop, simulation, centre)
        simulation.run_workers(worker_loop, stagger=True, cycle_steps=self._period)
        return simulation

    @override
    def transfers(self, worker_rates: Sequence[WorkerRates]) -> Sequence[WorkerTransfer]:
        """Return the pushes and pulls of the centre, or the pulls from neighbours."""
        if self._context.sync.centre == "servers":
            return super().transfers(worker_rates)
        return neighbor_transfers(self._context, "pull", worker_rates)

    @override
    def _comm_table(self) -> Iterator[CommTableRow]:
        context = self._context
        if context.sync.has_central_servers:
            yield from super()._comm_table()
        elif num_pulls := sum(map(len, to_undirected(build_gossip_graph(context)))):
            yield CommTableRow("pull", "data", num_pulls * context.parameter_bytes, num_pulls)

    def _worker_loop(
        self, simulation: WorkerSimulation, centre: ElasticCentre, worker: SimulatedWorker
    ) -> SimProcess:
        start_process = simulation.env.process
        pushed = simulation.env.event().succeed()
        pulled = start_process(_pull_after_push(centre, worker, pushed))
        update_time = centre.elastic_update_time(worker)
        while True:
            simulation.end_period(worker)
            pulled_version = yield pulled
            yield simulation.env.timeout(update_time)
            simulation.record_event("mix", worker.index)
            pushed = centre.push(worker, pulled_version)
            if self._period > self._prefetch:
                yield worker.compute(self._period - self._prefetch)
            pulled = start_process(_pull_after_push(centre, worker, pushed))
            if self._prefetch:
                yield worker.compute(self._prefetch)


def _pull_after_push(
    centre: ElasticCentre, worker: SimulatedWorker, pushed: simpy.Event
) -> Generator[simpy.Event, Any, int]:
    """Pull the centre once the last push is done, and return its version."""
    yield pushed
    return (yield from centre.pull(worker))


class ElasticCentre(Protocol):
    """The centre variable of elastic averaging: the parameters that workers move towards."""

    def pull(self, worker: SimulatedWorker) -> Generator[simpy.Event, Any, int]:
        """Send the centre parameters to a worker, and return their version."""

    def elastic_update_time(self, worker: SimulatedWorker) -> Seconds:
        """Return the time in which a worker moves towards the pulled parameters."""

    def push(self, worker: SimulatedWorker, pulled_version: int) -> simpy.Event:
        """Publish a worker's update and return the event of its completion."""


class ServerCentre:
    """Elastic averaging's centre variable on parameter servers, moved by workers' pushes."""

    def __init__(self, simulation: WorkerSimulation) -> None:
        self._simulation = simulation
        self._env = simulation.env
        self._servers = ServerSimulation(simulation, has_optimizer=False)

    def pull(self, worker: SimulatedWorker) -> Generator[simpy.Event, Any, int]:
        """Send the centre parameters to a worker, and return their version."""
        self._simulation.record_event("pull", worker.index)
        version: int = yield self._servers.pull(worker)
        return version

    def elastic_update_time(self, _: SimulatedWorker) -> Seconds:
        """Return the time in which a worker moves towards the centre."""
        return self._simulation.context.memory_pass_time(_ELASTIC_UPDATE_PASSES)

    def push(self, worker: SimulatedWorker, pulled_version: int) -> simpy.Event:
        """Push a worker's difference from the centre parameters in a background SimPy process."""
        return self._env.process(self._push_difference(worker, pulled_version))

    def _push_difference(self, worker: SimulatedWorker, pulled_version: int) -> SimProcess:
        applied_version = yield from self._servers.push(worker)
        self._simulation.record_event("add", worker.index)
        worker.record_staleness(applied_version - pulled_version)


class NeighborCentre:
    """The current parameters of a worker's neighbours, readable at any time.

    Both workers of a pair pull from each other, so nothing is pushed. The version of a worker's
    centre is the total number of its neighbours' updates.
    """

    def __init__(self, simulation: WorkerSimulation) -> None:
        self._simulation = simulation
        self._context = simulation.context
        self._graph = to_undirected(build_gossip_graph(simulation.context))
        self._exchanges = NeighborExchanges(simulation, [self._graph], "pull")
        self._update_counts = [0] * len(self._graph)

    def pull(self, worker: SimulatedWorker) -> Generator[simpy.Event, Any, int]:
        """Send the current parameters of all its neighbours to a worker."""
        worker_index = worker.index
        size = self._context.parameter_bytes
        neighbors = self._graph[worker_index]
        version = self._version(worker_index)
        for neighbor in neighbors:
            steps_done = self._simulation.workers[neighbor].completed_steps
            self._simulation.record_event("show", neighbor, steps=steps_done)
        self._simulation.record_event("pull", worker_index)
        yield from self._exchanges.receive(0, worker)
        worker.bytes_received += len(neighbors) * size
        for neighbor in neighbors:
            self._simulation.workers[neighbor].bytes_sent += size
        return version

    def elastic_update_time(self, worker: SimulatedWorker) -> Seconds:
        """Return the time to sum the neighbours' parameters and update the worker."""
        return self._context.memory_pass_time(_PASSES_PER_NEIGHBOR * len(self._graph[worker.index]))

    def push(self, worker: SimulatedWorker, pulled_version: int) -> simpy.Event:
        """Count a worker's update, which its neighbours see at their next pull."""
        worker.record_staleness(self._version(worker.index) - pulled_version)
        self._update_counts[worker.index] += 1
        return self._simulation.env.event().succeed()

    def _version(self, worker_index: int) -> int:
        return sum(self._update_counts[neighbor] for neighbor in self._graph[worker_index])
