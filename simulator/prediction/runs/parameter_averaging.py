"""Parameter averaging between workers, chunk by chunk: its cost and its events.

A chunk is either an equal part of the parameters (a Streaming DiLoCo "fragment"), sent at the end
of a step, or a layer, sent after its last backward pass and awaited by the next forward pass. A
chunk's all-reduce starts when the last worker arrives, and those of one group of workers run one at
a time.

A worker's devices that hold the same parameters each reduce one shard, as in FSDP, so every NIC is
used, and then all-gather the result. If the plan sets a bandwidth between groups of workers, such
as sites, each group reduces internally and then sends one message.

Assumes: the optimizer updates layer by layer without waiting for the global gradient norm, and
finishes before the first layer is sent.

Source: Douillard et al., arXiv:2501.18512, for fragments of strided layers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import simpy

from rehearsal.simulator.cost_models.collectives.options import CollectiveOptions
from rehearsal.simulator.engines.mapping.device_groups import DeviceGroup
from rehearsal.simulator.engines.mapping.message_layout import MessageLayout
from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.mapping.workload_routing import (
    build_network_placement,
    make_traffic_builder,
)
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.lowering.stage_lowering import get_rank_stages
from rehearsal.simulator.planning.cluster_graph import NodePlacement
from rehearsal.simulator.planning.specs.outer_step import HOST_ALL_REDUCE_RATE, get_outer_step_spec
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.prediction.runs.node_links import NodeMessages
from rehearsal.simulator.prediction.runs.node_messages import pair_messages
from rehearsal.simulator.prediction.runs.outer_step import OuterStep
from rehearsal.simulator.prediction.runs.run_simulation import Barrier, RunSimulation, SimProcess
from rehearsal.simulator.prediction.runs.step_messages import list_node_messages
from rehearsal.simulator.prediction.runs.worker import SimulatedWorker
from rehearsal.simulator.prediction.runs.worker_transfers import WorkerTransfer
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Axis, Message, SimulatedRank
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.units import Bytes, Count, PerSecond, Ratio, Seconds

PAYLOAD_BYTES = {"fp32": 4.0, "fp16": 2.0, "bf16": 2.0, "int8": 1.0, "int4": 0.5}


def averaging_payload_bytes(context: RunContext) -> Bytes:
    """Return the size of all parameters in the format in which they are averaged."""
    payload = context.sync.payload
    if payload is None:
        return context.parameter_bytes
    return context.num_parameters * PAYLOAD_BYTES[payload]


class AveragingCost(NamedTuple):
    """The time and bytes per worker of averaging a chunk, with the outer step's times around it."""

    all_reduce_time: Seconds
    bytes_sent: Bytes
    time_before: Seconds
    time_after: Seconds


class ParameterAveraging:
    """The all-reduces that average every parameter chunk, over all workers or per group."""

    def __init__(
        self, context: RunContext, all_reduce: WorkerAllReduce, chunks: Sequence[ParameterChunk]
    ) -> None:
        payload_bytes = averaging_payload_bytes(context)
        outer_step = OuterStep(context)
        self.group_size = all_reduce.group_size
        self._all_reduce = all_reduce
        self._chunk_bytes = [payload_bytes * chunk.fraction for chunk in chunks]
        cost_by_fraction = {
            parameter_fraction: AveragingCost(
                all_reduce.time(payload_bytes * parameter_fraction),
                all_reduce.bytes_sent(payload_bytes * parameter_fraction),
                outer_step.time_before(parameter_fraction),
                outer_step.time_after(parameter_fraction),
            )
            for parameter_fraction in {chunk.fraction for chunk in chunks}
        }
        self._chunk_costs = [cost_by_fraction[chunk.fraction] for chunk in chunks]
        self._calls = {
            size: (all_reduce.list_messages(size), cost.all_reduce_time)
            for size, cost in dict(zip(self._chunk_bytes, self._chunk_costs, strict=True)).items()
        }

    def create_averagers(self, run: RunSimulation) -> list[list[ChunkAverager]]:
        """Return each worker group's averager for each parameter chunk."""
        num_groups = len(run.workers) // self.group_size
        routes = {
            size: run.links.add_collectives(messages, [time] * num_groups)
            for size, (messages, time) in self._calls.items()
        }
        channels = [simpy.Resource(run.env) for _ in range(num_groups)]
        return [
            [
                ChunkAverager(run, channel, self.group_size, cost, routes[size][group])
                for size, cost in zip(self._chunk_bytes, self._chunk_costs, strict=True)
            ]
            for group, channel in enumerate(channels)
        ]

    def transfers(self, rate: PerSecond) -> list[WorkerTransfer]:
        """Return the all-reduces by size, if every parameter chunk is averaged `rate` times/s."""
        if self.group_size == 1:
            return []
        times = (cost.all_reduce_time for cost in self._chunk_costs)
        chunk_counts = Counter(zip(self._chunk_bytes, times, strict=True))
        return [
            WorkerTransfer(
                "parameter",
                "all-reduce",
                self.group_size,
                size,
                count * rate,
                time,
                self._all_reduce.algorithm(size),
            )
            for (size, time), count in chunk_counts.items()
        ]


