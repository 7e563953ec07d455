"""Simulated parameter servers: shared network ports and a queue of updates.

Servers hold equal shards of the parameters and act in lockstep, so one queue represents them all.
With `whole_variables`, shards differ, and it represents the server with the largest.

A gradient push or parameter pull progresses equally to all servers. Each worker's traffic is routed
separately on a network topology, and also if only a few nodes host a server, because workers on
those nodes send less over the network.

Limits: workers on one node get equal fractions of its NICs. A multi-node worker sends equally from
all its nodes. Servers apply compressed gradients in the same time as dense ones.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any, NamedTuple, Protocol

import simpy

from rehearsal.simulator.cost_models.formulas.parameter_server import (
    host_copy_time,
    host_reduce_time,
)
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fixed_route_solvers import build_shared_routes
from rehearsal.simulator.engines.network.flow_classes import ClassFlowSolver, SharedPort
from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.prediction.runs.node_links import NodePorts
from rehearsal.simulator.prediction.runs.node_messages import server_messages
from rehearsal.simulator.prediction.runs.run_simulation import SerialQueue
from rehearsal.simulator.prediction.runs.worker import SimulatedWorker
from rehearsal.simulator.pricing.link_calibration import get_link_fit
from rehearsal.simulator.pricing.parameter_servers import (
    effective_num_servers,
    server_reduce_bandwidth,
    variable_sizes,
)
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Seconds

_PUSH, _PULL = 0, 1
_MAX_FEW_SERVERS = 16  # with more, a colocated server saves little traffic
# Relative to gRPC between nodes. Fitted on servers-resnet50-1024 of kungfu-v100.
_GRPC_INTRA_NODE_COST = 0.3
_FP32_BYTES = 4  # servers keep parameters and optimizer state in fp32


class PushPayload(NamedTuple):
    """The data that a worker sends to the parameter servers for one update.

    Fields:
        gemm_time: Time that a server needs to compute its gradient shard from this data, if the
            worker does not send finished gradients.
    """

    size: Bytes
    gemm_time: Seconds = 0.0


class ParameterServers:
    """The simulated parameter servers, which serve pulls and apply pushed gradients in order.

    Fields:
        version: Number of updates so far.
        update_time: Time that a server needs for its shard of one push.
        queue: The updates and other tasks that wait for the servers.
    """

    def __init__(
        self,
        env: Clock,
        context: RunContext,
        *,
        pushes_per_update: int = 1,
        has_optimizer: bool = True,
        payload: PushPayload | None = None,
    ) -> None:
        """Create idle servers.

        Args:
            pushes_per_update: Gradients that are accumulated for one update.
            has_optimizer: Whether an update runs the plan's optimizer, or only adds.
            payload: What workers push. Defaults to all gradients or parameter deltas.
        """
        self.version = 0
        self._flows, self._routes = _build_flow_network(env, context)
        self._payload = payload or PushPayload(context.push_bytes)
        self.update_time = self._payload.gemm_time + server_update_time(
            context, has_optimizer=has_optimizer
        )
        self._env = env
        self._context = context
        self._connection_rate = context.peer_bandwidth * effective_server_count(context)
        self._push_latency = message_overhead(context, context.push_bytes)
        self._pull_latency = message_overhead(context, context.parameter_bytes)
        self._pushes_per_update = pushes_per_update
        self._num_accumulated = 0
        self._last_push: dict[int, simpy.Event] = {}
        self.queue = SerialQueue(env)

    def pull(self, worker: SimulatedWorker) -> Generator[simpy.Event, Any, int]:
        """Send all parameters to a worker, and return their version."""
        # Read the version before the transfer: later updates are not in these parameters.
        size, version = self._context.parameter_bytes, self.version
        route = self._routes[worker.index]
        yield self._transfer(route.pull_flow, size)
        worker.bytes_received += size
        yield self._env.timeout(self._pull_latency + route.latency)
        return version

    def push(self, worker: SimulatedWorker) -> Generator[simpy.Event, Any, int]:
        """Send and apply a worker's gradients. Return the version they are applied to."""
        yield from self.send(worker)
        return self.apply_gradient()

    def send(self, worker: SimulatedWorker) -> Generator[simpy.Event, Any, None]:
        """Send a worker's gradients, and wait until the servers have processed them."""
        size = self._payload.size
        if time := self._context.compression_time:
            yield self._env.timeout(time)
        route = self._routes[worker.index]
        # A worker's pushes use the same connections, so each waits for the one before it.
        while (previous := self._last_push.get(worker.index)) and not previous.processed:
            yield previous
        self._last_push[worker.index] = self._transfer(route.push_flow, size)
        yield self._last_push[worker.index]
        worker.bytes_sent += size
        latency = self._push_latency + route.latency
        yield self._env.timeout(self.queue.enqueue(self.update_time) + latency)

    def _transfer(self, flow: int, size: Bytes) -> simpy.Event:
        """Start a push or pull, which is no faster than its connections to all servers."""
        arrived: simpy.Event = self._flows.start(flow, size)
        min_time = size / self._connection_rate
        return arrived & self._env.timeout(min_time) if min_time else arrived

    def apply_gradient(self) -> int:
        """Accumulate a received gradient, and return the version that it updates."""
        version = self.version
        self._num_accumulated += 1
        if self._num_accumulated == self._pushes_per_update:
            self._num_accumulated = 0
            self.version += 1
        return version


class _ServerRoute(NamedTuple):
    """The flow indices and the link latency between one worker and the servers."""

    push_flow: int
    pull_flow: int
    latency: Seconds


