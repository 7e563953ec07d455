"""Run the plan's parameter servers for workers that push and pull at their own pace.

`timing/parameter_servers.py` says what each stage costs. Here the workers contend for the links,
and for one queue that represents all servers.

A gradient push or parameter pull progresses equally to all servers. Each worker's traffic is routed
separately on a network topology, and also if only a few nodes host a server, because workers on
those nodes send less over the network.

Limits: workers on one node get equal fractions of its NICs. A multi-node worker sends equally from
all its nodes. Beyond `_MAX_ROUTED_WORKERS` such workers on a non-blocking network, a push meets the
mean load of their own collectives, which can be a third off. Servers apply compressed gradients in
the same time as dense ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import simpy

from rehearsal.simulator.engines.clock import Callback, call_after, fire_now
from rehearsal.simulator.engines.network.flow_classes import ClassFlowSolver, SharedPort
from rehearsal.simulator.planning.specs.optimizer import UpdateRule
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.node_messages import server_messages
from rehearsal.simulator.prediction.workers.push_chunks import PushChunk
from rehearsal.simulator.prediction.workers.shared_links import SharedLinks
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_timeline import SERVERS
from rehearsal.units import Bytes, Count, Seconds

_PUSH = 0
_PULL = 1
_STEP = 2
_MAX_ROUTED_WORKERS = 64  # of several nodes; these take a second, and twice as many take five
_MAX_FEW_SERVERS = 16  # with more, a colocated server saves little traffic
_WHOLE = PushChunk()


class PushPayload(NamedTuple):
    """The data that a worker sends to the parameter servers for one update.

    Fields:
        gemm_time: Time that a server needs to compute its gradient shard from this data, if the
            worker does not send finished gradients.
    """

    size: Bytes
    gemm_time: Seconds = 0.0


class ServerSimulation:
    """The running parameter servers, which serve pulls and apply pushed gradients in order.

    A scheme that overlaps its exchange with the backward pass calls `transfer`, `apply` and
    `pull` for each `PushChunk`. The others `push` and `pull` everything at once.

    Fields:
        version: Number of updates so far.
        update_time: Time of the optimizer step, which the last push of an update pays.
    """

    def __init__(
        self,
        simulation: WorkerSimulation,
        *,
        pushes_per_update: Count = 1,
        has_optimizer: bool = True,
        payload: PushPayload | None = None,
    ) -> None:
        """Create idle servers.

        Args:
            pushes_per_update: Gradients that are accumulated for one update.
            has_optimizer: Whether an update runs the plan's optimizer, or only adds.
            payload: What workers push. Defaults to all gradients or parameter deltas.
        """
        env = simulation.env
        context = simulation.context
        servers = context.servers
        gradients = context.gradients
        if not has_optimizer:
            servers = replace(servers, optimizer_bytes=UpdateRule().bytes_accessed("fp32"))
        self.version = 0
        self.update_time = servers.optimizer_time(context.num_parameters)
        self._env = env
        self._log = simulation.log
        self._free_at: Seconds = 0.0
        self._servers = servers
        self._relative_times = context.relative_compute_times
        self._pull_bytes = context.parameter_bytes
        self._flows, self._routes = _build_flow_network(simulation)
        hop_latencies = {route.latency for route in self._routes}
        self._push_latency = {hops: servers.latency("push", hops) for hops in hop_latencies}
        self._pull_latency = {hops: servers.latency("pull", hops) for hops in hop_latencies}
        self._push_bytes, gemm_time = payload or PushPayload(context.push_bytes)
        gradient_bytes = gradients.num_elements * gradients.dtype_bytes
        self._sum_time = gemm_time + servers.sum_time(gradient_bytes, pushes_per_update)
        self._push_copy_time = context.compression_time + compute_copy_time(
            context, context.push_bytes
        )
        self._pull_copy_time = compute_copy_time(context, context.parameter_bytes)
        num_pairs = context.nodes_per_worker * servers.effective_servers
        self._max_rate = {hops: num_pairs * context.peer_bandwidth(hops) for hops in hop_latencies}
        self._pushes_per_update = pushes_per_update
        self._num_accumulated = 0
        self._num_applied: Counter[int] = Counter()  # by chunk
        self._last_push: dict[int, simpy.Event] = {}
        self._last_pull: dict[int, simpy.Event] = {}

    def pull(self, worker: SimulatedWorker, chunk: PushChunk = _WHOLE) -> simpy.Event:
        """Send parameters to a worker after its earlier pulls. The event gives their version."""
        size = chunk.pull_fraction * self._pull_bytes
        route = self._routes[worker.index]
        pulled = self._env.event()
        requested = self._env.now
        version = 0

        def start(_: Any) -> None:
            nonlocal version
            version = self.version  # later updates are not in these parameters
            self._send_flow(route.pull_flow, route.latency, size, copy_to_device)

        def copy_to_device(_: Any) -> None:
            worker.sent_by_route[route.pull] += size
            worker.bytes_received += size
            latency = chunk.num_buckets * self._pull_latency[route.latency]
            copy_time = chunk.pull_fraction * self._pull_copy_time
            self._env.call(copy_time + latency, partial(fire_now, pulled), version)
            if self._log:
                end = self._env.now + copy_time + latency
                self._log.add_chunk(("pull", SERVERS, worker.index), chunk, size, requested, end)

        call_after(self._last_pull.get(worker.index), start)
        self._last_pull[worker.index] = pulled
        return pulled

    def push(self, worker: SimulatedWorker) -> Generator[simpy.Event, Any, int]:
        """Send and apply a worker's gradients. Return the version they are applied to."""
        yield from self.send(worker)
        return self.apply_gradient()

    def send(self, worker: SimulatedWorker) -> SimProcess:
        """Send all of a worker's gradients, and wait until the servers have processed them."""
        yield self.transfer(worker, _WHOLE, self._env.now)
        yield self.apply(_WHOLE)

    def transfer(self, worker: SimulatedWorker, chunk: PushChunk, step_end: Seconds) -> simpy.Event:
        """Copy a chunk to the host once it is ready, and send it. Return the event of arrival."""
        size = chunk.push_fraction * self._push_bytes
        route = self._routes[worker.index]
        arrived = self._env.event()

        def start(_: Any) -> None:
            # A worker's pushes use the same connections, so each waits for the one before it.
            previous = self._last_push.get(worker.index)
            self._last_push[worker.index] = arrived
            call_after(
                previous, lambda _: self._send_flow(route.push_flow, route.latency, size, finish)
            )

        def finish(_: Any) -> None:
            worker.sent_by_route[route.push] += size
            worker.bytes_sent += size
            if self._log:
                end = self._env.now
                self._log.add_chunk(("push", worker.index, SERVERS), chunk, size, ready, end)
            fire_now(arrived)

        lead_time = chunk.lead_time * self._relative_times[worker.index]
        ready = step_end - lead_time
        wait_time = max(ready - self._env.now, 0.0)
        latency = chunk.num_buckets * self._push_latency[route.latency]
        self._env.call(
            wait_time + chunk.push_fraction * self._push_copy_time + latency, start, None
        )
        return arrived

    def apply(self, chunk: PushChunk) -> simpy.Event:
        """Add a chunk that has arrived to its update, and return the event that this is done."""
        self._num_applied[chunk.position] += 1
        ends_update = self._num_applied[chunk.position] % self._pushes_per_update == 0
        time = chunk.push_fraction * (self._sum_time + ends_update * self.update_time)
        return self.run_task(time)

    def run_task(self, duration: Seconds) -> simpy.Event:
        """Queue a task behind the servers' other ones, and return the event that it is done."""
        now = self._env.now
        start = max(self._free_at, now)
        self._free_at = start + duration
        if self._log:
            self._log.add_server_work(start, self._free_at)
        return self._env.timeout(self._free_at - now)

    def _send_flow(self, flow: int, latency: Seconds, size: Bytes, on_arrival: Callback) -> None:
        """Start a push or pull, which is no faster than its connections to all servers."""
        if min_time := size / self._max_rate[latency]:
            on_arrival = partial(call_after, self._env.timeout(min_time), on_arrival)
        self._flows.send(flow, self._servers.link_slowdown * size, on_arrival)

    def apply_gradient(self) -> int:
        """Count a push whose chunks are all applied, and return the version that it updates."""
        version = self.version
        self._num_accumulated += 1
        if self._num_accumulated == self._pushes_per_update:
            self._num_accumulated = 0
            self.version += 1
        return version


