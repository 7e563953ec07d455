"""Estimate message times on a network topology by routing a sample of the messages.

For each pattern, mesh axis and size range, one message is routed with all its groups sending at
once. Its slowdown relative to a non-blocking network then scales all such messages. This captures
oversubscription, ECMP hash collisions and degraded links, and simulates about as fast as without a
topology.

Limits: different messages do not contend for links. All pipeline stages get the slowdown of the
slowest routed stage. Messages between sites keep their closed-form time, except for all-reduces on
a graph, whose phases within the sites add to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields, replace
from math import log2
from statistics import median
from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.mapping.windows import sum_link_latencies
from rehearsal.simulator.engines.mapping.workload_routing import (
    NetworkPlacement,
    make_traffic_builder,
)
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.primitives.workload import Message, SimulatedRank
from rehearsal.topologies.graphs import GraphError
from rehearsal.topologies.units import Ratio, Seconds

# Large stages each span many switches and look alike, so a few are enough. Small stages differ in
# which switches they share.
_MAX_ROUTED_DEVICES = 256
_OCTAVES_PER_SIZE_CLASS = 2


@dataclass(frozen=True, slots=True, eq=False)
class _TopologySlowdowns:
    """Uncontended message times on a topology, relative to a non-blocking network."""

    builders: Sequence[TrafficBuilder]
    switch_cost_model: CostModel
    routed_stages: range
    _cache: dict[tuple[object, ...], Ratio] = field(default_factory=dict)

    def get(self, message: Message) -> Ratio:
        """Return the cached slowdown of messages of this pattern, axis and size range."""
        size_class = log2(1 + message.num_bytes) // _OCTAVES_PER_SIZE_CLASS
        routes_every_pair = message.axis == "pipeline" and self.routed_stages.step == 1
        pair = message.pair if routes_every_pair else None
        cache_key = (message.pattern, message.axis, size_class, pair, message.sends)
        if cache_key not in self._cache:
            of_all_ranks = replace(message, senders=None)
            slowdowns = (self._measure_slowdown(each, of_all_ranks) for each in self.builders)
            self._cache[cache_key] = median(slowdowns)
        return self._cache[cache_key]

    def _measure_slowdown(self, builder: TrafficBuilder, message: Message) -> Ratio:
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
        return (
            max(stage_times) / self.switch_cost_model.message_time(message) if stage_times else 1.0
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class _SampledCostModel(CostModel):
    """A cost model that scales message times by their slowdown on a network topology."""

    shares_nics: ClassVar[bool] = False
    slowdowns: _TopologySlowdowns
    has_site_graphs: bool

    @override
    def flight_time(self, send: Message) -> Seconds:
        """Return the flight time with the latency of the route between the two stages."""
        builder = self.slowdowns.builders[0]
        time = self.slowdowns.switch_cost_model.flight_time(send)
        if self.count_sites(send) > 1 or not sum_link_latencies(builder.router):
            return time
        devices = [self.dims.device_index(stage, 0) for stage in send.pair]
        return time + float(builder.router.routes([devices]).latency[0])

    @override
    def message_time(self, message: Message) -> Seconds:
        """Return the time of a message on the otherwise idle network topology.

        Raises:
            Infeasible: Failed links disconnect its group, or its switches cannot reduce.
        """
        time = self.slowdowns.switch_cost_model.message_time(message)
        if message.time is not None or not time:
            return time
        spans_sites = self.count_sites(message) > 1
        if spans_sites and not (self.has_site_graphs and message.pattern == "all-reduce"):
            return time
        try:
            slowdown = self.slowdowns.get(message)
        except GraphError as error:
            raise Infeasible(str(error)) from None
        # The routed stages may all lie within sites.
        return time * (max(slowdown, 1.0) if spans_sites else slowdown)


def build_sampled_cost_model(
    plan: ResolvedPlan, cost_model: CostModel, placements: Sequence[NetworkPlacement]
) -> CostModel:
    """Return a copy of `cost_model` with message times for the plan's network topology.

    The plan must have an explicit topology between its nodes and none within them. The
    `placements` differ in their ECMP hash, and each message takes its median time on them.
    """
    network = plan.cluster.network
    pp = plan.parallelism.pipeline
    assert network is not None, "the plan has a graph between its nodes"
    num_routed_stages = max(_MAX_ROUTED_DEVICES * pp // plan.world_size, 1)
    # Bad cables and a stated placement can affect any stage.
    is_irregular = network.names_cables or not isinstance(network.placement, str)
    stages = range(0, pp, 1 if is_irregular else -(-pp // num_routed_stages))
    builders = [make_traffic_builder(plan, cost_model, placement) for placement in placements]
    field_names = [model_field.name for model_field in fields(cost_model) if model_field.init]
    init_kwargs = {name: getattr(cost_model, name) for name in field_names}
    return _SampledCostModel(
        **init_kwargs,
        slowdowns=_TopologySlowdowns(builders, cost_model, stages),
        has_site_graphs=network.topology != "switch",
    )
