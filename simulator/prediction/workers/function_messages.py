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
        self._busy_time = [0.0] * num_workers  # less the start of the current busy span, if any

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
            idle_start = env.now - self._get_busy_time(rank)
            self._waiting[rank] = num_unawaited, (finished := env.event())
            yield finished
            # It has waited for other workers whenever none of its messages was under way.
            worker.record_wait(idle_start + self._get_busy_time(rank))

    def _get_busy_time(self, rank: int) -> Seconds:
        """Return for how long a worker has had a message in flight so far."""
        if self._num_in_flight[rank] > 0:
            return self._busy_time[rank] + self._simulation.env.now
        return self._busy_time[rank]

    def _count_in_flight(self, ends: _Ends, change: int) -> None:
        # A busy interval subtracts its start and adds its end, so an open one needs no other state.
        for rank, _ in ends:
            was_busy = self._num_in_flight[rank] > 0
            self._num_in_flight[rank] += change
            is_busy = self._num_in_flight[rank] > 0
            if is_busy and not was_busy:
                self._busy_time[rank] -= self._simulation.env.now
            elif was_busy and not is_busy:
                self._busy_time[rank] += self._simulation.env.now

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
        self._simulation.links.send(route, size, partial(self._on_sent, route, size))

    def _on_sent(self, route: int, size: Bytes, _: object) -> None:
        simulation = self._simulation
        ends = self._unsent[route].popleft()
        sender, receiver = (rank for rank, _ in ends)
        simulation.workers[sender].bytes_sent += size
        simulation.workers[sender].sent_by_route[route] += size
        simulation.workers[receiver].bytes_received += size
        latency = simulation.context.crossings * simulation.links.latency(route) + self._latency
        simulation.env.call(latency, self._finish, ends)
        if self._unsent[route]:
            self._send_next(route)

    def _all_reduce(self, ends: _Ends) -> SimProcess:
        for call in self._collectives[ends[0][1].form]:
            route, time, bytes_sent = self._calls[call]
            yield self._simulation.env.timeout(time) & self._simulation.links.start(route, 1)
            for worker in self._simulation.workers:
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
