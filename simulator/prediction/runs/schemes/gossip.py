"""Gossip: workers exchange parameters with neighbours, and nobody waits for all.

    d-psgd:  step; send x to all neighbours, receive theirs, x = mean of these
    sgp:     step; send half of x to one, add what another has sent
             with prefetch, both begin with the step: the gradient is added at its end
    ad-psgd: beside the steps, again and again: swap copies c of x with one neighbour,
             then x += (theirs - c) / 2, which keeps the updates made meanwhile

Source: Lian et al., arXiv:1705.09056 and arXiv:1710.06952; Assran et al.,
arXiv:1811.10792, and its authors' code; BaguaSys/bagua, `async_model_average`, for
averaging copies while training goes on.

On a graph of links all that a worker receives in an exchange moves alike, on the ways
between its node and its neighbours'.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, ClassVar

import simpy
from typing_extensions import override

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.runs.neighbor_links import NeighborLinks
from rehearsal.simulator.prediction.runs.neighbors import Graph, gossip_rounds, neighbors_of
from rehearsal.simulator.prediction.runs.node_messages import neighbor_messages, pair_messages
from rehearsal.simulator.prediction.runs.run import Process, Run
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.servers import node_rate
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.transfers import Transfer, received_rate, time_alone
from rehearsal.simulator.prediction.runs.worker import Pace, Worker
from rehearsal.simulator.pricing.link_fits import adapter_rate, connection_rate, link_fit
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.runs.neighbor_links import NeighborLinks

_MEAN = 3  # reads of two models, a write


def gossip_graph(setting: Setting) -> Graph:
    """To whom each worker sends."""
    return neighbors_of(setting.keys.neighbors, setting.workers.count, setting.seed)


class Gossip(Scheme):
    """Workers that exchange parameters with neighbours."""

    has_optimizer: ClassVar[bool] = True

    def __init__(self, setting: Setting) -> None:
        """Read who exchanges with whom."""
        super().__init__(setting)
        self._kind = setting.keys.exchange
        self._is_early = setting.keys.prefetch > 0
        self._graph = gossip_graph(setting)
        self.neighbors = self._graph
        self.steps_per_update = 1.0
        copies = 2 if self._kind == "ad-psgd" else 1  # received, and the one being sent
        self.device_bytes: Bytes = copies * setting.parameter_bytes * setting.share

    @override
    def simulate(self) -> Run:
        """Let workers work until the rate of each is known."""
        run = Run(self._setting, 1)
        if self._kind == "ad-psgd":
            beside = Beside(run, self._setting, self._graph)
            run.go(partial(_step_beside, run, beside), is_spread=True)
            return run
        rounds = gossip_rounds(self._kind, self._graph)
        done = Steps(run.clock, self._setting.workers.count)
        exchanges = Exchanges(run.clock, self._setting, rounds)
        run.go(partial(self._work, run, done, exchanges), is_spread=False)
        return run

    @override
    def transfers(self, paces: Sequence[Pace]) -> Sequence[Transfer]:
        """Parameters that a worker sends to its neighbours."""
        return neighbor_transfers(self._setting, "send", paces)

    @override
    def _ledger(self) -> Iterator[LedgerRow]:
        if len(self._graph) > 1:
            sends = sum(map(len, gossip_rounds(self._kind, self._graph)[0]))
            size = sends * self._setting.parameter_bytes
            yield LedgerRow("send", "data", size, sends)

    def _work(self, run: Run, done: Steps, exchanges: Exchanges, worker: Worker) -> Process:
        setting, number, rounds = self._setting, worker.number, exchanges.rounds
        while True:
            run.lap(worker)
            computed = worker.compute()
            if not self._is_early:
                yield computed
            run.note("push", number)
            done.finish(number)
            turn = (worker.steps - 1) % len(rounds)
            since = run.clock.now
            for other in rounds[turn][number]:
                while done.of(other) < worker.steps:
                    yield done.next(other)
            if not self._is_early:
                worker.waited(since)
            received = len(rounds[turn][number])
            yield from exchanges.receive(turn, number)
            yield computed
            yield run.clock.timeout(setting.passes_time(1 + received))
            run.note("mix", number)
            worker.exchanged(received * setting.parameter_bytes)
            worker.applied(0)


class Exchanges:
    """Parameters on their way between neighbours.

    Fields:
        rounds: from whom each worker receives, in rounds that repeat.
    """

    def __init__(self, clock: Clock, setting: Setting, rounds: Sequence[Graph]) -> None:
        """Price all rounds, or find their ways over the plan's links."""
        self.rounds = rounds
        self._clock, self._setting = clock, setting
        self._links: NeighborLinks | None = None
        if setting.links is None:
            self._times = [_exchange_times(setting, each) for each in rounds]
            return
        senders = [others for each in rounds for others in each]
        messages = neighbor_messages(setting, senders)
        self._links = NeighborLinks(clock, setting.links, messages, len(senders))

    def receive(self, turn: int, number: int) -> Process:
        """Bring a worker the parameters of a round.

        Args:
            turn: which round.
            number: of the worker.
        """
        if self._links is None:
            yield self._clock.timeout(self._times[turn][number])
            return
        setting = self._setting
        group = turn * setting.workers.count + number
        size = len(self.rounds[turn][number]) * setting.parameter_bytes
        yield self._links.start(group, size)
        yield self._clock.timeout(self._links.latencies[group] + transfer(setting))