class _ServerRoute(NamedTuple):
    """The way between one worker and the servers.

    Fields:
        push, pull: Its routes in `SharedLinks`.
        push_flow, pull_flow: The same, or the flow classes that stand for all workers' routes.
    """

    push: int
    pull: int
    push_flow: int
    pull_flow: int
    latency: Seconds


def _build_flow_network(
    simulation: WorkerSimulation,
) -> tuple[ClassFlowSolver | SharedLinks, Sequence[_ServerRoute]]:
    """Build the network between workers and servers, and each worker's route in it."""
    context = simulation.context
    links = context.node_links
    num_workers = context.num_workers
    num_nodes = context.inter_worker_cluster.num_nodes
    # If only a few worker nodes host a server, their workers send less over the network.
    has_few_servers = len(context.servers.shard_fractions) < min(num_nodes, _MAX_FEW_SERVERS)
    is_symmetric = context.sync.dedicated_servers or not has_few_servers
    if context.step_messages is not None:  # the flows of a class cannot be cancelled
        may_cancel = "backup_portions" in context.sync.spec.keys
        is_symmetric &= num_workers > _MAX_ROUTED_WORKERS and not may_cancel
    is_non_blocking = links is None or links.is_non_blocking
    has_classes = not context.servers.is_remote or (is_symmetric and is_non_blocking)
    if has_classes and links is None:  # nobody reads the account of a switch
        routes = [_ServerRoute(_PUSH, _PULL, _PUSH, _PULL, 0.0)] * num_workers
        return _build_class_solver(simulation), routes
    messages = server_messages(context)
    pushes = simulation.links.add_routes(messages, num_workers)
    pulls = simulation.links.add_routes(messages.replies, num_workers)
    pairs = zip(pushes, pulls, strict=True)
    if not has_classes:
        return simulation.links, [
            _ServerRoute(*pair, *pair, simulation.links.latency(pair[0])) for pair in pairs
        ]
    # Only the ports can saturate, so one route suffices, for its latency.
    _, (latency,) = context.links.routes(messages.select(messages.group == 0), 1)
    routes = [_ServerRoute(*pair, _PUSH, _PULL, latency) for pair in pairs]
    return _build_class_solver(simulation), routes


