"""The inputs of a multi-worker simulation: the workers, their steps and the cluster."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf
from random import Random

from rehearsal.models.kernel_work import memory_kernel
from rehearsal.simulator.lowering.data_parallel.embedding_tables import embedding_table_state_bytes
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (
    GradBuffer,
    compressed_bytes,
    compression_kernels,
    error_buffer_ratio,
)
from rehearsal.simulator.lowering.stage_lowering import count_params_by_zero_stage, get_rank_stages
from rehearsal.simulator.memory.resident import rank_state_bytes
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.network.typical_random_graph import NO_DRAWS, Draws
from rehearsal.simulator.planning.network.worker_layout import WorkerLayout
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.workers.node_links import NodeLinks, NodeMessages, NodePorts
from rehearsal.simulator.prediction.workers.parameter_history import ParameterHistory
from rehearsal.simulator.prediction.workers.step_messages import list_step_messages
from rehearsal.simulator.prediction.workers.step_time_noise import (
    non_communication_time,
    sample_step_times,
)
from rehearsal.simulator.primitives.workload import SequenceItem
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.assumed_rates import with_assumed_rate
from rehearsal.simulator.timing.collective_estimates import count_crossings
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth, peer_bandwidth
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.simulator.timing.measured_network_rates import follow_measurements
from rehearsal.simulator.timing.parameter_servers import ParameterServers, build_parameter_servers
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

_FP32_BYTES = 4  # workers apply an exchange to fp32 parameters or master weights


def slice_worker_nodes(workers: WorkerLayout, worker_index: int) -> slice:
    """Return the nodes that a worker runs on."""
    first_node = worker_index * workers.nodes_per_worker // workers.workers_per_node
    return slice(first_node, first_node + workers.nodes_per_worker)


def _rank_step(step: Prediction) -> tuple[Seconds, str]:
    """Return a sort key by time, in which the order of the workers breaks no tie of GPU types."""
    return step.step_time_s, step.job.cluster.device.name


@dataclass(frozen=True, kw_only=True, eq=False)
class SimulationContext:
    """The plan, cluster and worker step times from which workers are simulated.

    Fields:
        worker_steps: Prediction of each worker's local step. Identical workers share one.
        node_loads: The time that each node needs for a step, apart from communication, relative
            to the busiest node of that step.
        history: Log of parameter reads and updates, or None to keep no log.
        keeps_log: Whether a simulation logs its spans and messages, for a `WorkerTimeline`.
        random_start: The time per step, with exchanges, if workers start at random phases.
        hash_draws: The seeds among which the ECMP hash was chosen, if the plan left it open.
    """

    plan: ResolvedPlan
    cluster: Cluster
    workers: WorkerLayout
    worker_steps: tuple[Prediction, ...]
    seed: int
    node_loads: tuple[Ratio, ...]
    history: ParameterHistory | None = None
    keeps_log: bool = False
    random_start: Seconds | None = None
    hash_draws: Draws = NO_DRAWS

    @property
    def hash_seed(self) -> int:
        """The seed of ECMP, which is a typical one unless the user asks for another draw."""
        return self.seed or self.hash_draws.typical

    @cached_property
    def median_step(self) -> Prediction:
        """The local step of the worker with the median step time."""
        # The lower median, so that the result is always the step of a real worker.
        by_time = sorted(self.worker_steps, key=_rank_step)
        return by_time[(len(by_time) - 1) // 2]

    @property
    def sync(self) -> SynchronizationSection:
        """The plan's `[synchronization]` section."""
        return self.plan.synchronization

    @cached_property
    def profile(self) -> Profile:
        """A worker's calibration profile, with the rates that were measured between nodes."""
        profile = self.median_step.job.profile
        if not (profile.followed_rates or self.plan.explicit_profile):
            profile = follow_measurements(profile, self.plan.cluster)  # a lone node has no network
            profile = with_assumed_rate(profile, self.plan.cluster)
        if self.sync.bandwidth and profile.assumed_rates:
            return replace(profile, assumed_rates={})
        return profile

    @property
    def num_workers(self) -> int:
        """The number of workers."""
        return self.workers.num_workers

    @property
    def steps_per_batch(self) -> int:
        """The number of worker steps that process one global batch."""
        return self.sync.portions or self.num_workers

    @property
    def has_noise(self) -> bool:
        """Whether step times are random."""
        cluster = self.plan.cluster
        return bool(cluster.jitter or cluster.pauses)

    def iter_step_times(self, worker_index: int) -> Iterator[Seconds]:
        """Return an endless iterator over a worker's step times."""
        cluster = self.plan.cluster
        # One generator per worker keeps its step times independent of the order of events.
        return sample_step_times(
            self.worker_steps[worker_index],
            self._get_worker_loads(worker_index),
            cluster.jitter,
            cluster.pauses,
            Random(f"{self.seed} {worker_index}"),  # noqa: S311 - not cryptographic
        )

    def noiseless_step_time(self, worker_index: int) -> Seconds:
        """Return a worker's step time without jitter or pauses."""
        rng = Random(0)  # noqa: S311 - never drawn from
        step = self.worker_steps[worker_index]
        loads = self._get_worker_loads(worker_index)
        return next(sample_step_times(step, loads, 0, None, rng))

    @cached_property
    def relative_compute_times(self) -> tuple[Ratio, ...]:
        """Each worker's step without its communication, relative to that of `median_step`."""
        if not self.plan.cluster.has_unequal_nodes:
            return (1.0,) * self.num_workers
        median_time = non_communication_time(self.median_step)
        return tuple(non_communication_time(step) / median_time for step in self.worker_steps)

    def _get_worker_loads(self, worker_index: int) -> tuple[Ratio, ...]:
        return self.node_loads[slice_worker_nodes(self.workers, worker_index)]

    @cached_property
    def crossings(self) -> int:
        """How often a message between workers, or to a server, waits for its route's latency."""
        return 1 if self.sync.uses_servers else count_crossings(self.cluster, self.profile)

    @cached_property
    def inter_worker_cluster(self) -> Cluster:
        """The cluster over which workers communicate with each other.

        If the plan sets the bandwidth between workers or groups, each of them becomes one node with
        one NIC of that bandwidth. TCP limits it only by its window.
        """
        sync = self.sync
        network = self.cluster.network.with_latency(sync.latency)
        if sync.bandwidth is None:
            if self.cluster.num_nodes == 1 and not sync.dedicated_servers:
                fabric = self.cluster.fabric.with_latency(sync.latency)
                return replace(self.cluster, fabric=fabric)
            return replace(self.cluster, network=network)
        network = network.with_latency(sync.latency and self.crossings * sync.latency)
        # What the plan states of the site's fabric does not describe this link.
        network = replace(network, ring_step=0.0, bus_bandwidth=(), min_efficiency=0.0)
        network = replace(network, socket_rate=inf, copy_rate=inf)
        return replace(
            self.cluster,
            num_nodes=sync.groups or self.num_workers,
            gpus_per_node=1,
            network=replace(network, bandwidth=sync.bandwidth),
            nics_per_node=1,
        )

    @property
    def inter_worker_link(self) -> Link:
        """The link between workers: the network, or the node's fabric in a one-node job."""
        cluster = self.inter_worker_cluster
        return cluster.fabric if cluster.num_nodes == 1 else cluster.network

    @cached_property
    def node_links(self) -> NodeLinks | None:
        """The inter-node network topology, or None for an ideal non-blocking network."""
        section = self.plan.cluster
        is_graph = section.network and section.network.topology != "switch"
        is_graph = is_graph or count_sites(section) > 1
        if section.nodes == 1 or not is_graph or self.sync.bandwidth is not None:
            return None
        one_process = self._has_one_sender_per_node
        return NodeLinks.from_plan(
            self.plan, self.cluster, self.profile, self.hash_seed, one_process=one_process
        )

    @cached_property
    def links(self) -> NodeLinks | NodePorts:
        """The topology between workers, or else the ports of their nodes and of the servers."""
        if self.node_links:
            return self.node_links
        num_nodes = self.num_workers * self.nodes_per_worker // self.workers_per_port
        if self.sync.dedicated_servers:
            num_nodes = max(num_nodes, *self.servers.nodes) + 1
        if self.inter_worker_cluster.num_nodes == 1 and not self.sync.dedicated_servers:
            return NodePorts(num_nodes, self.fabric_bandwidth)
        return NodePorts(num_nodes, self.node_bandwidth)

    @cached_property
    def step_messages(self) -> NodeMessages | None:
        """The bytes of each worker's own collectives on `links`; None if there are none.

        They count in proportion to the time that they keep a link busy, which is less than for the
        same bytes between workers if those use gRPC or span more of a shared fabric.
        """
        if self.nodes_per_worker == 1:
            return None
        messages = list_step_messages(self.worker_steps, self.nodes_per_worker)
        cluster = replace(self.cluster, network=self.median_step.job.cluster.network)
        own_rate = node_bandwidth(cluster, self.profile, self.nodes_per_worker)
        return messages._replace(
            fraction=messages.fraction * min(self.node_bandwidth / own_rate, 1)
        )

    @cached_property
    def servers(self) -> ParameterServers:
        """The parameter servers, for schemes that have them."""
        return build_parameter_servers(self.plan, self.inter_worker_cluster, self.profile)

    @property
    def _has_one_sender_per_node(self) -> bool:
        """Whether one process sends a node's pushes, pulls or messages to neighbours."""
        return self.sync.uses_servers or self.workers.workers_per_node == 1

    @property
    def node_bandwidth(self) -> BytesPerSecond:
        """The one-way rate of a node's NICs for the messages between workers or to servers."""
        cluster = self.inter_worker_cluster
        return node_bandwidth(cluster, self.profile, one_process=self._has_one_sender_per_node)

    @property
    def fabric_bandwidth(self) -> BytesPerSecond:
        """The rate between the workers of one node."""
        return nic_bandwidth(self.inter_worker_cluster.fabric, self.profile)

    def peer_bandwidth(self, route_latency: Seconds) -> BytesPerSecond:
        """Return the limit of a node's connections to one other node, on a route of `links`."""
        return peer_bandwidth(self.inter_worker_cluster, self.profile, route_latency)

    @property
    def nodes_per_worker(self) -> int:
        """The number of nodes of `inter_worker_cluster` that one worker occupies."""
        return self.workers.nodes_per_worker if self.sync.bandwidth is None else 1

    @property
    def workers_per_port(self) -> int:
        """The number of workers that share a node's network port."""
        has_own_port = self.inter_worker_cluster.num_nodes == 1 or self.sync.bandwidth is not None
        return 1 if has_own_port else self.workers.workers_per_node

    def memory_pass_time(self, num_passes: Count, fraction: Ratio = 1.0) -> Seconds:
        """Return the time of `num_passes` reads or writes of a device's parameters."""
        size = num_passes * fraction * _FP32_BYTES * self.num_parameters * self.shard_fraction
        return self.median_step.job.cost_model.kernel_time(memory_kernel("parameters", size))

    @property
    def step_time(self) -> Seconds:
        """The time of the median worker's local step."""
        return self.median_step.step_time_s

    @cached_property
    def num_parameters(self) -> Count:
        """The number of model parameters."""
        return float(self.median_step.job.model.parameters)

    @cached_property
    def gradients(self) -> GradBuffer:
        """The element count and element size of one worker's unsharded gradients."""
        return GradBuffer(self.num_parameters, self.plan.grad_dtype_bytes)

    @cached_property
    def push_bytes(self) -> Bytes:
        """The size of a push of all parameter deltas, or of all gradients after any compression."""
        if self.sync.spec.pushes_deltas:
            return self.parameter_bytes
        return compressed_bytes(self.sync, self.gradients)

    @cached_property
    def compression_time(self) -> Seconds:
        """The time to compress the gradients of the device with the largest shard."""
        num_elements = self.num_parameters * self.shard_fraction
        kernels = compression_kernels(self.sync, self.gradients._replace(num_elements=num_elements))
        return self.time_kernels(kernels)

    def time_kernels(self, kernels: tuple[SequenceItem, ...]) -> Seconds:
        """Return the time of kernels that a worker launches between its steps."""
        return self.median_step.job.cost_model.items_timing(kernels, "step").end_if_idle

    @cached_property
    def error_feedback_bytes(self) -> Bytes:
        """The memory per device for the error feedback of gradient compression."""
        if not self.sync.spec.has_independent_workers:
            return 0.0  # already counted in the step's memory
        size = self.gradients.num_elements * self.gradients.dtype_bytes
        return error_buffer_ratio(self.sync, 1) * size * self.shard_fraction

    @cached_property
    def param_dtype_bytes(self) -> Bytes:
        """The bytes of one parameter as workers store and exchange it."""
        # The worker's plan decides, because its own ZeRO stage can leave only fp32 shards.
        return self.median_step.job.resolved.param_dtype_bytes

    @cached_property
    def parameter_bytes(self) -> Bytes:
        """The bytes of all parameters."""
        return self.num_parameters * self.param_dtype_bytes

    @property
    def encoded_parameters(self) -> Count:
        """The parameters that a device compresses between steps: the shard that it sends."""
        return self.num_parameters / self.workers.devices_per_worker

    @property
    def device_parameter_bytes(self) -> Bytes:
        """The bytes of one copy of the parameters on a worker's peak-memory device."""
        return self.parameter_bytes * self.shard_fraction

    def count_copy_bytes(self, during_steps: Count, between_steps: Count) -> Bytes:
        """Return what copies of the parameters add to a peak; between steps, they reuse memory."""
        step = self.median_step
        size = self.device_parameter_bytes
        kept = sum(rank_state_bytes(step.job, step.memory_rank)) + step.memory.buffers
        freed = max(step.memory.allocated - kept, 0.0)
        return max(during_steps * size, between_steps * size - freed)

    @cached_property
    def replicas_per_worker(self) -> int:
        """The number of data-parallel replicas within one worker."""
        return int(self.median_step.job.plan.parallelism.num_replicas)

    @cached_property
    def shard_fraction(self) -> Count:
        """The fraction of the parameters on a worker's peak-memory device."""
        job = self.median_step.job
        sharding = job.resolved.sharding
        stages = get_rank_stages(job.stages, self.median_step.memory_rank)
        table_bytes, _, _ = embedding_table_state_bytes(job.resolved, (s.stage for s in stages))
        num_local = table_bytes / _FP32_BYTES
        for zero_stage, (num_params, num_experts) in count_params_by_zero_stage(stages).items():
            if sharding and zero_stage == 3:
                num_local += (num_params - num_experts) / sharding.num_shards
                num_local += num_experts / sharding.num_expert_shards
            else:
                num_local += num_params
        return min(num_local / self.num_parameters, 1.0)
