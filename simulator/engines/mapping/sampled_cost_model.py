"""Estimate message times on a graph by routing a sample of the messages.

A message takes its ideal-switch time multiplied by the slowdown of its class. The slowdown comes
from routing one message of the class with all groups that send it at once, so it includes
oversubscription, hash collisions and degraded links. The workload then needs no op per message and
simulates about as fast as on a switch.

Limits: different messages do not contend for links. All pipeline stages get the slowdown of the
slowest routed stage.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from math import log2

from typing_extensions import override

from rehearsal.simulator.engines.mapping.routing import NetworkPlacement, make_traffic_builder
from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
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
class _GraphSlowdowns:
    """Uncontended message times on a graph relative to those on an ideal switch."""

    builder: TrafficBuilder
    switch_cost_model: CostModel
    routed_stages: range
    _cache: dict[tuple[object, ...], Ratio] = field(default_factory=dict)

    def get(self, message: Message) -> Ratio:
        """Return the cached slowdown of a message's class."""
        size_class = log2(1 + message.num_bytes) // _OCTAVES_PER_SIZE_CLASS
        routes_every_pair = message.axis == "pipeline" and self.routed_stages.step == 1
        pair = message.pair if routes_every_pair else None
        key = (message.pattern, message.axis, size_class, pair, message.sends)
        if key not in self._cache:
            self._cache[key] = self._measure(message)
        return self._cache[key]

    def _measure(self, message: Message) -> Ratio:
        ranks_per_stage = int(self.switch_cost_model.dims.ranks_per_stage)
        stage_messages = (
            SentMessage(message, (SimulatedRank(0, stage, 0, ranks_per_stage),))
            for stage in self.routed_stages
        )
        # Stages with the same groups, as for the `model` axis, are routed only once.
        message_by_groups = {
            tuple(self.builder.mesh.groups(message, stage_message.sim_ranks)): stage_message
            for stage_message in stage_messages
        }
        times = [
            self.builder.build_traffic(stage_message).isolated_time()
            for stage_message in message_by_groups.values()
            if self.builder.shares_links(stage_message, has_switched_nodes=True)
        ]
        return max(times) / self.switch_cost_model.message_time(message) if times else 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _SampledCostModel(CostModel):
    """A cost model that scales message times by their slowdown on a graph."""

    slowdowns: _GraphSlowdowns

    @override
    def message_time(self, message: Message) -> Seconds:
        """Return the uncontended time of a message on the graph.

        Raises:
            Infeasible: Failed links disconnect its group, or its switches cannot reduce.
        """
        time = self.slowdowns.switch_cost_model.message_time(message)
        if message.time is not None or not time:
            return time
        try:
            return time * self.slowdowns.get(message)
        except GraphError as error:
            raise Infeasible(str(error)) from None


def build_sampled_cost_model(
    plan: ResolvedPlan, cost_model: CostModel, placement: NetworkPlacement
) -> CostModel:
    """Return a copy of `cost_model` with the message times of the plan's graph.

    The plan must have a graph between its nodes and none within them.
    """
    network, pp = plan.cluster.network, plan.parallelism.pipeline
    assert network is not None, "the plan has a graph between its nodes"
    num_routed_stages = max(_MAX_ROUTED_DEVICES * pp // plan.world_size, 1)
    has_bad_links = network.failed or network.degraded  # these can affect any stage
    stages = range(0, pp, 1 if has_bad_links else -(-pp // num_routed_stages))
    builder = make_traffic_builder(plan, cost_model, placement)
    names = [model_field.name for model_field in fields(cost_model) if model_field.init]
    init_kwargs = {name: getattr(cost_model, name) for name in names}
    return _SampledCostModel(**init_kwargs, slowdowns=_GraphSlowdowns(builder, cost_model, stages))
