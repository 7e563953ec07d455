"""The cost of an all-reduce between workers, or of a collective that stands in for one.

A worker's devices that hold the same parameters each reduce one shard, as in FSDP, so every NIC is
used, and then all-gather the result. If the plan sets a bandwidth between groups of workers, such
as sites, each group reduces internally and then sends one message.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from rehearsal.simulator.algorithms.collectives.algorithm_choice import LIBRARY_ALGORITHM
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.message_layout import MessageLayout, list_switch_layouts
from rehearsal.simulator.engines.routing.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.routing.workload_routing import (
    build_network_placement,
    make_traffic_builder,
)
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.lowering.stage_lowering import get_rank_stages
from rehearsal.simulator.planning.specs.outer_step import HOST_ALL_REDUCE_RATE, get_outer_step_spec
from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.simulator.prediction.placement.node_placement import place_nodes
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.node_links import NodeMessages
from rehearsal.simulator.prediction.workers.node_messages import pair_messages
from rehearsal.simulator.prediction.workers.step_messages import list_node_messages
from rehearsal.simulator.primitives.compression.compressed_sizes import (
    INTEGER_BITS,
    AveragingPattern,
)
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Axis, Message, SimulatedRank
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Bytes, Ratio, Seconds


@dataclass(frozen=True, eq=False)
class WorkerAllReduce:
    """The cost of an all-reduce on an idle network, over all workers or within each group.

    Fields:
        pattern: The collective, if compressed vectors need another one.
        method: Their compression.
    """

    context: SimulationContext
    within_groups: bool = False
    pattern: AveragingPattern = "all-reduce"
    method: str | None = None

    @property
    def group_size(self) -> int:
        """The number of workers per all-reduce. A group defaults to one worker."""
        num_workers = self.context.num_workers
        num_groups = (self.context.sync.groups or num_workers) if self.within_groups else 1
        return num_workers // num_groups

    def time(self, size: Bytes) -> Seconds:
        """Return the time of the slowest group's all-reduce.

        `size` is that of all parameters, in the format in which they are sent.
        """
        if self.group_size == 1:
            return 0.0
        if not get_outer_step_spec(self.context.plan.source).reduces_on_host:
            return self._time_on_links(size)
        bytes_sent = bus_factor(self.pattern, self.group_size) * size * self._device_fraction
        return max(self._time_on_links(size), bytes_sent / HOST_ALL_REDUCE_RATE)

    def _time_on_links(self, size: Bytes) -> Seconds:
        context = self.context
        if self.within_groups or context.sync.bandwidth is None:
            return self._time_across_devices(size) + self._all_gather_time(size)
        uplink_time = self._uplink_cost_model.message_time(self._uplink_message(size))
        if self.intra_group.group_size == 1:
            return uplink_time + self._all_gather_time(size)
        return uplink_time + self.intra_group.time(size)

    def algorithm(self, size: Bytes) -> str:
        """Return the algorithm of the all-reduce, or of its part between groups with uplinks."""
        context = self.context
        message = self._shard_message(size)
        if not self.within_groups and context.sync.bandwidth is not None:
            return self._uplink_cost_model.collective_estimate(self._uplink_message(size)).algorithm
        if self._library_parts:
            return self._library_parts[0].algorithm(size)
        if context.plan.cluster.has_graph:
            sim_rank = SimulatedRank(0, 0, 0, 1)
            return self._traffic_builder.select_algorithm(SentMessage(message, (sim_rank,)))
        return self._cost_model.collective_estimate(message).algorithm

    def list_layouts(self, size: Bytes) -> list[MessageLayout]:
        """Return the algorithm and device order of each group's all-reduce, if they are fixed."""
        if self.pattern == "all-to-all":  # its sends are direct, whatever the order
            return []
        if not self.within_groups and self.context.sync.bandwidth is not None:
            return [self._uplink_layout(size)]
        if not self.context.plan.cluster.has_graph:
            is_sum = self.pattern == "all-reduce"
            return (
                list_switch_layouts(self._cost_model, self._shard_message(size)) if is_sum else []
            )
        if self._library_parts:
            return [layout for part in self._library_parts for layout in part.list_layouts(size)]
        shard_bytes = self._shard_message(size).num_bytes
        algorithm = self.algorithm(size)
        layout = self._traffic_builder.layouts.plan_layout(
            self.pattern, shard_bytes, self._groups, algorithm
        )
        return layout.split_groups()

    def bytes_sent(self, size: Bytes) -> Bytes:
        """Return the bytes that each worker sends, and receives, in one all-reduce."""
        if self.within_groups or self.context.sync.bandwidth is None:
            return bus_factor(self.pattern, self.group_size) * size
        intra_group = self.intra_group
        num_groups = self.context.inter_worker_cluster.num_nodes
        uplink_bytes = bus_factor(self.pattern, num_groups) * size
        return intra_group.bytes_sent(size) + uplink_bytes / intra_group.group_size

    def list_messages(self, size: Bytes) -> NodeMessages:
        """Return the bytes between nodes of one all-reduce, for each group of workers."""
        context = self.context
        group_size = self.group_size
        if context.node_links and group_size > 1:
            calls = [*self._route_all_reduce(size), *self._route_all_gather(size)]
            devices_per_group = context.workers.devices_per_worker * group_size
            gpus_per_node = context.cluster.gpus_per_node
            return list_node_messages(Counter(calls), gpus_per_node, devices_per_group)
        if context.step_messages is None or group_size == 1:  # nothing else uses the ports
            return pair_messages(context, [])
        worker = np.arange(context.num_workers)
        peer = worker - worker % group_size + (worker + 1) % group_size
        ring = pair_messages(context, list(zip(worker, peer, strict=True)))
        node_bytes = self.bytes_sent(size) / context.nodes_per_worker
        if not context.median_step.job.cost_model.is_intra_node(self._gather_message(size)):
            node_bytes += self._all_gather_time(size) * context.node_bandwidth
        fraction = np.full(len(ring.group), node_bytes)
        return ring._replace(group=ring.group // group_size, fraction=fraction)

    @property
    def intra_group(self) -> WorkerAllReduce:
        """The all-reduce within each group of workers, such as a site."""
        return replace(self, within_groups=True)

    @cached_property
    def _library_parts(self) -> tuple[WorkerAllReduce, ...]:
        """The collectives that average integers on a graph, if only the library's may be used.

        Its all-reduce cannot encode partial sums. On a switch, these send the same bytes as that.
        """
        plan = self.context.plan
        if self.method not in INTEGER_BITS or not plan.cluster.has_graph:
            return ()
        if self.pattern != "all-reduce" or plan.synchronization.algorithm != LIBRARY_ALGORITHM:
            return ()
        return replace(self, pattern="all-to-all"), replace(self, pattern="all-gather")

    def _uplink_message(self, size: Bytes) -> Message:
        """Return the collective between groups, each of which sends one message."""
        return replace(self._shard_message(size), num_bytes=size)

    def _uplink_layout(self, size: Bytes) -> MessageLayout:
        """Return an all-reduce over uplinks, in which each group of workers reduces first."""
        stride = self.context.workers.devices_per_worker
        per_group = self.intra_group.group_size
        devices = range(stride * self.group_size)
        groups = tuple(tuple(devices[first::stride]) for first in range(stride))
        algorithm = "hierarchical" if per_group > 1 else self.algorithm(size)
        options = CollectiveOptions(per_node=per_group)
        return MessageLayout(self.pattern, algorithm, groups, size / stride, options)

    def _all_gather_time(self, size: Bytes) -> Seconds:
        """Return the time in which a worker's devices with equal parameters share their shards."""
        if self.pattern == "all-to-all":  # the all-gather that follows it has the result
            return 0.0
        for traffic in self._route_all_gather(size):
            return traffic.isolated_time()
        return self.context.median_step.job.cost_model.message_time(self._gather_message(size))

    def _gather_message(self, size: Bytes) -> Message:
        context = self.context
        axis: Axis = "replicate" if context.median_step.plan.parallelism.zero == 3 else "data"
        return Message("parameters", "all-gather", axis, size * context.shard_fraction)

    def _route_all_gather(self, size: Bytes) -> list[Traffic]:
        """Return the traffic of that all-gather in all workers, if it crosses their topology."""
        routed = self.context.median_step.job.routed
        workers = self.context.workers
        if routed is None or not routed.builder.mesh.copies or self.pattern == "all-to-all":
            return []
        copies = tuple(range(0, self.context.plan.world_size, workers.devices_per_worker))
        builder = replace(routed.builder, traffic_by_collective={})
        builder = replace(builder, mesh=replace(builder.mesh, copies=copies))
        sent = SentMessage(self._gather_message(size), (SimulatedRank(0, 0, 0, 1),))
        if not builder.shares_links(sent, has_switched_nodes=True):
            return []
        groups = tuple(builder.mesh.groups_of_all_stages(sent.message))
        return [builder.collective_traffic(sent.message, groups, builder.select_algorithm(sent))]

    def _time_across_devices(self, size: Bytes) -> Seconds:
        """Return the time of an all-reduce in which all devices take part."""
        if self.context.plan.cluster.has_graph:
            return sum(traffic.isolated_time() for traffic in self._route_all_reduce(size))
        return self._cost_model.message_time(self._shard_message(size))

    @cached_property
    def _uplink_cost_model(self) -> CostModel:
        cluster = self.context.inter_worker_cluster
        dims = ParallelDims(tensor=1, data=cluster.num_nodes, pipeline=1)
        return _inter_worker_cost_model(self.context, cluster, dims)

    @cached_property
    def _cost_model(self) -> CostModel:
        context = self.context
        cluster = context.cluster if self.within_groups else context.inter_worker_cluster
        return _inter_worker_cost_model(context, cluster, self._dims)

    @property
    def _dims(self) -> ParallelDims:
        """The all-reduce's parallel dimensions, with worker groups on the pipeline axis."""
        workers = self.context.workers
        group_size = self.group_size
        num_groups = workers.num_workers // group_size
        return ParallelDims(tensor=workers.devices_per_worker, data=group_size, pipeline=num_groups)

    def _shard_message(self, size: Bytes) -> Message:
        size *= self._device_fraction
        return Message("parameters", self.pattern, "data", size, is_compressed=bool(self.method))

    @cached_property
    def _device_fraction(self) -> Ratio:
        """The fraction of the parameters that the busiest device of a worker reduces."""
        context = self.context
        job = self.context.median_step.job
        stages_by_rank = (
            get_rank_stages(job.stages, rank) for rank in range(job.plan.parallelism.pipeline)
        )
        num_params = max(sum(stage.num_params for stage in stages) for stages in stages_by_rank)
        fraction = min(num_params / context.num_parameters, 1.0) / context.replicas_per_worker
        # Experts have fewer replicas, and a worker sends every parameter at least once.
        return max(fraction, 1 / context.workers.devices_per_worker)

    def _route_all_reduce(self, size: Bytes) -> list[Traffic]:
        """Return the traffic of each consecutive collective, in all groups at once."""
        if self._library_parts:
            return [each for part in self._library_parts for each in part._route_all_reduce(size)]  # noqa: SLF001 - the same class
        message = self._shard_message(size)
        algorithm = self.algorithm(size)
        return [self._traffic_builder.collective_traffic(message, self._groups, algorithm)]

    @property
    def _groups(self) -> tuple[DeviceGroup, ...]:
        return tuple(self._traffic_builder.mesh.groups_of_all_stages(self._shard_message(0.0)))

    @cached_property
    def _traffic_builder(self) -> TrafficBuilder:
        context = self.context
        plan = context.plan
        cluster = context.cluster
        profile = context.profile
        nodes = place_nodes(plan, profile)
        placement = build_network_placement(
            plan.cluster, cluster, profile, context.hash_seed, nodes
        )
        return make_traffic_builder(plan, self._cost_model, placement)


def _inter_worker_cost_model(
    context: SimulationContext, cluster: Cluster, dims: ParallelDims
) -> CostModel:
    worker_cost_model = context.median_step.job.cost_model
    profile = worker_cost_model.profile
    if context.profile.followed_rates or context.profile.assumed_rates != profile.assumed_rates:
        profile = context.profile
    return replace(worker_cost_model, cluster=cluster, profile=profile, dims=dims, servers=None)
