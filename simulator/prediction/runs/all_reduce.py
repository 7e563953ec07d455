"""All-reduces between the workers of a run, timed by the ordinary cost model.

All devices of a worker take part. Devices that hold the same parameters each reduce one shard, as
in an FSDP group, so every NIC of a node is used.

If groups of workers, such as sites, have their own connection, each group first reduces internally
on the plan's cluster. One message per group then crosses that connection.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, reduce
from operator import add
from typing import TYPE_CHECKING

from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Message, SimulatedRank
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.units import Bytes, Count, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
    from rehearsal.simulator.engines.network import Traffic
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray


@dataclass(frozen=True, eq=False)
class WorkerAllReduce:
    """The cost of an all-reduce between workers on an otherwise idle network.

    Fields:
        within_groups: Whether each of the plan's groups reduces separately.
    """

    context: RunContext
    within_groups: bool = False

    @property
    def group_size(self) -> int:
        """The number of workers per all-reduce. A group defaults to one worker."""
        num_workers = self.context.workers.num_workers
        return (
            num_workers // (self.context.sync.groups or num_workers)
            if self.within_groups
            else num_workers
        )

    def time(self, size: Bytes) -> Seconds:
        """Return the time of the slowest group's all-reduce.

        `size` is that of all parameters, in the format in which they are sent.
        """
        context = self.context
        if self.group_size == 1:
            return 0.0
        if self.within_groups or context.sync.bandwidth is None:
            return self._time_across_devices(size)
        message = Message("parameters", "all-reduce", "data", size)
        dims = ParallelDims(tensor=1, data=context.inter_worker_cluster.num_nodes, pipeline=1)
        return self._intra_group.time(size) + _time_on_switch(
            context, context.inter_worker_cluster, message, dims
        )

    def bytes_sent(self, size: Bytes) -> Bytes:
        """Return the bytes that each worker sends, and receives, in one all-reduce."""
        if self.within_groups or self.context.sync.bandwidth is None:
            return all_reduce_bytes(size, self.group_size)
        intra_group, num_groups = self._intra_group, self.context.inter_worker_cluster.num_nodes
        return (
            intra_group.bytes_sent(size)
            + all_reduce_bytes(size, num_groups) / intra_group.group_size
        )

    def link_bytes(self, size: Bytes) -> FloatArray:
        """Return the bytes on each inter-node link for one all-reduce of all groups."""
        links = self.context.node_links
        assert links is not None, "only a graph has links"
        bytes_per_link = reduce(
            add, (traffic.bytes_on_links() for traffic in self._group_traffic(size))
        )
        return bytes_per_link[: links.routed_network.network.num_links]

    @property
    def _intra_group(self) -> WorkerAllReduce:
        """The all-reduce among workers that share a connection to the other groups."""
        return WorkerAllReduce(self.context, within_groups=True)

    def _time_across_devices(self, size: Bytes) -> Seconds:
        """Return the time of an all-reduce in which all devices take part."""
        context = self.context
        if context.plan.cluster.has_graph:
            return max(traffic.isolated_time() for traffic in self._group_traffic(size))
        cluster = context.cluster if self.within_groups else context.inter_worker_cluster
        return _time_on_switch(context, cluster, self._shard_message(size), self._dims)

    @property
    def _dims(self) -> ParallelDims:
        """The mesh of the all-reduce, with the groups along the pipeline axis."""
        workers, group_size = self.context.workers, self.group_size
        num_groups = workers.num_workers // group_size
        return ParallelDims(tensor=workers.devices_per_worker, data=group_size, pipeline=num_groups)

    def _shard_message(self, size: Bytes) -> Message:
        shard_bytes = size * self.context.shard_fraction / self.context.replicas_per_worker
        return Message("parameters", "all-reduce", "data", shard_bytes)

    def _group_traffic(self, size: Bytes) -> list[Traffic]:
        """Return the link traffic of each group's all-reduce."""
        message, workers = self._shard_message(size), self.context.workers
        devices_per_group, num_groups = (
            workers.devices_per_worker * self.group_size,
            workers.num_workers // self.group_size,
        )
        sim_ranks = (SimulatedRank(0, group, 0, devices_per_group) for group in range(num_groups))
        return [
            self._traffic_builder.build_traffic(SentMessage(message, (sim_rank,)))
            for sim_rank in sim_ranks
        ]

    @cached_property
    def _traffic_builder(self) -> TrafficBuilder:
        from rehearsal.simulator.engines.mapping.routing import (  # noqa: PLC0415 - NumPy
            build_network_placement,
            make_traffic_builder,
        )

        context = self.context
        plan, cluster = context.plan, context.cluster
        placement = build_network_placement(plan.cluster, cluster, context.profile, context.seed)
        cost_model = _inter_worker_cost_model(context, cluster, self._dims)
        return make_traffic_builder(plan, cost_model, placement)


def all_reduce_bytes(size: Bytes, num_workers: Count) -> Bytes:
    """Return the bytes that each worker sends, and receives, in an all-reduce.

    For p workers and S bytes, this is 2 (p - 1) / p · S.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication Operations in
    MPICH, 2005 (from memory). It is a lower bound.

    >>> all_reduce_bytes(8.0, 4)
    12.0
    """
    return 2 * (num_workers - 1) / num_workers * size


def _time_on_switch(
    context: RunContext, cluster: Cluster, message: Message, dims: ParallelDims
) -> Seconds:
    """Return the time of a collective of all workers on a non-blocking switch."""
    return _inter_worker_cost_model(context, cluster, dims).message_time(message)


def _inter_worker_cost_model(
    context: RunContext, cluster: Cluster, dims: ParallelDims
) -> CostModel:
    worker_cost_model = context.median_step.job.cost_model
    return replace(worker_cost_model, cluster=cluster, dims=dims, servers=None)
