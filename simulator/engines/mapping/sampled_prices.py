"""Prices of messages on a graph, from a few of them that are routed.

A message takes its time on the ideal switch times the slowdown of its kind. That is
measured by routing one message of the kind, with all groups that send it at once, so it
includes oversubscription, hash collisions and degraded cables. The workload needs no op
for each message then, and costs about as much to simulate as on the switch.

Limits: different messages do not contend for links. All pipeline stages get the
slowdown of the slowest one that was routed.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from math import log2

from typing_extensions import override

from rehearsal.simulator.engines.mapping.routing import Place, make_builder
from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.lowering.message_ops import Sent
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.workload import Message, Role
from rehearsal.topologies.graphs import GraphError
from rehearsal.topologies.units import Ratio, Seconds

# Devices whose messages of one kind are routed. Large stages each span many switches,
# so they look alike; small ones differ in which switches they share.
_MOST_DEVICES = 256
_OCTAVES = 2  # of the sizes of one kind


@dataclass(frozen=True, slots=True, eq=False)
class _Slowdowns:
    """Times of messages alone on a graph over those on the switch.

    Fields:
        builder: routes messages on the graph.
        on_switch: prices them on the switch.
        stages: pipeline ranks whose messages are routed.
    """

    builder: TrafficBuilder
    on_switch: Pricer
    stages: range
    _known: dict[tuple[object, ...], Ratio] = field(default_factory=dict)

    def of(self, message: Message) -> Ratio:
        """Slowdown of a message [1]."""
        size = log2(1 + message.size) // _OCTAVES
        is_each_routed = message.axis == "pipeline" and self.stages.step == 1
        pair = message.pair if is_each_routed else None
        kind = (message.pattern, message.axis, size, pair, message.sends)
        if kind not in self._known:
            self._known[kind] = self._routed(message)
        return self._known[kind]

    def _routed(self, message: Message) -> Ratio:
        plane = int(self.on_switch.degrees.plane)
        places = (Sent(message, (Role(0, stage, 0, plane),)) for stage in self.stages)
        by_groups = {tuple(self.builder.mesh.groups(message, sent.roles)): sent for sent in places}
        times = [
            self.builder.traffic(sent).isolated_time()
            for sent in by_groups.values()
            if self.builder.shares_links(sent, has_plain_nodes=True)
        ]
        return max(times) / self.on_switch.message_time(message) if times else 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _GraphPricer(Pricer):
    """A pricer whose messages are slowed down by a graph."""

    slowdowns: _Slowdowns

    @override
    def message_time(self, item: Message) -> Seconds:
        """Time of a message alone on the graph.

        Raises:
            Infeasible: failed links cut its group apart, or its switches cannot add.
        """
        time = self.slowdowns.on_switch.message_time(item)
        if item.time is not None or not time:
            return time
        try:
            return time * self.slowdowns.of(item)
        except GraphError as error:
            raise Infeasible(str(error)) from None


def sampled_pricer(plan: Plan, pricer: Pricer, place: Place) -> Pricer:
    """A plan's pricer with the times that messages take on its graph.

    Args:
        plan: with a graph between its nodes, and none inside them.
        pricer: of its work on the switch.
        place: on the graph.
    """
    network, pipeline = plan.cluster.network, plan.parallelism.pipeline
    assert network is not None, "the plan has a graph between its nodes"
    count = max(_MOST_DEVICES * pipeline // plan.world_size, 1)
    is_faulty = network.failed or network.degraded  # which any one stage may meet
    stages = range(0, pipeline, 1 if is_faulty else -(-pipeline // count))
    slowdowns = _Slowdowns(make_builder(plan, pricer, place), pricer, stages)
    given = {f.name: getattr(pricer, f.name) for f in fields(pricer) if f.init}
    return _GraphPricer(**given, slowdowns=slowdowns)
