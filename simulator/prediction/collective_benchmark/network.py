"""One collective on a graph: how long it takes there, and what links carry.

Loaded only for plans that name a graph; all of this is NumPy.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.cost_models.collectives.algorithm import Algorithm, Pattern
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.engines.mapping.cables import has_switches, ideal_clusters, lower_bound
from rehearsal.simulator.engines.mapping.domains import in_domains
from rehearsal.simulator.engines.mapping.hosts import Hosts
from rehearsal.simulator.engines.mapping.mesh import Group, Mesh
from rehearsal.simulator.engines.mapping.rings import Rings
from rehearsal.simulator.engines.mapping.routing import plan_place
from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.prediction.collective_benchmark.checks import options_of, parts
from rehearsal.simulator.prediction.collective_benchmark.parts import CollectivePart, alone, asked
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.contention import simulate_row
from rehearsal.simulator.prediction.effort import check_routing_effort
from rehearsal.simulator.prediction.results.links import approximation, busiest_of, network_json
from rehearsal.simulator.pricing.choice import algorithm_on_graph, choose
from rehearsal.simulator.pricing.textbook import AUTO, Way
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Message
from rehearsal.topologies.graphs import GraphError
from rehearsal.topologies.graphs.arrays import Floats
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Bytes, Seconds


class _Way(NamedTuple):
    """An algorithm, and what it does to the network."""

    row: Algorithm
    traffic: Traffic


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class CollectiveNetwork:
    """What a collective does to a network.

    Fields:
        builder: that placed it.
        link_bytes: of every link, in the order of the router [B].
        approximate: what is not exact, and why.
    """

    builder: TrafficBuilder
    link_bytes: Floats
    approximate: tuple[str, ...]

    def utilization(self, time: Seconds) -> Floats:
        """Bytes ÷ (bandwidth · time) of every link [1].

        Args:
            time: of the collective [s].
        """
        width = self.builder.router.bandwidth * (time or np.inf)
        return np.asarray(self.link_bytes / width)

    def to_json(self, time: Seconds) -> dict[str, Any]:
        """Plain data in SI units.

        Args:
            time: of the collective [s].
        """
        links = busiest_of(self.builder.router, self.link_bytes, time, 8)
        return {
            "link_bytes": float(self.link_bytes.sum()),
            **network_json(self.builder, list(self.approximate), links),
            "left_out": [],  # algorithms that were too large; programs may read it
        }


def run(
    plan: CollectivePlan, profile: Profile, seed: int = 0
) -> tuple[tuple[CollectivePart, ...], CollectiveNetwork]:
    """Parts of a collective, and what they do to the network.

    Args:
        plan: what runs, and where; it names a graph.
        profile: constants to price with.
        seed: of hashed routes.

    Raises:
        Infeasible: failed links cut the ranks apart, or switches cannot add.
    """
    check_routing_effort(plan.cluster)
    builder = _builder(plan, profile, seed)
    carried = np.zeros(len(builder.router.bandwidth))
    if plan.num_ranks == 1:
        network = CollectiveNetwork(builder=builder, link_bytes=carried, approximate=())
        return alone(plan, profile), network
    calls, ranks = plan.collective.calls, tuple(range(plan.num_ranks))
    size = plan.collective.size / calls
    try:
        ways = [
            _way(builder, pattern, algorithm, size, ranks)
            for pattern, algorithm in parts(plan.collective)
        ]
    except GraphError as error:
        raise Infeasible(str(error)) from None
    times = _times(plan, builder, [way.traffic for way in ways])
    found = tuple(_part(plan, builder, way, time) for way, time in zip(ways, times, strict=True))
    for way in ways:
        carried += calls * way.traffic.bytes_on_links()
    approximate = (
        approximation(f"{way.row.name} {way.row.pattern}", way.traffic)
        for way in ways
        if not way.traffic.is_exact
    )
    network = CollectiveNetwork(builder=builder, link_bytes=carried, approximate=tuple(approximate))
    return found, network


def _part(
    plan: CollectivePlan, builder: TrafficBuilder, way: _Way, time: Seconds
) -> CollectivePart:
    """Prediction for a pattern that took `time` in all."""
    calls, ranks = plan.collective.calls, tuple(range(plan.num_ranks))
    size, row = plan.collective.size / calls, way.row
    options = builder.arranged(row.pattern, size, (ranks,), row.name).options
    return CollectivePart(
        pattern=row.pattern,
        algorithm=row.name,
        protocol=builder.hosts.fit([ranks]).protocol,
        time_s=time,
        steps=calls * row.steps(len(ranks), size, options),
        wire_bytes=calls * row.wire_bytes(size, len(ranks), options),
        form=way.traffic.form,
        is_exact=way.traffic.is_exact,
    )


def _builder(plan: CollectivePlan, profile: Profile, seed: int) -> TrafficBuilder:
    cluster = plan.build_cluster()
    place = plan_place(plan.cluster, cluster, profile, seed)
    router, _, limits = in_domains(place, plan.cluster, cluster, profile)
    hosts = Hosts.of(cluster, profile)
    return TrafficBuilder(
        router=router,
        mesh=Mesh(Degrees(1, plan.num_ranks, 1)),
        hosts=hosts,
        rings=Rings(router=router, hosts=hosts, places=plan.collective.ring_order),
        algorithm=AUTO,
        usual=partial(_usual, plan, profile, router),
        on_switch=partial(_on_switch, plan, profile, router),
        limits=limits,
        options=options_of(plan.collective, plan.cluster),
    )


def _usual(plan: CollectivePlan, profile: Profile, router: Router, message: Message) -> str:
    """Algorithm that the devices' library takes."""
    options = options_of(plan.collective, plan.cluster)
    pattern: Pattern = message.pattern  # type: ignore[assignment]  # no send
    members, allowed = asked(plan, profile, pattern, AUTO, options)
    return algorithm_on_graph(
        pattern, message.size, members, allowed, has_switches=has_switches(router)
    )