def neighbor_transfers(setting: Setting, op: Pattern, paces: Sequence[Pace]) -> Sequence[Transfer]:
    """Parameters that go from one worker to a neighbour."""
    if len(paces) == 1:
        return ()
    # On idle links a message has the port of its node to itself.
    size, time = setting.parameter_bytes, message_time(setting, 1 / setting.per_node)
    if setting.outer.num_nodes == 1:
        time = message_time(setting)
    if setting.links is not None:
        rounds = [[others[:1] for others in gossip_graph(setting)]]
        time = time_alone(
            setting, lambda run, to: Exchanges(run.clock, setting, rounds).receive(0, to.number)
        )
    return (Transfer("parameter", op, 2, size, received_rate(paces, size), time),)


def _exchange_times(setting: Setting, senders: Graph) -> list[Seconds]:
    """Time until each worker has the parameters of all that send to it [s].

    The ports of both sides are shared by all that they send, or receive, at once. Of
    workers that share a node, only those with neighbours elsewhere use its adapters.
    """
    per_node = 1 if setting.outer.num_nodes == 1 else setting.per_node
    pairs = [(other, to) for to, others in enumerate(senders) for other in others]
    sent = Counter(other for other, _ in pairs)
    nodes = [(other // per_node, to // per_node) for other, to in pairs]
    leaving = Counter(a for a, b in nodes if a != b)
    coming = Counter(b for a, b in nodes if a != b)
    times = []
    for number, mine in enumerate(senders):
        most = max([len(mine), *(sent[other] for other in mine)])
        if per_node == 1 or not mine:
            times.append(message_time(setting, most) if mine else 0.0)
            continue
        here = number // per_node
        away = {other // per_node for other in mine} - {here}
        passing = max([max(leaving[node], coming[here]) for node in away], default=0)
        inside = most / adapter_rate(setting.outer.fabric, setting.profile)
        alone = 1 / _connection(setting) if away else 0.0
        slowest = max(inside, passing / node_rate(setting), alone)
        times.append(slowest * setting.parameter_bytes + transfer(setting))
    return times


def message_time(setting: Setting, beside: Count = 1.0) -> Seconds:
    """Time of a worker's parameters on their way to another [s].

    Args:
        setting: what the run is of.
        beside: such messages that share a port [1].
    """
    port = port_rate(setting) / setting.per_node
    slowest = max(beside / port, 1 / _connection(setting))
    return slowest * setting.parameter_bytes + transfer(setting)


def _connection(setting: Setting) -> BytesPerSecond:
    """What a worker's nodes send to one other worker, each over a connection [B/s]."""
    cluster = setting.outer
    link = cluster.fabric if cluster.num_nodes == 1 else cluster.network
    return connection_rate(link, setting.profile) * setting.span


def port_rate(setting: Setting) -> BytesPerSecond:
    """What a worker's nodes, or on a single node its devices, send at once [B/s]."""
    if setting.outer.num_nodes == 1:
        return adapter_rate(setting.outer.fabric, setting.profile)
    return node_rate(setting) * setting.span


def transfer(setting: Setting) -> Seconds:
    """Latency of a message, that of links on a graph apart [s]."""
    cluster = setting.outer
    link = cluster.fabric if cluster.num_nodes == 1 else cluster.network
    return link_fit(link, setting.profile).transfer


class Steps:
    """Steps that workers have finished, for those that wait for one of them."""

    def __init__(self, clock: Clock, count: int) -> None:
        """Begin with no step done."""
        self._clock = clock
        self._done = [0] * count
        self._next = [clock.event() for _ in range(count)]

    def finish(self, number: int) -> None:
        """Note that a worker has finished a step."""
        self._done[number] += 1
        event, self._next[number] = self._next[number], self._clock.event()
        event.succeed()

    def of(self, number: int) -> int:
        """Steps that a worker has finished [1]."""
        return self._done[number]

    def next(self, number: int) -> simpy.Event:
        """Event that a worker has finished one more."""
        return self._next[number]


class Beside:
    """Exchanges that go on beside the steps.

    Workers with odd numbers ask neighbours with even ones, which answer one after the
    other, so that nobody waits in a circle. Steps never wait for an exchange.

    Fields:
        versions: updates that each model has seen, of its own and by exchanges [1].
    """

    def __init__(self, run: Run, setting: Setting, graph: Graph) -> None:
        """Begin all exchanges."""
        clock = run.clock
        self._busy = [simpy.Resource(clock) for _ in graph]  # one exchange at a time
        self._counted: dict[int, Seconds] = {}  # until when bytes in flight are counted
        self._left: dict[int, Bytes] = {}  # of them, not counted yet
        self.versions = [0] * len(graph)
        self._clock, self._setting, self._run = clock, setting, run
        self._mean = setting.passes_time(_MEAN)
        self._time = message_time(setting) + self._mean
        self._workers = run.workers
        asked = {
            number: [other for other in graph[number] if other % 2 == 0]
            for number in range(1, len(graph), 2)
        }
        pairs = [(one, other) for one, others in asked.items() for other in others]
        self._groups = {pair: group for group, pair in enumerate(pairs)}
        self._links: NeighborLinks | None = None
        if setting.links is not None and pairs:
            messages = pair_messages(setting, pairs)
            self._links = NeighborLinks(clock, setting.links, messages, len(pairs))
        for number, others in asked.items():
            if others:
                rng = Random(f"{setting.seed} {number}")  # noqa: S311 - no secret
                clock.process(self._exchange(number, others, rng))

    def _swap(self, pair: tuple[int, int]) -> Process:
        """Bring both of a pair the other's parameters, and let them take the mean."""
        if self._links is None:
            yield self._clock.timeout(self._time)
            return
        setting, group = self._setting, self._groups[pair]
        yield self._links.start(group, setting.parameter_bytes)
        latency = self._links.latencies[group] + transfer(setting)
        yield self._clock.timeout(latency + self._mean)

    def _exchange(self, number: int, others: list[int], rng: Random) -> Process:
        while True:
            other = rng.choice(others)
            pair = number, other
            with self._busy[number].request() as mine:
                yield mine
                with self._busy[other].request() as theirs:
                    yield theirs
                    for one in pair:
                        self._run.note("show", one)
                        self._counted[one] = self._clock.now
                        self._left[one] = self._setting.parameter_bytes
                    yield from self._swap(pair)
                    self._run.note("swap", number, other=other)
            for one in pair:
                self.versions[one] += 1
                self._workers[one].exchanged(self._left.pop(one))

    def count_in_flight(self, worker: Worker) -> None:
        """Count the bytes that have moved so far: an exchange may outlast the run."""
        number, now = worker.number, self._clock.now
        if number not in self._left or not self._time:
            return
        part = (now - self._counted[number]) / self._time
        moved = min(part * self._setting.parameter_bytes, self._left[number])
        self._counted[number] = now
        self._left[number] -= moved
        worker.exchanged(moved)


def _step_beside(run: Run, beside: Beside, worker: Worker) -> Process:
    """A worker's steps, each of which updates its parameters at once."""
    number = worker.number
    while True:
        beside.count_in_flight(worker)
        run.lap(worker)
        read = beside.versions[number]
        run.note("pull", number)
        yield worker.compute()
        worker.applied(beside.versions[number] - read)
        run.note("add", number)
        beside.versions[number] += 1
