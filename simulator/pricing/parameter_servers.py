"""Time to push gradients to parameter servers and to pull parameters from them.

Each node first sums its devices' gradients, on the host or on the devices. It then sends the sum to
the servers, which run on the nodes' hosts or on dedicated hosts.

With tensor or pipeline parallelism, a node sums only across replicas of the same model shard. Every
shard goes to all servers, because each parameter tensor is split among them.

Gradients are always summed uncompressed. A host that holds its node's sum compresses it before
sending.

Limits: a tensor is fully summed before it is forwarded, and one message's reduction does not
overlap another's copies. All workers push at once, and servers wait for all of them. While a rank
sends S bytes, every other rank sends min(S, its own bytes).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from rehearsal.models.model import Model
from rehearsal.simulator.cost_models.formulas.exchanges import server_exchange
from rehearsal.simulator.cost_models.formulas.parameter_server import (
    host_copy_time,
    host_reduce_time,
)
from rehearsal.simulator.cost_models.formulas.scalar_or_array import maximum
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (
    GradBuffer,
    compressed_bytes,
    compression_kernels,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, get_rank_stages
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.value_types import ReduceLocation
from rehearsal.simulator.pricing.group_placement import group_ranks_per_node
from rehearsal.simulator.pricing.link_calibration import get_link_fit, nic_bandwidth
from rehearsal.simulator.pricing.transport import node_bandwidth, peer_bandwidth
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.topologies.catalogue import get_device
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

_UPDATE_PASSES = 2  # a server also reads and writes its parameters


@dataclass(frozen=True, slots=True, kw_only=True)
class ParameterServers:
    """The parameter servers of a plan.

    Fields:
        reduce_location: Where a node sums the gradients of its devices.
        shard_fractions: Fraction of all parameters on each server.
        effective_servers: Total parameter count divided by the most loaded server's; the number of
            servers if they are balanced.
        effective_reducers: The same ratio for the devices that sum within a node.
        compression_ratio: Gradient bytes divided by pushed bytes.
        bytes_by_stage: Bytes of each PP rank for `push` and `pull`; empty without PP.
        compression_traffic: Host memory traffic of compression per gradient byte.
        is_dedicated: Whether the servers have their own hosts.
        reduce_bandwidth: Memory bandwidth of a server while it sums.
    """

    reduce_location: ReduceLocation
    cluster: Cluster
    dims: ParallelDims
    profile: Profile
    shard_fractions: tuple[Ratio, ...]
    effective_servers: Count
    effective_reducers: Count
    parameter_dtype_bytes: Bytes
    compression_ratio: Ratio = 1.0
    bytes_by_stage: Mapping[str, tuple[Bytes, ...]] = field(default_factory=dict)
    compression_traffic: Ratio = 0.0
    is_dedicated: bool = False
    reduce_bandwidth: BytesPerSecond

    def time(self, pattern: str, size: Bytes, pp_rank: int = 0) -> Seconds:
        """Return the time of one `push` or `pull` by all workers.

        T = latencies + intra-node time + inter-node time + reductions of a push

        `size` is the bytes of one device's parameters, or of its pushed gradients.
        """
        cluster = self.cluster
        inter_node_time = 0.0
        if self.is_remote and not self._is_local(pp_rank):
            rate = node_bandwidth(cluster, self.profile, one_process=True)
            if self.sends_from_gpus:
                num_senders = min(cluster.adapters_per_node, cluster.devices_per_node)
                rate = min(rate, num_senders * nic_bandwidth(cluster.fabric, self.profile))
            # A port carries either the other nodes' traffic or the node's own.
            num_remote_nodes = cluster.num_nodes - (not self.is_dedicated)
            min_load = min(1, self.effective_servers / num_remote_nodes)
            load = max(self._relative_load(pattern, pp_rank), min_load)
            cost = server_exchange(
                self.shards_per_node * load * size,
                cluster.num_nodes,
                self.effective_servers,
                is_colocated=not self.is_dedicated,
            )
            shard_bytes = self.shards_per_node * size / self.effective_servers
            connection_time = shard_bytes / peer_bandwidth(cluster, self.profile)
            inter_node_time = maximum(cost.port_bytes / rate, connection_time)
        return self.intra_node_time(pattern, size, pp_rank) + inter_node_time

    def intra_node_time(self, pattern: str, size: Bytes, pp_rank: int = 0) -> Seconds:
        """Return the time of one `push` or `pull`, without the transfers between nodes."""
        if pattern == "pull":
            return self._latency + self._intra_node_copy_time(size)
        # `size` is compressed, but gradients that a node reduces first are copied uncompressed.
        is_reduced_locally = self.is_remote and self.replicas_per_node > 1
        copied_bytes = self.compression_ratio * size if is_reduced_locally else size
        copy_time = self._intra_node_copy_time(copied_bytes)
        reduced_bytes = self.compression_ratio * self._relative_load(pattern, pp_rank) * size
        return self._latency + copy_time + self._reduce_time(reduced_bytes)

    def with_stages(self, stages: tuple[LoweredStage, ...]) -> ParameterServers:
        """Return a copy that accounts for PP ranks with different parameter counts."""
        stages_by_rank = [get_rank_stages(stages, rank) for rank in range(int(self.dims.pipeline))]
        if len(stages_by_rank) == 1:
            return self
        push_bytes = tuple(
            sum(stage.grad_bytes for stage in rank_stages) / self.compression_ratio
            for rank_stages in stages_by_rank
        )
        pull_bytes = tuple(
            self.parameter_dtype_bytes * sum(stage.num_params for stage in rank_stages)
            for rank_stages in stages_by_rank
        )
        return replace(self, bytes_by_stage={"push": push_bytes, "pull": pull_bytes})

    def _is_local(self, pp_rank: int) -> bool:
        """Return whether a whole pipeline stage is on node 0, with the only server."""
        return (
            len(self.shard_fractions) == 1
            and not self.is_dedicated
            and not self.dims.is_pp_before_dp
            and (pp_rank + 1) * self.dims.ranks_per_stage <= self.cluster.devices_per_node
        )

    def _relative_load(self, pattern: str, pp_rank: int) -> Ratio:
        """Return the PP ranks' mean concurrent push or pull bytes relative to this rank's."""
        stage_bytes = self.bytes_by_stage.get(pattern)
        if not stage_bytes or not stage_bytes[pp_rank]:  # under LoRA, a stage may train nothing
            return 1.0
        rank_bytes = stage_bytes[pp_rank]
        concurrent_bytes = sum(min(rank_bytes, peer_bytes) for peer_bytes in stage_bytes)
        return concurrent_bytes / (rank_bytes * len(stage_bytes))

    @property
    def is_remote(self) -> bool:
        """Whether gradients must leave their node to reach the parameter servers."""
        return self.cluster.num_nodes > 1 or self.is_dedicated

    @property
    def sends_from_gpus(self) -> bool:
        """Whether the sums are on GPUs, so that one GPU per NIC sends through its own port."""
        return self.reduce_location != "host" and self.cluster.devices_per_node > 1

    @property
    def replicas_per_node(self) -> Count:
        """The number of devices per node that hold the same model shard."""
        return count_replicas_per_node(self.dims, self.cluster)

    @property
    def shards_per_node(self) -> Count:
        """The number of distinct model shards per node."""
        return self.cluster.devices_per_node / self.replicas_per_node

    @property
    def _latency(self) -> Seconds:
        cluster = self.cluster
        latency = get_link_fit(cluster.fabric, self.profile).transfer
        if self.is_remote:
            latency += get_link_fit(cluster.network, self.profile).transfer
        return latency

    def _intra_node_copy_time(self, size: Bytes) -> Seconds:
        num_devices, host = self.cluster.devices_per_node, self.profile.host
        if self.reduce_location == "host":
            devices_per_root = min(num_devices, host.per_root)
            return host_copy_time(size, devices_per_root, host.device, host.root)
        if self.replicas_per_node == 1:
            return 0.0
        cost = server_exchange(
            size, self.replicas_per_node, self.effective_reducers, is_colocated=True
        )
        return cost.port_bytes / nic_bandwidth(self.cluster.fabric, self.profile)

    def _reduce_time(self, size: Bytes) -> Seconds:
        """Return the time for the busiest host to sum gradients, locally and as a server."""
        dims, rate = self.dims, self.profile.host.sum
        local_time = 0.0
        if self.reduce_location == "host":
            local_time = self.shards_per_node * host_reduce_time(size, self.replicas_per_node, rate)
            if self.is_remote and self.replicas_per_node > 1:
                local_time += self.shards_per_node * self.compression_traffic * size / rate
        if not self.is_remote and self.reduce_location != "host":
            return local_time
        server_bytes = dims.tensor * dims.pipeline * size / self.effective_servers
        num_senders = dims.replicas / self.replicas_per_node
        return local_time + host_reduce_time(
            server_bytes, num_senders + _UPDATE_PASSES, self.reduce_bandwidth
        )


def count_replicas_per_node(dims: ParallelDims, cluster: Cluster) -> Count:
    """Return the number of devices per node that hold the same model shard."""
    return group_ranks_per_node(dims.group_layout("data"), cluster.devices_per_node)


def build_parameter_servers(plan: ResolvedPlan, profile: Profile) -> ParameterServers | None:
    """Build the parameter servers of a plan; None if it synchronizes in another way."""
    synchronization, cluster = plan.synchronization, plan.built_cluster
    if synchronization.scheme != "parameter-server":
        return None
    num_servers = synchronization.servers or cluster.num_nodes
    variable_numels = variable_sizes(plan.built_model)
    shard_fractions, effective_servers = (1 / num_servers,) * num_servers, float(num_servers)
    if synchronization.whole_variables:
        shard_fractions = server_fractions(variable_numels, num_servers)
        effective_servers = effective_num_servers(variable_numels, num_servers)
    dims = plan.parallelism.parallel_dims
    replicas_per_node = count_replicas_per_node(dims, cluster)
    gradients = GradBuffer(sum(variable_numels), plan.grad_dtype_bytes)
    gradient_bytes = gradients.num_elements * gradients.dtype_bytes
    kernels = compression_kernels(synchronization, gradients)
    return ParameterServers(
        reduce_location=synchronization.sum_on,
        cluster=cluster,
        dims=dims,
        profile=profile,
        shard_fractions=shard_fractions,
        effective_servers=effective_servers,
        effective_reducers=replicas_per_node
        if synchronization.sum_on == "devices"
        else effective_num_servers(variable_numels, int(replicas_per_node)),
        parameter_dtype_bytes=plan.param_dtype_bytes,
        compression_ratio=gradient_bytes / compressed_bytes(synchronization, gradients),
        compression_traffic=sum(kernel.bytes_accessed for kernel in kernels) / gradient_bytes,
        is_dedicated=synchronization.dedicated_servers,
        reduce_bandwidth=server_reduce_bandwidth(synchronization.server_device, profile),
    )


def server_reduce_bandwidth(device_name: str | None, profile: Profile) -> BytesPerSecond:
    """Return the memory bandwidth at which a parameter server sums gradients.

    `device_name` is the server's CPU; None selects the host of the workers' profile.
    """
    if device_name is None:
        return profile.host.sum
    host = get_device(device_name)
    return host.memory_bandwidth * load_profile(host.profile).memory_efficiency


def place_servers(num_servers: int, num_nodes: int, *, is_dedicated: bool = False) -> list[int]:
    """Return each server's node: spread evenly, or on dedicated hosts after the rest.

    >>> place_servers(2, 8)
    [0, 4]
    >>> place_servers(2, 8, is_dedicated=True)
    [8, 9]
    """
    if is_dedicated:
        return list(range(num_nodes, num_nodes + num_servers))
    return [server * num_nodes // num_servers for server in range(num_servers)]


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