class ChunkAverager:
    """Averages one parameter chunk each time all workers of a group have joined."""

    def __init__(
        self,
        run: RunSimulation,
        channel: simpy.Resource,
        size: int,
        cost: AveragingCost,
        route: int,
    ) -> None:
        """Prepare the all-reduces of `size` workers, which hold `channel` while they run."""
        self.cost = cost
        self._run, self._channel, self._size, self._route = run, channel, size, route
        self._barrier = Barrier(run.env, size)
        self._done = run.env.event()

    def join(self) -> tuple[simpy.Event, simpy.Event]:
        """Join the next average; return SimPy events for all workers arriving and for its end."""
        arrived, done = self._barrier.arrive(), self._done
        # Only the last worker to arrive sees the event triggered, so one all-reduce starts.
        if arrived.triggered:
            self._done = self._run.env.event()
            self._run.env.process(self._run_all_reduce(done))
        return arrived, done

    def record_average(self, worker: SimulatedWorker) -> None:
        """Count a worker's part of the bytes of one average."""
        worker.record_exchange(self.cost.bytes_sent)
        worker.sent_by_route[self._route] += 1 / self._size

    def _run_all_reduce(self, done: simpy.Event) -> SimProcess:
        with self._channel.request() as turn:
            yield turn
            yield self._run.env.timeout(self.cost.all_reduce_time) & self._run.links.start(
                self._route, 1
            )
        done.succeed()


