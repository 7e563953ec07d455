"""Gossip SGD: workers average parameters x with their neighbours, without a barrier.

* D-PSGD: after each step, a worker sends x to all neighbours and averages with theirs.
* SGP: after each step, it sends x / 2 to one neighbour and adds what it receives. With `prefetch`,
  the exchange overlaps the step.
* AD-PSGD: a background process repeatedly swaps a snapshot of x with one neighbour and sets x +=
  (their snapshot - own snapshot) / 2, which keeps the updates made in the meantime.

All messages that a worker receives in one exchange start and progress together. It also waits for
its own messages to arrive, as `batch_isend_irecv` does.

Limits: starting a worker's incoming messages together can be 12 % off on irregular graphs with
stragglers or shared links.

Source: Lian et al., arXiv:1705.09056 and arXiv:1710.06952; Assran et al., arXiv:1811.10792, and its
authors' code; BaguaSys/bagua, `async_model_average`, for averaging copies during training.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache, partial
from itertools import chain
from random import Random
from statistics import fmean
from typing import ClassVar

import numpy as np
import simpy
from typing_extensions import override

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.workers.common_pace import list_connected_groups
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.gossip_graphs import (
    gossip_rounds,
    list_swap_partners,
    reverse_graph,
)
from rehearsal.simulator.prediction.workers.node_links import NodeMessages
from rehearsal.simulator.prediction.workers.node_messages import neighbor_messages, pair_messages
from rehearsal.simulator.prediction.workers.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.workers.shared_links import SharedLinks
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker, WorkerRates
from rehearsal.simulator.prediction.workers.worker_neighbors import find_neighbors
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_transfers import (
    WorkerTransfer,
    mean_receive_rate,
)
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.simulator.timing.effective_link_rates import get_link_fit
from rehearsal.units import Bytes, Seconds

_AXPY_PASSES = 3  # reads two models, writes one
_MIXING_PASSES = 6  # flattens the parameters, scales them, and copies the result back
_MAX_TIMED_PAIRS: int = 1024  # a sample of them gives the mean time of a message


def build_gossip_graph(context: SimulationContext) -> NeighborLists:
    """Return, for each worker, the neighbours to which it sends its parameters."""
    return find_neighbors(context.plan, context.num_workers, context.seed)


class GossipScheme(SchemeTiming):
    """Gossip SGD (D-PSGD, SGP, AD-PSGD): workers average parameters with their neighbours."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, context: SimulationContext) -> None:
        super().__init__(context)
        self._algorithm = context.sync.exchange
        self._overlaps_step = context.sync.prefetch > 0
        self.neighbors = self._graph = build_gossip_graph(context)
        self.steps_per_update = 1.0
        self._pass_time = cache(context.memory_pass_time)
        self._rounds = gossip_rounds(self._algorithm, self._graph)
        # A worker has the copy that it sends, and one for each that arrives at the same time.
        num_senders = 1 if self._algorithm == "ad-psgd" else max(map(len, chain(*self._rounds)))
        num_held = int(self._algorithm == "sgp" and num_senders > 1)  # unequal push-sum weights
        if self._overlaps_step or self._algorithm == "ad-psgd":
            num_held += 1 + num_senders
        self.buffer_bytes = context.count_copy_bytes(num_held, 1 + num_senders)

    @override
    def simulate(self) -> WorkerSimulation:
        simulation = WorkerSimulation(self._context, 1)
        if self._algorithm == "ad-psgd":
            averager = BackgroundAverager(simulation, self._graph)
            simulation.run_workers(
                partial(_ad_psgd_worker_loop, simulation, averager), stagger=True
            )
            return simulation
        exchanges = NeighborExchanges(simulation, self._rounds, "send")
        worker_loop = partial(self._worker_loop, simulation, exchanges)
        # Simultaneous events are logged in a changing order, so a history does not repeat.
        cycle_steps = None if self._context.history else len(self._rounds)
        simulation.run_workers(worker_loop, stagger=False, cycle_steps=cycle_steps)
        return simulation

    @override
    def transfers(self, worker_rates: Sequence[WorkerRates]) -> Sequence[WorkerTransfer]:
        """Return the parameter messages that a worker sends to its neighbours."""
        return neighbor_transfers(self._context, "send", worker_rates)

    @override
    def list_coupled_groups(self) -> Sequence[Sequence[int]]:
        if self._algorithm == "ad-psgd":
            return ()
        pairs = ((rank, peer) for rank, peers in enumerate(self._graph) for peer in peers)
        return list_connected_groups(len(self._graph), pairs)

    @override
    def _comm_table(self) -> Iterator[CommTableRow]:
        if len(self._graph) > 1:
            num_sends = sum(map(len, self._rounds[0]))
            size = num_sends * self._context.parameter_bytes
            yield CommTableRow("send", "data", size, num_sends)

    def _worker_loop(
        self, simulation: WorkerSimulation, exchanges: NeighborExchanges, worker: SimulatedWorker
    ) -> SimProcess:
        context = self._context
        worker_index = worker.index
        rounds = exchanges.rounds
        while True:
            simulation.end_period(worker)
            # With overlap, the exchange runs during the step, which is awaited only afterwards.
            step_done = worker.compute()
            if not self._overlaps_step:
                yield step_done
            simulation.record_event("push", worker_index)
            round_index = (worker.steps - 1) % len(rounds)
            senders = rounds[round_index][worker_index]
            yield from exchanges.exchange(round_index, worker)
            yield step_done
            if context.num_workers > 1:
                yield simulation.env.timeout(
                    self._pass_time(_MIXING_PASSES + _AXPY_PASSES * len(senders))
                )
            simulation.record_event("mix", worker_index)
            worker.record_exchange(len(senders) * context.parameter_bytes)
            worker.record_staleness(0)


