"""Estimate message times on a network topology by routing a sample of the messages.

For each pattern, mesh axis and size range, one message is routed with all its groups sending at
once. Its slowdown relative to a non-blocking network then scales all such messages. This captures
oversubscription, ECMP hash collisions and degraded links, and simulates about as fast as without a
topology. The slowdowns are in `NETWORK_TABLE`, for all plans with the same network and groups.

Limits: different messages do not contend for links. All pipeline stages get the slowdown of the
slowest routed stage.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from functools import partial
from itertools import chain
from math import ceil, log2
from statistics import median
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.engines.network.network_table import NETWORK_TABLE
from rehearsal.simulator.engines.network.traffic import MAX_SCALAR_BYTES
from rehearsal.simulator.engines.routing.connection_windows import sum_link_latencies
from rehearsal.simulator.engines.routing.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.routing.workload_routing import (
    NetworkPlacement,
    make_traffic_builder,
)
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import Message, SimulatedRank
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.topologies.graphs import GraphError
from rehearsal.units import Ratio, Seconds

# Large stages each span many switches and look alike, so a few are enough. Small stages differ in
# which switches they share.
_MAX_ROUTED_DEVICES = 256
_OCTAVES_PER_SIZE_CLASS = 3
_SEND_PATTERNS = frozenset({"send", "neighbour-exchange"})


@dataclass(frozen=True, slots=True, eq=False)
class _MessageSampler:
    """Finds uncontended message times on a topology, relative to a non-blocking network.

    Fields:
        has_one_send: Whether the send between the first two stages stands for all.
        has_long_links: Whether routes add a latency, with which a slowdown depends on the size.
    """

    builders: Sequence[TrafficBuilder]
    switch_cost_model: CostModel
    routed_stages: tuple[int, ...]
    has_one_send: bool
    has_long_links: bool

    def find_slowdown(self, message: Message) -> Ratio:
        """Return the slowdown of messages of this pattern, axis and size range."""
        if message.num_bytes <= MAX_SCALAR_BYTES and not self.has_long_links:
            return 1.0
        sample = self._choose_sample(message)
        switch_time = self.switch_cost_model.message_time(sample)
        # The algorithm and the time stand for all that the cost model and its profile contribute.
        key = (sample, self.routed_stages, self._get_algorithm(sample), switch_time)
        slowdowns = [
            NETWORK_TABLE.look_up(
                (*key, builder.layouts, builder.mesh, builder.dp_algorithm),
                partial(self._measure_slowdown, builder, sample, switch_time),
            )
            for builder in self.builders
        ]
        return median(slowdowns)

    def _choose_sample(self, message: Message) -> Message:
        """Return the message that stands for all like this one, in any plan."""
        sample = replace(message, name="", senders=None)
        if message.axis == "pipeline" and self.has_one_send:
            sample = replace(sample, pair=(0, 1))
        if self.has_long_links or message.sends:
            return sample
        size_class = round(log2(message.num_bytes) / _OCTAVES_PER_SIZE_CLASS)
        rounded = replace(sample, num_bytes=2.0 ** (_OCTAVES_PER_SIZE_CLASS * size_class))
        return rounded if self._get_algorithm(rounded) == self._get_algorithm(sample) else sample

    def _get_algorithm(self, message: Message) -> str:
        if message.pattern in _SEND_PATTERNS:
            return ""
        return self.builders[0].library_algorithm(message)

    def _measure_slowdown(
        self, builder: TrafficBuilder, message: Message, switch_time: Seconds
    ) -> Ratio:
        ranks_per_stage = int(self.switch_cost_model.dims.ranks_per_stage)
        stage_messages = (
            SentMessage(message, (SimulatedRank(0, stage, 0, ranks_per_stage),))
            for stage in self.routed_stages
        )
        # Stages with the same groups, as for the `model` axis, are routed only once.
        message_by_groups = {
            tuple(builder.mesh.groups(message, stage_message.sim_ranks)): stage_message
            for stage_message in stage_messages
        }
        stage_times = [
            builder.build_traffic(stage_message).isolated_time()
            for stage_message in message_by_groups.values()
            if builder.shares_links(stage_message, has_switched_nodes=True)
        ]
        return max(stage_times, default=switch_time) / switch_time


@dataclass(frozen=True, slots=True, kw_only=True)
class _SampledCostModel(CostModel):
    """A cost model that scales message times by their slowdown on a network topology."""

    is_sampled: ClassVar[bool] = True
    sampler: _MessageSampler

    @override
    def flight_time(self, send: Message) -> Seconds:
        """Return the flight time with the latency of the route between the two stages."""
        builder = self.sampler.builders[0]
        time = self.sampler.switch_cost_model.flight_time(send)
        if self.count_sites(send) > 1 or not self.sampler.has_long_links:
            return time
        devices = [self.dims.device_index(stage, 0) for stage in send.pair]
        return time + float(builder.router.routes([devices]).latency[0])

    @override
    def message_time(self, message: Message) -> Seconds:
        """Return the time of a message on the otherwise idle network topology.

        Raises:
            Infeasible: Failed links disconnect its group, or its switches cannot reduce.
        """
        time = self.sampler.switch_cost_model.message_time(message)
        if not time or self.sampler.switch_cost_model.is_intra_node(message):
            return time
        try:
            return time * self.sampler.find_slowdown(message)
        except GraphError as error:
            raise Infeasible(str(error)) from None


def build_sampled_cost_model(
    plan: ResolvedPlan, cost_model: CostModel, placements: Sequence[NetworkPlacement]
) -> CostModel:
    """Return a copy of `cost_model` with message times for the plan's network topology.

    The plan must have an explicit topology between its nodes and none within them. The
    `placements` differ in their ECMP hash, and each message takes its median time on them.
    """
    network = plan.cluster.network
    assert network is not None, "the plan has a graph between its nodes"
    builders = [make_traffic_builder(plan, cost_model, placement) for placement in placements]
    # Bad cables and a stated placement can affect any stage.
    is_irregular = network.names_cables or not isinstance(network.placement, str)
    pp = plan.parallelism.pipeline
    stages = tuple(range(pp)) if is_irregular else _sample_stages(builders[0])
    has_one_send = len(stages) < pp and not cost_model.sites
    field_names = [model_field.name for model_field in fields(cost_model) if model_field.init]
    init_kwargs = {name: getattr(cost_model, name) for name in field_names}
    has_long_links = sum_link_latencies(builders[0].router) > 0
    sampler = _MessageSampler(builders, cost_model, stages, has_one_send, has_long_links)
    return _SampledCostModel(**init_kwargs, sampler=sampler)


def _sample_stages(builder: TrafficBuilder) -> tuple[int, ...]:
    """Return a few evenly spaced stages from each set of stages that are at the same sites."""
    mesh = builder.mesh
    device_sites = builder.layouts.message_router.device_sites
    ranks = range(int(mesh.dims.ranks_per_stage))
    stages_by_sites: dict[tuple[int, ...], list[int]] = {}
    for stage in range(int(mesh.dims.pipeline)):
        sites = device_sites and tuple(device_sites[mesh.device(stage, rank)] for rank in ranks)
        stages_by_sites.setdefault(sites, []).append(stage)
    num_routed = max(_MAX_ROUTED_DEVICES // len(ranks), 1)
    samples = (stages[:: ceil(len(stages) / num_routed)] for stages in stages_by_sites.values())
    return tuple(chain(*samples))