@dataclass(frozen=True, eq=False)
class WorkerAllReduce:
    """The cost of an all-reduce on an idle network, over all workers or within each group."""

    context: RunContext
    within_groups: bool = False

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
        bytes_sent = all_reduce_bytes(size * self._device_fraction, self.group_size)
        return max(self._time_on_links(size), bytes_sent / HOST_ALL_REDUCE_RATE)

    def _time_on_links(self, size: Bytes) -> Seconds:
        context = self.context
        if self.within_groups or context.sync.bandwidth is None:
            return self._time_across_devices(size) + self._all_gather_time(size)
        uplink_time = self._uplink_cost_model.message_time(
            Message("parameters", "all-reduce", "data", size)
        )
        if self._intra_group.group_size == 1:
            return uplink_time + self._all_gather_time(size)
        return uplink_time + self._intra_group.time(size)

    def algorithm(self, size: Bytes) -> str:
        """Return the algorithm of the all-reduce, or of its part between groups with uplinks."""
        context, message = self.context, self._shard_message(size)
        if not self.within_groups and context.sync.bandwidth is not None:
            message = replace(message, num_bytes=size)
            return self._uplink_cost_model.collective_estimate(message).algorithm
        if context.plan.cluster.has_graph:
            sim_rank = SimulatedRank(0, 0, 0, 1)
            return self._traffic_builder.select_algorithm(SentMessage(message, (sim_rank,)))
        return self._cost_model.collective_estimate(message).algorithm

    def list_layouts(self, size: Bytes) -> list[MessageLayout]:
        """Return the algorithm and device order of each group's all-reduce, if it has links."""
        if not self.within_groups and self.context.sync.bandwidth is not None:
            return [self._uplink_layout(size)]
        if not self.context.plan.cluster.has_graph:
            return []
        size, algorithm = self._shard_message(size).num_bytes, self.algorithm(size)
        layout = self._traffic_builder.layouts.plan_layout(
            "all-reduce", size, self._groups, algorithm
        )
        return layout.split_groups()

    def bytes_sent(self, size: Bytes) -> Bytes:
        """Return the bytes that each worker sends, and receives, in one all-reduce."""
        if self.within_groups or self.context.sync.bandwidth is None:
            return all_reduce_bytes(size, self.group_size)
        intra_group, num_groups = self._intra_group, self.context.inter_worker_cluster.num_nodes
        inter_group_bytes = all_reduce_bytes(size, num_groups) / intra_group.group_size
        return intra_group.bytes_sent(size) + inter_group_bytes

    def list_messages(self, size: Bytes) -> NodeMessages:
        """Return the bytes between nodes of one all-reduce, for each group of workers."""
        context, group_size = self.context, self.group_size
        if context.node_links and group_size > 1:
            calls = [self._route_all_reduce(size), *self._route_all_gather(size)]
            devices_per_group = context.workers.devices_per_worker * group_size
            devices_per_node = context.cluster.devices_per_node
            return list_node_messages(Counter(calls), devices_per_node, devices_per_group)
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
    def _intra_group(self) -> WorkerAllReduce:
        """The all-reduce within each group of workers, such as a site."""
        return WorkerAllReduce(self.context, within_groups=True)

    def _uplink_layout(self, size: Bytes) -> MessageLayout:
        """Return an all-reduce over uplinks, in which each group of workers reduces first."""
        stride, per_group = self.context.workers.devices_per_worker, self._intra_group.group_size
        devices = range(stride * self.group_size)
        groups = tuple(tuple(devices[first::stride]) for first in range(stride))
        algorithm = "hierarchical" if per_group > 1 else self.algorithm(size)
        options = CollectiveOptions(per_node=per_group)
        return MessageLayout("all-reduce", algorithm, groups, size / stride, options)

    def _all_gather_time(self, size: Bytes) -> Seconds:
        """Return the time in which a worker's devices with equal parameters share their shards."""
        for traffic in self._route_all_gather(size):
            return traffic.isolated_time()
        return self.context.median_step.job.cost_model.message_time(self._gather_message(size))

    def _gather_message(self, size: Bytes) -> Message:
        context = self.context
        axis: Axis = "replicate" if context.median_step.plan.parallelism.zero == 3 else "data"
        return Message("parameters", "all-gather", axis, size * context.shard_fraction)

    def _route_all_gather(self, size: Bytes) -> list[Traffic]:
        """Return the traffic of that all-gather in all workers, if it crosses their topology."""
        routed, workers = self.context.median_step.job.routed, self.context.workers
        if routed is None or not routed.builder.mesh.copies:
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
            return self._route_all_reduce(size).isolated_time()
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
        workers, group_size = self.context.workers, self.group_size
        num_groups = workers.num_workers // group_size
        return ParallelDims(tensor=workers.devices_per_worker, data=group_size, pipeline=num_groups)

    def _shard_message(self, size: Bytes) -> Message:
        return Message("parameters", "all-reduce", "data", size * self._device_fraction)

    @cached_property
    def _device_fraction(self) -> Ratio:
        """The fraction of the parameters that the busiest device of a worker reduces."""
        context, job = self.context, self.context.median_step.job
        stages_by_rank = (
            get_rank_stages(job.stages, rank) for rank in range(job.plan.parallelism.pipeline)
        )
        num_params = max(sum(stage.num_params for stage in stages) for stages in stages_by_rank)
        fraction = min(num_params / context.num_parameters, 1.0) / context.replicas_per_worker
        # Experts have fewer replicas, and a worker sends every parameter at least once.
        return max(fraction, 1 / context.workers.devices_per_worker)

    def _route_all_reduce(self, size: Bytes) -> Traffic:
        """Return the traffic of the all-reduces of all groups, which run at once."""
        message, algorithm = self._shard_message(size), self.algorithm(size)
        return self._traffic_builder.collective_traffic(message, self._groups, algorithm)

    @property
    def _groups(self) -> tuple[DeviceGroup, ...]:
        return tuple(self._traffic_builder.mesh.groups_of_all_stages(self._shard_message(0.0)))

    @cached_property
    def _traffic_builder(self) -> TrafficBuilder:
        context = self.context
        plan, cluster, profile = context.plan, context.cluster, context.profile
        nodes = NodePlacement.from_plan(plan, profile)
        placement = build_network_placement(plan.cluster, cluster, profile, context.seed, nodes)
        return make_traffic_builder(plan, self._cost_model, placement)