class NeighborExchanges:
    """The parameter messages between neighbours.

    Fields:
        rounds: Who sends to each worker. Successive steps cycle through the entries.
    """

    def __init__(
        self, simulation: WorkerSimulation, rounds: Sequence[NeighborLists], op: Pattern
    ) -> None:
        """Add a route for the messages that each worker receives in each round."""
        self.rounds = rounds
        self._op = op
        self._simulation = simulation
        self._latency = message_latency(simulation.context)
        senders = [peers for round_senders in rounds for peers in round_senders]
        self._receivers = [*map(reverse_graph, rounds)]
        self._posted, self._received = (
            StepCounter(simulation.env, len(simulation.workers)) for _ in range(2)
        )
        messages = neighbor_messages(simulation.context, senders)
        self._routes = add_neighbor_routes(
            simulation.links, simulation.context, messages, len(senders)
        )

    def receive(self, round_index: int, worker: SimulatedWorker) -> SimProcess:
        """Wait until a worker has received its neighbours' parameters in one round."""
        simulation = self._simulation
        context = simulation.context
        route = self._routes[round_index * context.num_workers + worker.index]
        senders = self.rounds[round_index][worker.index]
        start = simulation.env.now
        if size := len(senders) * context.parameter_bytes:
            yield simulation.links.start(route, size)
            worker.sent_by_route[route] += size
            latency = context.crossings * simulation.links.latency(route) + self._latency
            yield simulation.env.timeout(latency)
        if log := simulation.log:
            for sender in senders:
                log.add_message(self._op, sender, worker.index, context.parameter_bytes, start)

    def exchange(self, round_index: int, worker: SimulatedWorker) -> SimProcess:
        """Wait until a worker has its neighbours' parameters of this step, and they have its."""
        index = worker.index
        senders = self.rounds[round_index][worker.index]
        self._posted.finish(index)
        yield from self._wait_for_steps(senders, worker)
        yield from self.receive(round_index, worker)
        self._received.finish(index)
        # A send to one of the senders has ended together with the message that came back.
        receivers = sorted({*self._receivers[round_index][index]}.difference(senders))
        yield from self._wait_for_steps(receivers, worker)
        yield from self._received.wait_for(receivers, worker.steps)

    def _wait_for_steps(self, peers: Sequence[int], worker: SimulatedWorker) -> SimProcess:
        wait_start = self._simulation.env.now
        yield from self._posted.wait_for(peers, worker.steps)
        worker.record_wait_after_step(wait_start)