def _build_class_solver(simulation: WorkerSimulation) -> ClassFlowSolver:
    """Return the ports that the pushes, pulls and own collectives of symmetric workers share."""
    context = simulation.context
    servers = simulation.context.servers
    if not servers.is_remote:
        return ClassFlowSolver(
            simulation.env, [SharedPort(context.profile.host.sum, (1, 1), (0, 0))]
        )
    loads = servers.port_loads(context.nodes_per_worker)
    ports = [SharedPort(context.node_bandwidth, *load) for load in loads]
    if context.step_messages is None:
        return ClassFlowSolver(simulation.env, ports)
    # The steps load the workers' ports evenly. The first two ports are those of dedicated servers.
    shares = [1 / context.cluster.num_nodes] * 4
    if servers.is_dedicated:
        shares = [0.0, 0.0, *shares]
    ports = [
        SharedPort(rate, (*per_flow, share), (*per_class, 0.0))
        for (rate, per_flow, per_class), share in zip(ports, shares, strict=True)
    ]
    step_bytes = max(float(context.step_messages.fraction.sum()) / context.num_workers, 1.0)
    pace = SharedPort(step_bytes / context.step_time, (0, 0, 0), (0, 0, 1))
    solver = ClassFlowSolver(simulation.env, [*ports, pace])
    for worker in simulation.workers:
        worker.send_steps = lambda steps: solver.start(_STEP, steps * step_bytes)
    return solver


def compute_copy_time(context: SimulationContext, size: Bytes) -> Seconds:
    """Return the time in which a worker's devices copy equal parts of a message over PCIe."""
    num_devices = context.workers.devices_per_worker
    return context.servers.copy_time(
        size / num_devices, min(context.cluster.gpus_per_node, num_devices)
    )