class _FlowNetwork(Protocol):
    """A simulated network in which concurrent pushes and pulls share bandwidth."""

    def start(self, kind: int, size: Bytes, /) -> Any:
        """Start a message and return the event of its arrival."""


def _build_flow_network(
    env: Clock, context: RunContext
) -> tuple[_FlowNetwork, Sequence[_ServerRoute]]:
    """Build the network between workers and servers, and each worker's route in it."""
    links, num_workers = context.node_links, context.num_workers
    num_nodes = context.inter_worker_cluster.num_nodes
    # If only a few worker nodes host a server, their workers send less over the network.
    has_few_servers = (context.sync.servers or num_nodes) < min(num_nodes, _MAX_FEW_SERVERS)
    is_symmetric = context.sync.dedicated_servers or not has_few_servers
    if is_symmetric and (links is None or links.is_non_blocking):
        # Only the ports can saturate, so one route suffices, for its latency.
        latency = 0.0
        if links is not None:
            _, (latency,) = links.routes(server_messages(context).first_group(), 1)
        flows = ClassFlowSolver(env, build_shared_ports(context))
        return flows, [_ServerRoute(_PUSH, _PULL, latency)] * num_workers
    network = links or NodePorts(num_nodes, context.node_bandwidth)
    messages = server_messages(context).with_replies(num_workers)
    routes, latencies = network.routes(messages, 2 * num_workers)
    worker_routes = [
        _ServerRoute(worker_index, num_workers + worker_index, latencies[worker_index])
        for worker_index in range(num_workers)
    ]
    return build_shared_routes(env, routes, network.bandwidth), worker_routes


def effective_server_count(context: RunContext) -> Count:
    """Return the total parameter count divided by that of the largest server shard."""
    num_servers = context.sync.servers or context.inter_worker_cluster.num_nodes
    if not context.sync.whole_variables:
        return float(num_servers)
    return effective_num_servers(variable_sizes(context.median_step.job.model), num_servers)


def server_update_time(context: RunContext, *, has_optimizer: bool) -> Seconds:
    """Return the time in which a server applies its shard of a gradient.

    The server reads the gradient, and reads and writes parameters and optimizer state.
    """
    num_states = context.plan.optimizer.rule.state_bytes("fp32") / _FP32_BYTES
    num_states *= has_optimizer
    shard_bytes = _FP32_BYTES * context.num_parameters / effective_server_count(context)
    return host_reduce_time(shard_bytes, 2 + 2 * num_states, server_memory_rate(context))


def server_memory_rate(context: RunContext) -> BytesPerSecond:
    """Return the memory bandwidth with which a server applies updates."""
    return server_reduce_bandwidth(context.sync.server_device, context.profile)


def message_overhead(context: RunContext, size: Bytes) -> Seconds:
    """Return the host copy time and latencies of a worker's message of `size` bytes."""
    cluster, host = context.inter_worker_cluster, context.profile.host
    device_bytes = size * context.shard_fraction
    num_devices = min(context.cluster.devices_per_node, context.workers.devices_per_worker)
    devices_per_root = min(num_devices, host.per_root)
    copy_time = host_copy_time(device_bytes, devices_per_root, host.device, host.root)
    fabric_latency = get_link_fit(cluster.fabric, context.profile).transfer
    if is_single_node(context):
        return copy_time + fabric_latency
    return copy_time + fabric_latency + get_link_fit(cluster.network, context.profile).transfer


def is_single_node(context: RunContext) -> bool:
    """Return whether all servers and workers are on one node."""
    return context.inter_worker_cluster.num_nodes == 1 and not context.sync.dedicated_servers


def build_shared_ports(context: RunContext) -> list[SharedPort]:
    """Return the ports that the pushes and pulls of symmetric workers share.

    Each of k servers gets 1/k of a message. A node's port carries its own worker's messages and, if
    it hosts a server, 1/k of every remote worker's. Traffic within a node is free, except that gRPC
    still pays a fraction of its cost.
    """
    if is_single_node(context):
        rate = context.profile.host.sum
        return [SharedPort(rate, (1.0, 1.0), (0.0, 0.0))]
    port_rate = context.node_bandwidth
    num_nodes = context.inter_worker_cluster.num_nodes
    shard_fraction = 1 / effective_server_count(context)
    nodes_per_worker = context.nodes_per_worker
    if context.sync.dedicated_servers:
        no_load = (0.0, 0.0)
        return [
            SharedPort(port_rate, (shard_fraction, 0.0), no_load),
            SharedPort(port_rate, (0.0, shard_fraction), no_load),
            SharedPort(port_rate, (1 / num_nodes, 0.0), no_load),
            SharedPort(port_rate, (0.0, 1 / num_nodes), no_load),
            SharedPort(port_rate, no_load, (1 / nodes_per_worker, 0.0)),
            SharedPort(port_rate, no_load, (0.0, 1 / nodes_per_worker)),
        ]
    local_saving = 1 - _GRPC_INTRA_NODE_COST if context.plan.source.has_grpc else 1.0
    remote_fraction = 1 - local_saving * shard_fraction
    incoming_fraction = shard_fraction * (1 - local_saving / num_nodes)
    return [
        SharedPort(port_rate, (0.0, incoming_fraction), (remote_fraction / nodes_per_worker, 0.0)),
        SharedPort(port_rate, (incoming_fraction, 0.0), (0.0, remote_fraction / nodes_per_worker)),
        SharedPort(port_rate, (remote_fraction / num_nodes, incoming_fraction), (0.0, 0.0)),
        SharedPort(port_rate, (incoming_fraction, remote_fraction / num_nodes), (0.0, 0.0)),
    ]