def neighbor_transfers(
    context: SimulationContext, op: Pattern, worker_rates: Sequence[WorkerRates]
) -> Sequence[WorkerTransfer]:
    """Return the parameter messages from one worker to one neighbour, with their mean time."""
    graph = build_gossip_graph(context)
    size = context.parameter_bytes
    pairs = [(sender, receiver) for sender, peers in enumerate(graph) for receiver in peers]
    if not pairs:
        return ()
    time = mean_pair_time(context, pairs, size)
    return (WorkerTransfer("parameter", op, 2, size, mean_receive_rate(worker_rates, size), time),)


def mean_pair_time(
    context: SimulationContext, pairs: Sequence[tuple[int, int]], size: Bytes
) -> Seconds:
    """Return the mean time of a message from a sender to its receiver, on idle links."""
    per_node = context.workers_per_port  # messages within a node are negligible beside the others
    slow_pairs = [pair for pair in pairs if pair[0] // per_node != pair[1] // per_node] or pairs
    slow_share = len(slow_pairs) / len(pairs)
    pairs = slow_pairs[:: 1 + len(slow_pairs) // _MAX_TIMED_PAIRS]
    links = SharedLinks(Clock(), context.links)
    routes = add_neighbor_routes(links, context, pair_messages(context, pairs), len(pairs))
    time = fmean(links.idle_time(route, size) for route in routes) + message_latency(context)
    return slow_share * time


def add_neighbor_routes(
    links: SharedLinks, context: SimulationContext, messages: NodeMessages, num_routes: int
) -> range:
    """Add routes between workers, within the limits of a connection and of a node's fabric."""
    time_per_byte = np.zeros(num_routes)
    remote = messages.select(messages.sender != messages.receiver)
    if context.inter_worker_link.uses_sockets:
        rates = list(map(context.peer_bandwidth, context.links.routes(remote, num_routes)[1]))
        np.maximum.at(time_per_byte, remote.group, remote.fraction / np.take(rates, remote.group))
    if context.workers_per_port > 1:
        time_per_byte = np.maximum(time_per_byte, 1 / context.fabric_bandwidth)
    with np.errstate(divide="ignore"):
        return links.add_routes(messages, num_routes, 1 / time_per_byte)


def message_latency(context: SimulationContext) -> Seconds:
    """Return the fixed latency of a message between workers, excluding per-hop latencies."""
    return get_link_fit(context.inter_worker_link, context.profile).transfer


class StepCounter:
    """Counts each worker's completed steps, so that others can wait for them.

    Fields:
        completed: The number of steps that each worker has completed.
        next_step: For each worker, the event that it completes another step.
    """

    def __init__(self, env: Clock, num_workers: int) -> None:
        self._env = env
        self.completed = [0] * num_workers
        self.next_step = [env.event() for _ in range(num_workers)]

    def finish(self, worker_index: int) -> None:
        """Record that a worker has completed a step."""
        self.completed[worker_index] += 1
        self.next_step[worker_index].succeed()
        self.next_step[worker_index] = self._env.event()

    def wait_for(self, peers: Sequence[int], steps: int) -> SimProcess:
        """Wait until some workers have completed `steps` steps."""
        for peer in peers:
            # A peer may be several steps behind, so one wake-up is not enough.
            while self.completed[peer] < steps:
                yield self.next_step[peer]


class BackgroundAverager:
    """The AD-PSGD exchanges, which run in the background and never block a step.

    Some workers initiate exchanges, and their neighbours serve them one at a time.

    Fields:
        versions: Updates of each worker's model, from its steps and from exchanges.
    """

    def __init__(self, simulation: WorkerSimulation, graph: NeighborLists) -> None:
        """Start the exchange processes."""
        env = simulation.env
        context = simulation.context
        self._locks = [simpy.Resource(env) for _ in graph]  # one exchange at a time
        self._counted_until: dict[int, Seconds] = {}  # for bytes in flight
        self._uncounted_bytes: dict[int, Bytes] = {}
        self.versions = [0] * len(graph)
        self._env = env
        self._context = context
        self._simulation = simulation
        averaging_time = context.memory_pass_time(_AXPY_PASSES)
        self._fixed_time = message_latency(context) + averaging_time
        self._current_routes = [0] * len(graph)  # of each worker's exchange
        partners = list_swap_partners(graph)
        pairs = [(initiator, peer) for initiator, peers in enumerate(partners) for peer in peers]
        messages = pair_messages(context, pairs).with_replies()
        routes = add_neighbor_routes(simulation.links, context, messages, len(pairs))
        self._routes = dict(zip(pairs, routes, strict=True))
        for worker_index, peers in enumerate(partners):
            if peers:
                rng = Random(f"{context.seed} {worker_index}")  # noqa: S311 - not cryptographic
                env.process(self._exchange_loop(worker_index, peers, rng))

    def _exchange_loop(self, worker_index: int, peers: Sequence[int], rng: Random) -> SimProcess:
        size = self._context.parameter_bytes
        while True:
            peer = rng.choice(peers)
            pair = worker_index, peer
            route = self._routes[pair]
            links = self._simulation.links
            with self._locks[worker_index].request() as own_lock:
                yield own_lock
                with self._locks[peer].request() as peer_lock:
                    yield peer_lock
                    for member in pair:
                        self._simulation.record_event("show", member)
                        self._counted_until[member] = self._env.now
                        self._uncounted_bytes[member] = size
                        self._current_routes[member] = route
                    start = self._env.now
                    yield links.start(route, size)
                    yield self._env.timeout(links.latency(route) + self._fixed_time)
                    self._simulation.record_event("swap", worker_index, target=peer)
            if log := self._simulation.log:
                log.add_message("send", worker_index, peer, size, start)
                log.add_message("send", peer, worker_index, size, start)
            for member in pair:
                self.versions[member] += 1
                self._record_bytes(
                    self._simulation.workers[member], self._uncounted_bytes.pop(member)
                )

    def count_in_flight(self, worker: SimulatedWorker) -> None:
        """Add the bytes sent so far in a worker's unfinished exchange to its traffic counters."""
        worker_index = worker.index
        now = self._env.now
        if worker_index not in self._uncounted_bytes:
            return
        elapsed_time = now - self._counted_until[worker_index]
        size = self._context.parameter_bytes
        route = self._current_routes[worker_index]
        idle_time = self._simulation.links.idle_time(route, size) + self._fixed_time
        # On shared links, less has left than the time would allow on idle ones.
        sent_bytes = self._uncounted_bytes[worker_index] - self._simulation.links.unsent(route)
        new_bytes = max(min(elapsed_time / idle_time * size, sent_bytes), 0.0)
        self._counted_until[worker_index] = now
        self._uncounted_bytes[worker_index] -= new_bytes
        self._record_bytes(worker, new_bytes)

    def _record_bytes(self, worker: SimulatedWorker, size: Bytes) -> None:
        worker.record_exchange(size)
        # The route has both directions, and both workers charge it.
        worker.sent_by_route[self._current_routes[worker.index]] += size / 2


def _ad_psgd_worker_loop(
    simulation: WorkerSimulation, averager: BackgroundAverager, worker: SimulatedWorker
) -> SimProcess:
    """Run a worker's steps, each of which updates its parameters immediately."""
    worker_index = worker.index
    while True:
        averager.count_in_flight(worker)
        simulation.end_period(worker)
        pulled_version = averager.versions[worker_index]
        simulation.record_event("pull", worker_index)
        yield worker.compute()
        worker.record_staleness(averager.versions[worker_index] - pulled_version)
        simulation.record_event("add", worker_index)
        averager.versions[worker_index] += 1
