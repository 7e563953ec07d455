"""Time of the pushes and pulls of a synchronous step, in which all nodes send at once.

Each node first sums its devices' gradients, on the host or on the devices. It then sends the sum to
the servers, which `parameter_servers.py` describes.

With tensor or pipeline parallelism, a node sums only across replicas of the same model shard. Every
shard goes to all servers, because each parameter tensor is split among them.

Gradients are always summed uncompressed. A host that holds its node's sum compresses it before
sending.

Limits: a tensor is fully summed before it is forwarded. While a rank sends S bytes, every other
rank sends min(S, its own bytes).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from rehearsal.simulator.formulas.exchanges import server_exchange
from rehearsal.simulator.formulas.parameter_server import host_reduce_time
from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (
    GradBuffer,
    compressed_bytes,
    compression_kernels,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, get_rank_stages
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.value_types import ReduceLocation
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth, peer_bandwidth
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.simulator.timing.group_placement import group_ranks_per_node
from rehearsal.simulator.timing.parameter_servers import (
    ParameterServers,
    build_parameter_servers,
    effective_num_servers,
    variable_sizes,
)
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Bytes, Count, Ratio, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerExchange:
    """How the nodes of a synchronous job sum, push and pull.

    Fields:
        reduce_location: Where a node sums the gradients of its devices.
        effective_reducers: All parameters divided by the most that one device of a node sums.
        compression_ratio: Gradient bytes divided by pushed bytes.
        bytes_by_stage: Bytes of each PP rank for `push` and `pull`; empty without PP.
        compression_traffic: Host memory traffic of compression per gradient byte.
    """

    servers: ParameterServers
    reduce_location: ReduceLocation
    dims: ParallelDims
    effective_reducers: Count
    parameter_dtype_bytes: Bytes
    gradient_dtype_bytes: Bytes
    compression_ratio: Ratio = 1.0
    bytes_by_stage: Mapping[str, tuple[Bytes, ...]] = field(default_factory=dict)
    compression_traffic: Ratio = 0.0

    @property
    def cluster(self) -> Cluster:
        """The nodes of the workers."""
        return self.servers.cluster

    def time(self, pattern: str, size: Bytes, pp_rank: int = 0) -> Seconds:
        """Return the time of one `push` or `pull` by all workers.

        T = latencies + intra-node time + inter-node time + the sums and optimizer step of a push

        `size` is the bytes of one device's parameters, or of its pushed gradients.
        """
        sizes = (size, 0.0) if pattern == "push" else (0.0, size)
        inter_node_time = self.port_time(*sizes, pp_rank)
        if self._uses_network(pp_rank):
            shard_bytes = self.shards_per_node * size / self.servers.effective_servers
            connection_time = shard_bytes / peer_bandwidth(self.cluster, self.servers.profile)
            inter_node_time = maximum(inter_node_time, connection_time)
        return self.intra_node_time(pattern, size, pp_rank) + inter_node_time

    def port_time(self, push_bytes: Bytes, pull_bytes: Bytes, pp_rank: int = 0) -> Seconds:
        """Return the time that the busiest port needs for a concurrent push and pull."""
        if not self._uses_network(pp_rank):
            return 0.0
        servers = self.servers
        cluster = self.cluster
        profile = self.servers.profile
        rate = node_bandwidth(cluster, profile, one_process=True)
        if self.sends_from_gpus:
            num_senders = min(cluster.nics_per_node, cluster.gpus_per_node)
            rate = min(rate, num_senders * nic_bandwidth(cluster.fabric, profile))
        # A port carries either the other nodes' traffic or the node's own.
        num_remote_nodes = cluster.num_nodes if servers.is_dedicated else cluster.num_nodes - 1
        min_load = min(1, servers.effective_servers / num_remote_nodes)
        port_bytes = servers.busiest_port_bytes(
            max(self._relative_load("push", pp_rank), min_load) * push_bytes,
            max(self._relative_load("pull", pp_rank), min_load) * pull_bytes,
        )
        return servers.link_slowdown * self.shards_per_node * port_bytes / rate

    def intra_node_time(self, pattern: str, size: Bytes, pp_rank: int = 0) -> Seconds:
        """Return the time of one `push` or `pull`, without the transfers between nodes."""
        if pattern == "pull":
            return self.servers.latency(pattern) + self._intra_node_copy_time(size)
        # `size` is compressed, but gradients that a node reduces first are copied uncompressed.
        is_reduced_locally = self.servers.is_remote and self.replicas_per_node > 1
        copied_bytes = self.compression_ratio * size if is_reduced_locally else size
        copy_time = self._intra_node_copy_time(copied_bytes)
        reduced_bytes = self.compression_ratio * self._relative_load(pattern, pp_rank) * size
        return self.servers.latency(pattern) + copy_time + self._reduce_time(reduced_bytes)

    def with_stages(self, stages: tuple[LoweredStage, ...]) -> ServerExchange:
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

    def _uses_network(self, pp_rank: int) -> bool:
        """Return False if a whole pipeline stage is on the same node as all servers."""
        is_with_only_server = (
            len(self.servers.shard_fractions) == 1
            and not self.servers.is_dedicated
            and not self.dims.is_pp_before_dp
            and (pp_rank + 1) * self.dims.ranks_per_stage <= self.cluster.gpus_per_node
        )
        return self.servers.is_remote and not is_with_only_server

    def _relative_load(self, pattern: str, pp_rank: int) -> Ratio:
        """Return the PP ranks' mean concurrent push or pull bytes relative to this rank's."""
        stage_bytes = self.bytes_by_stage.get(pattern)
        if not stage_bytes or not stage_bytes[pp_rank]:  # under LoRA, a stage may train nothing
            return 1.0
        rank_bytes = stage_bytes[pp_rank]
        concurrent_bytes = sum(min(rank_bytes, peer_bytes) for peer_bytes in stage_bytes)
        return concurrent_bytes / (rank_bytes * len(stage_bytes))

    @property
    def sends_from_gpus(self) -> bool:
        """Whether the sums are on GPUs, so that one GPU per NIC sends through its own port."""
        return self.reduce_location != "host" and self.cluster.gpus_per_node > 1

    @property
    def replicas_per_node(self) -> Count:
        """The number of devices per node that hold the same model shard."""
        return count_replicas_per_node(self.dims, self.cluster)

    @property
    def shards_per_node(self) -> Count:
        """The number of distinct model shards per node."""
        return self.cluster.gpus_per_node / self.replicas_per_node

    def _intra_node_copy_time(self, size: Bytes) -> Seconds:
        if self.reduce_location == "host":
            return self.servers.copy_time(size, self.cluster.gpus_per_node)
        if self.replicas_per_node == 1:
            return 0.0
        cost = server_exchange(
            size, self.replicas_per_node, self.effective_reducers, is_colocated=True
        )
        return cost.port_bytes / nic_bandwidth(self.cluster.fabric, self.servers.profile)

    def _reduce_time(self, size: Bytes) -> Seconds:
        """Return the time for the busiest host to sum its node's gradients, and to serve."""
        servers = self.servers
        dims = self.dims
        rate = self.servers.profile.host.sum
        if not servers.is_remote and self.reduce_location != "host":
            return 0.0
        local_time = 0.0
        if self.reduce_location == "host" and self.replicas_per_node > 1:
            local_time = host_reduce_time(size, self.replicas_per_node, rate)
            if servers.is_remote:
                local_time += self.compression_traffic * size / rate
        gradient_bytes = dims.tensor * dims.pipeline * size
        num_pushes = dims.replicas / self.replicas_per_node
        return (
            self.shards_per_node * local_time
            + num_pushes * servers.sum_time(gradient_bytes, num_pushes)
            + servers.optimizer_time(gradient_bytes / self.gradient_dtype_bytes)
        )


