"""Parameter servers in a run: ports that workers share, and a queue of updates.

Every server has an equal part of the parameters, so that all of them do the same at the
same time, and one queue stands for each. Where variables stay whole, the fullest server
is what workers wait for, and one queue stands for that one.

On a graph of links every worker has its own ways to all servers, and messages share
those; what a worker sends moves on all of them alike. So it is on a switch where few
nodes have a server, since workers beside one send less over the network.

Limits: workers on a node share its adapters as if each had its part of them. What a
worker sends leaves all of its nodes alike. Servers add compressed gradients in the time
of whole ones.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any, NamedTuple, Protocol

import simpy

from rehearsal.simulator.cost_models.formulas.servers import host_copy_time, summing_time
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.equal_flows import EqualFlows, Port
from rehearsal.simulator.engines.network.shared_routes import shared_routes
from rehearsal.simulator.lowering.formats import optimizer_bytes
from rehearsal.simulator.prediction.runs.node_messages import server_messages
from rehearsal.simulator.prediction.runs.node_ports import NodePorts
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Worker
from rehearsal.simulator.pricing import link_fits
from rehearsal.simulator.pricing.link_fits import link_fit
from rehearsal.simulator.pricing.servers import busy_servers, server_rate, variables
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Seconds

_PUSH, _PULL = 0, 1
_FEW = 16  # servers; beside one of more, a worker sends hardly less than others
# Of what gRPC takes between nodes; fitted on servers-resnet50-1024 of kungfu-v100.
_WITHIN_A_NODE = 0.3
_WORD = 4  # bytes of a parameter, or of a state, on a server


class Push(NamedTuple):
    """What a worker brings to servers.

    Fields:
        size: of all of it [B].
        product_time: that a server needs to make gradients of its part [s].
    """

    size: Bytes
    product_time: Seconds = 0.0


class Servers:
    """Servers of a run; see the module.

    Fields:
        version: updates that they have made [1].
        update_time: that a server needs for its part of one push [s].
    """

    def __init__(
        self,
        clock: Clock,
        setting: Setting,
        *,
        per_update: int = 1,
        has_optimizer: bool = True,
        push: Push | None = None,
    ) -> None:
        """Begin with idle servers.

        Args:
            clock: of the run.
            setting: what the run is of.
            per_update: gradients that are added before an update [1].
            has_optimizer: whether an update is the plan's optimizer's, else a sum.
            push: what workers bring; all gradients if left out.
        """
        self.version = 0
        self._flows, self._ways = _flows(clock, setting)
        self._push = push or Push(setting.gradient_bytes)
        self.update_time = self._push.product_time + update_time(
            setting, has_optimizer=has_optimizer
        )
        self._clock = clock
        self._setting = setting
        self._to_servers = latency(setting, setting.gradient_bytes)
        self._from_servers = latency(setting, setting.parameter_bytes)
        self._per_update = per_update
        self._added = 0
        self._free: Seconds = 0.0

    def pull(self, worker: Worker) -> Generator[simpy.Event, Any, int]:
        """Bring all parameters to a worker; the value is their version."""
        size, version = self._setting.parameter_bytes, self.version
        way = self._ways[worker.number]
        yield self._flows.start(way.pull, size)
        worker.received += size
        yield self._clock.timeout(self._from_servers + way.latency)
        return version

    def push(self, worker: Worker) -> Generator[simpy.Event, Any, int]:
        """Bring a worker's gradients to the servers, which apply them in their turn.

        The value is the version of the parameters to which they are applied.
        """
        yield from self.send(worker)
        return self.add()

    def send(self, worker: Worker) -> Generator[simpy.Event, Any, None]:
        """Bring a worker's gradients to the servers, and wait for its turn there."""
        size = self._push.size
        if time := self._setting.compression_time:
            yield self._clock.timeout(time)
        way = self._ways[worker.number]
        yield self._flows.start(way.push, size)
        worker.sent += size
        latency = self._to_servers + way.latency
        yield self._clock.timeout(self.turn(self.update_time) + latency)

    def turn(self, time: Seconds) -> Seconds:
        """Time until servers have done something more, after all that they have to do.

        Args:
            time: that it takes each of them [s].
        """
        now = self._clock.now
        self._free = max(self._free, now) + time
        return self._free - now

    def add(self) -> int:
        """Add a gradient that is there; the value is the version that it changes."""
        version = self.version
        self._added += 1
        if self._added == self._per_update:
            self._added = 0
            self.version += 1
        return version


class _Way(NamedTuple):
    """Between a worker and the servers: kinds of flows, and latency of links [s]."""

    push: int
    pull: int
    latency: Seconds


class _Carrier(Protocol):
    """What carries messages of some kinds."""

    def start(self, kind: int, size: Bytes, /) -> Any:
        """An event that triggers when a message of some bytes has arrived."""