def _on_switch(
    plan: CollectivePlan, profile: Profile, router: Router, message: Message, name: str
) -> Way | None:
    """Price by an algorithm on the ideal switch; None where that is no lower bound."""
    ideal = ideal_clusters(router, plan.cluster, plan.build_cluster(), profile)
    if ideal is None:
        return None
    options = options_of(plan.collective, plan.cluster)
    pattern: Pattern = message.pattern  # type: ignore[assignment]  # no send

    def price(which: int) -> Way:
        members, allowed = asked(plan, profile, pattern, name, options, ideal[which])
        return choose(pattern, message.size, members, allowed)

    try:
        return lower_bound(name, price)
    except ValueError:  # no protocol serves it there
        return None


def _way(
    builder: TrafficBuilder, pattern: Pattern, algorithm: str, size: Bytes, ranks: Group
) -> _Way:
    """Algorithm of a pattern, and its traffic."""
    message = Message(pattern, pattern, "data", size)  # type: ignore[arg-type]  # or a gather
    if algorithm == AUTO:
        algorithm = builder.usual(message)
    ideal = builder.on_switch(message, algorithm)
    traffic = builder.placed(pattern, size, (ranks,), algorithm, ideal)
    return _Way(TABLE[pattern, algorithm], traffic)


def _times(plan: CollectivePlan, builder: TrafficBuilder, row: list[Traffic]) -> list[Seconds]:
    """Time of each part, all its calls together [s]."""
    calls, background = plan.collective.calls, plan.cluster.background
    if not background:
        return [calls * traffic.isolated_time() for traffic in row]
    every = [traffic for traffic in row for _ in range(calls)]
    end = simulate_row(every, background, builder)
    return [after - before for before, after in pairwise([0.0, *end[calls - 1 :: calls]])]