def count_replicas_per_node(dims: ParallelDims, cluster: Cluster) -> Count:
    """Return the number of devices per node that hold the same model shard."""
    return group_ranks_per_node(dims.group_layout("data"), cluster.gpus_per_node)


def build_server_exchange(plan: ResolvedPlan, profile: Profile) -> ServerExchange | None:
    """Describe the pushes and pulls within a plan's step; None if the step has none."""
    synchronization = plan.synchronization
    cluster = plan.built_cluster
    if synchronization.scheme != "parameter-server":
        return None
    variable_numels = variable_sizes(plan.built_model)
    dims = plan.parallelism.parallel_dims
    replicas_per_node = count_replicas_per_node(dims, cluster)
    gradients = GradBuffer(sum(variable_numels), plan.grad_dtype_bytes)
    gradient_bytes = gradients.num_elements * gradients.dtype_bytes
    kernels = compression_kernels(synchronization, gradients)
    return ServerExchange(
        servers=build_parameter_servers(plan, cluster, profile),
        reduce_location=synchronization.sum_on,
        dims=dims,
        effective_reducers=replicas_per_node
        if synchronization.sum_on == "devices"
        else effective_num_servers(variable_numels, int(replicas_per_node)),
        parameter_dtype_bytes=plan.param_dtype_bytes,
        gradient_dtype_bytes=plan.grad_dtype_bytes,
        compression_ratio=gradient_bytes / compressed_bytes(synchronization, gradients),
        compression_traffic=sum(kernel.bytes_accessed for kernel in kernels) / gradient_bytes,
    )