def _flows(clock: Clock, setting: Setting) -> tuple[_Carrier, Sequence[_Way]]:
    """What carries messages to and from servers, and each worker's ways in it."""
    links, count = setting.links, setting.workers.count
    are_alike = not is_beside_few(setting)
    if links is None and are_alike:
        flows = EqualFlows(clock, ports(setting))
        return flows, [_Way(_PUSH, _PULL, 0.0)] * count
    pushes = server_messages(setting)
    if links is not None and links.is_switch and are_alike:
        first = pushes.of_first()
        _, (latency,) = links.routes(first, 1)
        flows = EqualFlows(clock, ports(setting))
        return flows, [_Way(_PUSH, _PULL, latency)] * count
    between = links or NodePorts(setting.outer.num_nodes, node_rate(setting))
    routes, latencies = between.routes(pushes.and_back(count), 2 * count)
    ways = [_Way(each, count + each, latencies[each]) for each in range(count)]
    return shared_routes(clock, routes, between.bandwidth), ways


def busy(setting: Setting) -> Count:
    """Servers that would be busy if all had as much as the fullest [1]."""
    count = setting.keys.servers or setting.outer.num_nodes
    if not setting.keys.whole_variables:
        return float(count)
    return busy_servers(variables(setting.step.job.model), count)


def update_time(setting: Setting, *, has_optimizer: bool) -> Seconds:
    """Time in which a server adds its part of a gradient to its parameters [s].

    It reads the gradient, and reads and writes parameters and the optimizer's states.
    """
    training = setting.plan.training
    kept = optimizer_bytes(training.optimizer, "fp32", training.history) / _WORD
    kept *= has_optimizer
    part = _WORD * setting.parameters / busy(setting)
    return summing_time(part, 2 + 2 * kept, memory_rate(setting))


def memory_rate(setting: Setting) -> BytesPerSecond:
    """Rate at which a server's host reads and writes what it adds [B/s]."""
    return server_rate(setting.keys.server_device, setting.profile)


def host_of(setting: Setting) -> Device | None:
    """Processor of a server's host, if the plan names it."""
    name = setting.keys.server_device
    return None if name is None else device(name)


def latency(setting: Setting, size: Bytes) -> Seconds:
    """Time of a worker's message beside its way through ports: copies, and latencies.

    Args:
        setting: of the run.
        size: of what all devices of a worker copy [B].
    """
    cluster, host = setting.outer, setting.profile.host
    own = size * setting.share
    devices = min(setting.cluster.devices_per_node, setting.workers.devices)
    copy = host_copy_time(own, min(devices, host.per_root), host.device, host.root)
    inside = link_fit(cluster.fabric, setting.profile).transfer
    if is_inside(setting):
        return copy + inside
    return copy + inside + link_fit(cluster.network, setting.profile).transfer


def is_inside(setting: Setting) -> bool:
    """Whether servers and workers are on one node."""
    return setting.outer.num_nodes == 1 and not setting.keys.dedicated_servers


def is_beside_few(setting: Setting) -> bool:
    """Whether workers with one of few servers on their node send less than others."""
    servers, nodes = setting.keys.servers, setting.outer.num_nodes
    return not setting.keys.dedicated_servers and (servers or nodes) < min(nodes, _FEW)


def ports(setting: Setting) -> list[Port]:
    """Ports between workers and servers, for pushes and pulls, if workers are alike.

    Each server gets 1/k of a message. A node's port carries the messages of a worker on
    it, and of those on other nodes a 1/k each if a server is on it too. What stays in a
    node is free, but that gRPC is as busy there as with some of it.
    """
    if is_inside(setting):
        rate = setting.profile.host.sum
        return [Port(rate, (1.0, 1.0), (0.0, 0.0))]
    node = node_rate(setting)
    nodes, part = setting.outer.num_nodes, 1 / busy(setting)
    span = setting.span
    if setting.keys.dedicated_servers:
        mean = (0.0, 0.0)
        return [
            Port(node, (part, 0.0), mean),
            Port(node, (0.0, part), mean),
            *(Port(node, each, mean) for each in ((1 / nodes, 0.0), (0.0, 1 / nodes))),
            *(Port(node, mean, one) for one in ((1 / span, 0.0), (0.0, 1 / span))),
        ]
    free = 1 - _WITHIN_A_NODE if setting.plan.has_grpc else 1.0
    away = 1 - free * part
    others = part * (1 - free / nodes)
    return [
        Port(node, (0.0, others), (away / span, 0.0)),
        Port(node, (others, 0.0), (0.0, away / span)),
        Port(node, (away / nodes, others), (0.0, 0.0)),
        Port(node, (others, away / nodes), (0.0, 0.0)),
    ]


def node_rate(setting: Setting) -> BytesPerSecond:
    """What all adapters of a node carry in one direction."""
    return link_fits.node_rate(setting.outer, setting.profile, is_collective=False)
