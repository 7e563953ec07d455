"""The messages of a scheme function on the shared links of a simulation."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import chain

import simpy

from rehearsal.simulator.prediction.workers.node_messages import pair_messages
from rehearsal.simulator.prediction.workers.scheme_rounds import Message, Round, iter_messages
from rehearsal.simulator.prediction.workers.schemes.gossip import (
    add_neighbor_routes,
    message_latency,
)
from rehearsal.simulator.prediction.workers.vector_costs import Collectives, count_send_bytes
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_timeline import WorkerMessage
from rehearsal.simulator.primitives.scheme_functions.matching import Matcher
from rehearsal.units import Bytes, Seconds

_Ends = list[tuple[int, Message]]


class FunctionMessages:
    """Starts the messages of all workers, and lets a worker wait for its own."""

    def __init__(
        self, simulation: WorkerSimulation, rounds: Iterable[Round], collectives: Collectives
    ) -> None:
        """Add a route for each pair of workers that sends in `rounds`, and each collective."""
        context = simulation.context
        num_workers = len(simulation.workers)
        self._simulation = simulation
        self._latency = message_latency(context)
        simulation.links.is_scattered = context.has_noise or context.random_start is not None
        used = dict.fromkeys(iter_messages(rounds))
        pairs = [*dict.fromkeys((rank, end.peer) for rank, end in used if end.peer is not None)]
        routes = add_neighbor_routes(
            simulation.links, context, pair_messages(context, pairs), len(pairs)
        )
        self._routes = dict(zip(pairs, routes, strict=True))
        self._unsent: list[deque[_Ends]] = [deque() for _ in range(routes.stop)]  # by route
        self._sizes = {form: count_send_bytes(context, form) for form in {e.form for _, e in used}}
        self._collectives = collectives
        self._calls = {}
        for collective, size in dict.fromkeys(chain(*collectives.values())):
            time = collective.time(size)
            (route,) = simulation.links.add_collectives(collective.list_messages(size), [time])
            self._calls[collective, size] = route, time, collective.bytes_sent(size)
        self._matcher: Matcher[Message] = Matcher(num_workers)
        self._waiting: dict[int, tuple[int, simpy.Event]] = {}  # with the groups that may remain
        self._num_in_flight = [0] * num_workers
        self._idle_since = [0.0] * num_workers  # of a waiting worker without messages in flight

    def start(self, worker: SimulatedWorker, groups: Sequence[Sequence[Message]]) -> None:
        """Queue a worker's groups of messages."""
        for group in groups:
            self._matcher.post(worker.index, group)
        self._start_matched()

    def wait(self, worker: SimulatedWorker, num_unawaited: int) -> SimProcess:
        """Wait until no more than `num_unawaited` of a worker's groups are unfinished."""
        rank = worker.index
        env = self._simulation.env
        if len(self._matcher.groups[rank]) > num_unawaited:
            self._idle_since[rank] = env.now
            self._waiting[rank] = num_unawaited, (finished := env.event())
            yield finished

    def _count_in_flight(self, ends: _Ends, change: int) -> None:
        """Count a message. A blocked worker waits for others while none of its own is under way."""
        for rank, _ in ends:
            if not self._num_in_flight[rank] and rank in self._waiting:
                self._simulation.workers[rank].record_wait(self._idle_since[rank])
            self._num_in_flight[rank] += change
            self._idle_since[rank] = self._simulation.env.now

    def _start_matched(self) -> None:
        while self._matcher.started:
            ends = self._matcher.started.popleft()
            self._count_in_flight(ends, 1)
            sender, message = ends[0]
            if message.peer is None:
                self._simulation.env.process(self._all_reduce(ends))
                continue
            # The messages between two workers share a connection, and leave one after the other.
            route = self._routes[sender, message.peer]
            self._unsent[route].append(ends)
            if len(self._unsent[route]) == 1:
                self._send_next(route)

    def _send_next(self, route: int) -> None:
        (_, message), _ = self._unsent[route][0]
        size = self._sizes[message.form]
        on_sent = partial(self._on_sent, route, size, self._simulation.env.now)
        self._simulation.links.send(route, size, on_sent)

    def _on_sent(self, route: int, size: Bytes, start: Seconds, _: object) -> None:
        simulation = self._simulation
        ends = self._unsent[route].popleft()
        sender, receiver = (rank for rank, _ in ends)
        simulation.workers[sender].bytes_sent += size
        simulation.workers[sender].sent_by_route[route] += size
        simulation.workers[receiver].bytes_received += size
        latency = simulation.context.crossings * simulation.links.latency(route) + self._latency
        simulation.env.call(latency, self._finish, ends)
        if simulation.log:
            end = simulation.env.now + latency
            simulation.log.messages.append(
                WorkerMessage("send", sender, receiver, size, start, end)
            )
        if self._unsent[route]:
            self._send_next(route)

    def _all_reduce(self, ends: _Ends) -> SimProcess:
        simulation = self._simulation
        for collective, size in self._collectives[ends[0][1].form]:
            route, time, bytes_sent = self._calls[collective, size]
            start = simulation.env.now
            yield simulation.env.timeout(time) & simulation.links.start(route, 1)
            if simulation.log:
                simulation.log.add_collective(collective.pattern, range(len(ends)), size, start)
            for worker in simulation.workers:
                worker.record_exchange(bytes_sent)
                worker.sent_by_route[route] += 1 / len(ends)
        self._finish(ends)

    def _finish(self, ends: _Ends) -> None:
        self._count_in_flight(ends, -1)
        self._matcher.finish(ends)
        for rank, _ in ends:
            if rank in self._waiting and len(self._matcher.groups[rank]) <= self._waiting[rank][0]:
                self._waiting.pop(rank)[1].succeed()
        self._start_matched()
