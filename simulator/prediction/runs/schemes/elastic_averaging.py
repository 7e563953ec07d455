"""Elastic averaging: workers are drawn to a centre, or to each other.

    worker, every tau steps:  c = pull the centre; blocks, and waits for its last push
                              push d = alpha (x - c), which overlaps the next steps
                              x = x - d
    servers:                  centre += d on arrival
    prefetch q:               the centre is asked for q steps before it is used
    neighbours, no servers:   c = pull x of all linked workers, as it is; blocks
                              x = x - alpha sum (x - c)

Source: Zhang, Choromanska and LeCun, arXiv:1412.6651, and the authors' code.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from functools import partial
from typing import Any, ClassVar, Protocol

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.runs.neighbor_links import NeighborLinks
from rehearsal.simulator.prediction.runs.neighbors import linked
from rehearsal.simulator.prediction.runs.node_messages import neighbor_messages
from rehearsal.simulator.prediction.runs.node_ports import NodePorts
from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.gossip import (
    gossip_graph,
    neighbor_transfers,
    port_rate,
    transfer,
)
from rehearsal.simulator.prediction.runs.schemes.served import Served
from rehearsal.simulator.prediction.runs.servers import Servers
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.transfers import Transfer
from rehearsal.simulator.prediction.runs.worker import Pace, Worker
from rehearsal.simulator.pricing.link_fits import connection_rate
from rehearsal.topologies.units import Seconds

_MOVE = 5  # reads of x, c and x again, writes of d and x
_ADD = 3  # reads of two models, a write: of a sum, and at last of x


class ElasticAveraging(Served):
    """Workers around a centre, or among neighbours."""

    has_optimizer: ClassVar[bool] = True
    pushed: ClassVar[str] = "update"

    def __init__(self, setting: Setting) -> None:
        """Read the period, and when the centre is asked for."""
        keys = setting.keys
        super().__init__(setting)
        self._period, self._prefetch = keys.period, keys.prefetch
        self.steps_per_update = float(self._period)
        # The centre and d, or the sum of neighbours' parameters and the next of them.
        self.device_bytes = 2 * setting.parameter_bytes * setting.share

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        run = Run(self._setting, self._period)
        is_central = self._setting.keys.centre == "servers"
        centre = OnServers(run) if is_central else AmongNeighbors(run)
        run.go(partial(self._work, run, centre), is_spread=True)
        return run

    @override
    def transfers(self, paces: Sequence[Pace]) -> Sequence[Transfer]:
        """Pushes and pulls of the centre, or pulls of neighbours' parameters."""
        if self._setting.keys.centre == "servers":
            return super().transfers(paces)
        return neighbor_transfers(self._setting, "pull", paces)

    @override
    def _ledger(self) -> Iterator[LedgerRow]:
        setting = self._setting
        if setting.keys.has_central_servers:
            yield from super()._ledger()
        elif pulls := sum(map(len, linked(gossip_graph(setting)))):
            yield LedgerRow("pull", "data", pulls * setting.parameter_bytes, pulls)

    def _work(self, run: Run, centre: Centre, worker: Worker) -> Process:
        start, pushed = run.clock.process, run.clock.event()
        pushed.succeed()
        pulled = start(_pull(centre, worker, pushed))
        while True:
            run.lap(worker)
            read = yield pulled
            yield run.clock.timeout(centre.move_time(worker))
            run.note("mix", worker.number)
            pushed = centre.push(worker, read)
            if self._period > self._prefetch:
                yield worker.compute(self._period - self._prefetch)
            pulled = start(_pull(centre, worker, pushed))
            if self._prefetch:
                yield worker.compute(self._prefetch)


def _pull(centre: Centre, worker: Worker, pushed: simpy.Event) -> Generator[simpy.Event, Any, int]:
    """Bring the centre once the last push is over; the value is its version."""
    yield pushed
    return (yield from centre.pull(worker))


class Centre(Protocol):
    """What workers are drawn to."""

    def pull(self, worker: Worker) -> Generator[simpy.Event, Any, int]:
        """Bring it to a worker; the value is its version."""

    def move_time(self, worker: Worker) -> Seconds:
        """Time in which a worker moves towards what it has pulled [s]."""

    def push(self, worker: Worker, read: int) -> simpy.Event:
        """Event that it knows of a worker's move, made with some version."""


class OnServers:
    """A centre on servers, which is drawn to workers as they are to it."""

    def __init__(self, run: Run) -> None:
        """Begin with idle servers."""
        self._run, self._clock = run, run.clock
        self._servers = Servers(run.clock, run.setting, has_optimizer=False)
        self._move_time = run.setting.passes_time(_MOVE)

    def pull(self, worker: Worker) -> Generator[simpy.Event, Any, int]:
        """Bring the centre to a worker; the value is its version."""
        self._run.note("pull", worker.number)
        version = self._servers.version
        yield from self._servers.pull(worker)
        return version

    def move_time(self, _: Worker) -> Seconds:
        """Time in which a worker moves towards the centre [s]."""
        return self._move_time

    def push(self, worker: Worker, read: int) -> simpy.Event:
        """Event that a difference is added to the centre; its worker goes on."""
        return self._clock.process(self._add(worker, read))

    def _add(self, worker: Worker, read: int) -> Process:
        applied = yield from self._servers.push(worker)
        self._run.note("add", worker.number)
        worker.applied(applied - read)


class AmongNeighbors:
    """Parameters of linked workers, which they give at any time.

    Both of two workers move by what they pull of each other, so that nothing is pushed.
    The version of what a worker is drawn to is the number of its neighbours' moves.
    """

    def __init__(self, run: Run) -> None:
        """Begin with idle links, or ports of a switch."""
        setting, count = run.setting, run.setting.workers.count
        self._run, self._setting = run, setting
        self._graph = linked(gossip_graph(setting))
        self._moves = [0] * count
        self._links: NeighborLinks | None = None
        if count > 1:
            connection = connection_rate(setting.outer.network, setting.profile)
            nodes, rate = count // setting.per_node, port_rate(setting)
            ports = NodePorts(nodes, rate, connection * setting.span)
            between = setting.links or ports
            messages = neighbor_messages(setting, self._graph)
            self._links = NeighborLinks(run.clock, between, messages, count)

    def pull(self, worker: Worker) -> Generator[simpy.Event, Any, int]:
        """Bring a worker the parameters of all its neighbours, as they are."""
        number, size = worker.number, self._setting.parameter_bytes
        neighbors, version = self._graph[number], self._version(number)
        for other in neighbors:
            done = self._run.workers[other].finished
            self._run.note("show", other, steps=done)
        self._run.note("pull", number)
        if self._links is not None:
            yield self._links.start(number, len(neighbors) * size)
            latency = self._links.latencies[number] + transfer(self._setting)
            yield self._run.clock.timeout(latency)
        worker.received += len(neighbors) * size
        for other in neighbors:
            self._run.workers[other].sent += size
        return version

    def move_time(self, worker: Worker) -> Seconds:
        """Time in which a worker adds up its neighbours' parameters, and moves [s]."""
        return self._setting.passes_time(_ADD * len(self._graph[worker.number]))

    def push(self, worker: Worker, read: int) -> simpy.Event:
        """Event that a worker has moved, which its neighbours see when they pull."""
        worker.applied(self._version(worker.number) - read)
        self._moves[worker.number] += 1
        moved = self._run.clock.event()
        return moved.succeed()

    def _version(self, number: int) -> int:
        return sum(self._moves[other] for other in self._graph[number])
