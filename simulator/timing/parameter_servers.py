"""The parameter servers of every scheme: their shards, network ports, sums and optimizer step.

Each server holds a shard of the parameters and of the optimizer state in host memory. A worker
pushes one gradient bucket at a time. Once the pushes of an update have arrived, the servers sum
them and take one optimizer step on that bucket, which workers then pull while they push the next.

`server_exchange.py` times these stages as the ops of a synchronous step, and
`prediction/workers/server_simulation.py` runs them for workers that do not step together.

Limits: a worker copies and sends its next bucket only after the servers have acknowledged the
last one. The servers act in lockstep, at the pace of the one with the largest shard.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

from rehearsal.models.model import Model
from rehearsal.simulator.formulas.parameter_server import host_copy_time
from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.network.worker_layout import place_servers
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.effective_link_rates import get_link_fit, nic_bandwidth
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

# The cost of a byte for a server on the same node, relative to a remote one. Fitted on
# servers-resnet50-1024 of kungfu-v100.
_GRPC_LOOPBACK_COST = 0.3


class PortLoad(NamedTuple):
    """The fractions of a push and of a pull that cross one direction of a node's NICs.

    Fields:
        per_worker: For every worker that is pushing or pulling.
        own: In addition, for the worker on that node.
    """

    per_worker: tuple[Ratio, Ratio]
    own: tuple[Ratio, Ratio] = (0.0, 0.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class ParameterServers:
    """The parameter servers of a plan.

    Fields:
        cluster: The nodes and links over which workers reach the servers.
        shard_fractions: Fraction of all parameters on each server.
        is_dedicated: Whether the servers have their own hosts.
        memory_bandwidth: The rate at which a server reads and writes its memory.
        optimizer_bytes: Bytes that an optimizer step reads and writes per parameter.
        link_slowdown: Factor on the time on links, as gRPC also serializes what stays on a node.
    """

    cluster: Cluster
    profile: Profile
    shard_fractions: tuple[Ratio, ...]
    is_dedicated: bool
    memory_bandwidth: BytesPerSecond
    optimizer_bytes: Bytes
    link_slowdown: Ratio

    @property
    def effective_servers(self) -> Count:
        """All parameters divided by the largest shard, or the number of equal servers."""
        return 1 / max(self.shard_fractions)

    @property
    def nodes(self) -> list[int]:
        """The node of each server."""
        num_servers = len(self.shard_fractions)
        num_nodes = self.cluster.num_nodes
        return place_servers(num_servers, num_nodes, is_dedicated=self.is_dedicated)

    @property
    def is_remote(self) -> bool:
        """Whether gradients must leave their node to reach the servers."""
        return self.cluster.num_nodes > 1 or self.is_dedicated

    def latency(self, pattern: str, route_latency: Seconds = 0.0) -> Seconds:
        """Return the latency of one `push` or `pull`, given that of its route on a graph."""
        if self.is_remote:
            route_latency += get_link_fit(self.cluster.network, self.profile).transfer
        copy_latency = get_link_fit(self.cluster.fabric, self.profile).transfer
        return copy_latency + count_trips(pattern) * route_latency

    def copy_time(self, size: Bytes, num_devices: Count) -> Seconds:
        """Return the time in which a node's devices copy `size` bytes each to or from the host."""
        host = self.profile.host
        fabric = self.cluster.fabric
        is_over_tcp = fabric.name == "loopback" and not self.cluster.device.is_cpu
        rate = nic_bandwidth(fabric, self.profile) if is_over_tcp else host.device
        return host_copy_time(size, min(num_devices, host.per_root), rate, host.root)

    def memory_time(self, size: Bytes) -> Seconds:
        """Return the time in which the servers together read or write `size` bytes."""
        return size / self.effective_servers / self.memory_bandwidth

    def sum_time(self, gradient_bytes: Bytes, pushes_per_update: Count) -> Seconds:
        """Return the time to add one push to an update. The optimizer reads a lone push itself."""
        return self.memory_time(gradient_bytes) if pushes_per_update > 1 else 0.0

    def optimizer_time(self, num_parameters: Count) -> Seconds:
        """Return the time of one optimizer step on `num_parameters` of the model's parameters."""
        return self.memory_time(self.optimizer_bytes * num_parameters)

    def port_loads(self, nodes_per_worker: Count = 1) -> list[PortLoad]:
        """Return the load on each kind of port of a non-blocking network, in each direction.

        Each of k servers gets 1/k of a message. A node's port carries its own worker's messages
        and, if it hosts a server, 1/k of every remote worker's.
        """
        num_nodes = self.cluster.num_nodes
        shard = 1 / self.effective_servers
        if self.is_dedicated:
            return [
                PortLoad((shard, 0.0)),
                PortLoad((0.0, shard)),
                PortLoad((1 / num_nodes, 0.0)),
                PortLoad((0.0, 1 / num_nodes)),
                PortLoad((0.0, 0.0), (1 / nodes_per_worker, 0.0)),
                PortLoad((0.0, 0.0), (0.0, 1 / nodes_per_worker)),
            ]
        served = shard * (1 - 1 / num_nodes)
        remote = 1 - shard
        return [
            PortLoad((0.0, served), (remote / nodes_per_worker, 0.0)),
            PortLoad((served, 0.0), (0.0, remote / nodes_per_worker)),
            PortLoad((remote / num_nodes, served)),
            PortLoad((served, remote / num_nodes)),
        ]

    def busiest_port_bytes(self, push_bytes: Bytes, pull_bytes: Bytes) -> Bytes:
        """Return the bytes on the busiest port if every node pushes and pulls at the same time."""
        num_nodes = self.cluster.num_nodes
        port_bytes = (
            (num_nodes * push + own_push) * push_bytes + (num_nodes * pull + own_pull) * pull_bytes
            for (push, pull), (own_push, own_pull) in self.port_loads()
        )
        return reduce(maximum, port_bytes)