def all_reduce_bytes(size: Bytes, num_workers: Count) -> Bytes:
    """Return the bytes that each worker sends, and receives, in an all-reduce.

    For p workers and S bytes, this is 2 (p - 1) / p · S.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication Operations in
    MPICH, 2005 (from memory). It is a lower bound.

    >>> all_reduce_bytes(8.0, 4)
    12.0
    """
    return 2 * (num_workers - 1) / num_workers * size


def _inter_worker_cost_model(
    context: RunContext, cluster: Cluster, dims: ParallelDims
) -> CostModel:
    worker_cost_model = context.median_step.job.cost_model
    profile = context.profile if context.profile.followed_rates else worker_cost_model.profile
    return replace(worker_cost_model, cluster=cluster, profile=profile, dims=dims, servers=None)


class ParameterChunk(NamedTuple):
    """Parameters that are sent as one message.

    Fields:
        fragment: Index of its Streaming DiLoCo fragment: the chunks that are due in the same step.
        fraction: Fraction of all parameters.
        needed_at: Fraction of a step at which the forward pass needs the chunk.
        ready_at: Fraction of a step after which the chunk no longer changes.
    """

    fragment: int
    fraction: Ratio
    needed_at: Ratio = 0.0
    ready_at: Ratio = 1.0


def equal_chunks(num_fragments: int) -> tuple[ParameterChunk, ...]:
    """Split the parameters into equal fragments, regardless of layers."""
    return tuple(ParameterChunk(fragment, 1 / num_fragments) for fragment in range(num_fragments))


def layer_chunks(step: Prediction, num_fragments: int) -> tuple[ParameterChunk, ...]:
    """Return one parameter chunk per layer, assigned round-robin to the DiLoCo fragments."""
    cost_model = step.job.cost_model
    forward_times: list[Seconds] = []  # of each layer, for one micro-batch
    backward_times: list[Seconds] = []
    for lowered in step.job.stages:
        for passes, count in lowered.layer_passes:
            forward = cost_model.items_timing(passes.forward, "forward")
            backward = cost_model.items_timing(passes.backward, "backward")
            forward_times += [max(forward.device_time, forward.end_if_idle)] * count
            backward_times += [max(backward.device_time, backward.end_if_idle)] * count
    step_time = max(step.step_time_s, sum(forward_times) + sum(backward_times))
    forward_starts = accumulate(forward_times, initial=0.0)
    backward_remaining = accumulate(backward_times, initial=0.0)
    layers = [layer for lowered_stage in step.job.stages for layer in lowered_stage.stage.layers]
    num_parameters = step.job.model.parameters
    chunks: list[ParameterChunk] = []
    for layer, needed_time, remaining_time in zip(
        layers, forward_starts, backward_remaining, strict=False
    ):
        if layer.parameters:
            fragment, fraction = len(chunks) % num_fragments, layer.parameters / num_parameters
            needed_at, ready_at = needed_time / step_time, 1 - remaining_time / step_time
            chunks.append(ParameterChunk(fragment, fraction, needed_at, ready_at))
    return tuple(chunks)