def count_trips(pattern: str) -> int:
    """Return how often a `push` or `pull` crosses the network: a push is acknowledged."""
    return 2 if pattern == "push" else 1


def build_parameter_servers(
    plan: ResolvedPlan, cluster: Cluster, profile: Profile
) -> ParameterServers:
    """Build the servers that a plan's workers reach over `cluster`."""
    sync = plan.synchronization
    num_servers = sync.servers or cluster.num_nodes
    shard_fractions = (1 / num_servers,) * num_servers
    if sync.whole_variables:
        shard_fractions = server_fractions(variable_sizes(plan.built_model), num_servers)
    memory_bandwidth = profile.host.sum
    if sync.server_device is not None:
        host = load_device(sync.server_device)
        memory_bandwidth = host.memory_bandwidth * load_profile(host.profile).memory_efficiency
    link_slowdown = 1.0
    is_bound_by_nics = cluster.num_nodes > 1 and count_sites(plan.cluster) == 1
    if plan.source.has_grpc and is_bound_by_nics and not sync.dedicated_servers:
        link_slowdown += _GRPC_LOOPBACK_COST / (cluster.num_nodes - 1)
    return ParameterServers(
        cluster=cluster,
        profile=profile,
        shard_fractions=shard_fractions,
        is_dedicated=sync.dedicated_servers,
        memory_bandwidth=memory_bandwidth,
        optimizer_bytes=plan.optimizer.rule.bytes_accessed("fp32"),
        link_slowdown=link_slowdown,
    )


def variable_sizes(model: Model) -> tuple[Count, ...]:
    """Return the parameter count of each operator that has any, in forward order."""
    operators = (op for layer in model.layers for op in layer.operators)
    return tuple(float(op.parameters) for op in operators if op.parameters)


def effective_num_servers(sizes: tuple[Count, ...], num_servers: int) -> Count:
    """Return the total parameter count divided by that of the most loaded server.

    >>> effective_num_servers((6.0, 1.0, 2.0), 2)
    1.5
    """
    loads = _server_loads(sizes, num_servers)
    return sum(loads) / max(loads)


def server_fractions(sizes: tuple[Count, ...], num_servers: int) -> tuple[Ratio, ...]:
    """Return the fraction of all parameters on each server if variables stay whole.

    >>> server_fractions((6.0, 1.0, 1.0), 2)
    (0.75, 0.25)
    """
    return tuple(load / sum(sizes) for load in _server_loads(sizes, num_servers))


def _server_loads(variable_numels: tuple[Count, ...], num_servers: int) -> list[Count]:
    loads = [0.0] * num_servers
    for size, server in zip(
        variable_numels, assign_variables(variable_numels, num_servers), strict=True
    ):
        loads[server] += size
    return loads


def assign_variables(sizes: tuple[Count, ...], num_servers: int) -> tuple[int, ...]:
    """Return each variable's parameter server, greedily choosing the least loaded one.

    >>> assign_variables((6.0, 1.0, 2.0), 2)
    (0, 1, 1)
    """
    loads = [0.0] * num_servers
    assignment = []
    for size in sizes:
        assignment.append(loads.index(min(loads)))
        loads[assignment[-1]] += size
    return tuple(assignment)
