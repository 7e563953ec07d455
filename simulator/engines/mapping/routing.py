"""A workload on a graph: every message that shares links has its own place on it.

Loaded only for plans that name a graph; all of this is NumPy.

Limits: messages inside a node whose fabric is a switch share nothing, and are priced
as on any switch. Another job on the same fabric has the devices of this plan's nodes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial
from typing import NamedTuple

from rehearsal.simulator.engines.mapping.cables import (
    has_switches,
    host_limits,
    ideal_clusters,
    lower_bound,
)
from rehearsal.simulator.engines.mapping.detail import affordable, has_too_many_calls
from rehearsal.simulator.engines.mapping.hosts import Hosts
from rehearsal.simulator.engines.mapping.mesh import Group, Mesh
from rehearsal.simulator.engines.mapping.rings import Places, Rings
from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.network import RingOrder, Router, Traffic
from rehearsal.simulator.engines.network.host_limits import NO_LIMITS, HostLimits
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.lowering.message_ops import Merged, Sent, written_out
from rehearsal.simulator.planning.machine_graph import Rates, build_machine
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.pricing.link_fits import adapter_rate
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.pricing.textbook import Way
from rehearsal.simulator.primitives.workload import Axis, Body, Message, Workload
from rehearsal.topologies.graphs import GraphError
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile

_OF_LAYERS: tuple[Axis, ...] = ("tensor", "context", "expert", "expert-inside")
_MOST_KNOWN = 500  # messages on one machine that are worth their memory


@dataclass(frozen=True, slots=True, eq=False)
class RoutedWorkload:
    """A workload, and what its messages do to the network.

    Fields:
        workload: with a body of its own for each message at each place.
        traffic: of the bodies whose message shares links.
        sent: of all bodies of one message, that message and who starts it.
        builder: that made the traffic.
        merged: the passes whose equal layers are merged.
    """

    workload: Workload
    traffic: Mapping[Body, Traffic]
    sent: Mapping[Body, Sent]
    builder: TrafficBuilder
    merged: Sequence[Merged] = ()


class Place(NamedTuple):
    """Where a job sits on a network.

    Fields:
        router: links and routes between devices.
        first: device of its rank 0.
        limits: of each node, beside those of its links.
    """

    router: Router
    first: int = 0
    limits: HostLimits = NO_LIMITS


def plan_place(
    section: ClusterSection,
    cluster: Cluster,
    profile: Profile,
    seed: int,
    *,
    has_others: bool = False,
) -> Place:
    """Graph of a plan's devices, with the rates that were measured.

    Args:
        section: the plan's hardware, which has a graph.
        cluster: built of it.
        profile: constants to price with.
        seed: of hashed routes.
        has_others: whether hosts that the plan's workers leave free send, too.
    """
    rates = Rates(adapter_rate(cluster.network, profile), adapter_rate(cluster.fabric, profile))
    machine = build_machine(section, rates, seed=seed, has_others=has_others)
    assert machine is not None, "only plans with a graph come here"
    limits = host_limits(machine, cluster, profile, cluster.devices_per_node)
    return Place(machine, limits=limits)


def route(  # noqa: PLR0913 - what goes where, and one option
    plan: Plan,
    pricer: Pricer,
    workload: Workload,
    place: Place,
    microbatches: int,
    *,
    may_merge: bool = False,
) -> RoutedWorkload:
    """A plan's workload with its messages on a network.

    Args:
        plan: that was lowered.
        pricer: of its work, which knows its hardware and servers.
        workload: folded or not.
        place: on the network.
        microbatches: of the workload, which may be a shortened step [1].
        may_merge: whether equal layers are merged if their collectives are too many.

    Raises:
        Infeasible: failed links cut a group apart, or its switches cannot add.
    """
    builder = replace(make_builder(plan, pricer, place), servers=pricer.servers)
    has_plain_nodes = plan.cluster.node is None
    inline = _inside_nodes(pricer) if has_plain_nodes else ()
    counts = microbatches, plan.num_microbatches
    is_merged = may_merge and has_too_many_calls(workload, inline, counts)
    split, sent, merged = written_out(workload, inline, is_merged=is_merged)

    @cache  # each layer has its own messages, but they differ only in their names
    def carried(message: Sent) -> Traffic | None:
        is_shared = builder.shares_links(message, has_plain_nodes=has_plain_nodes)
        return builder.traffic(message) if is_shared else None

    try:
        traffic = {
            body: found
            for body, (message, roles, _) in sent.items()
            if (found := carried(Sent(replace(message, name=""), roles)))
        }
        simulated = affordable(traffic, sent, split, counts)
    except GraphError as error:
        raise Infeasible(str(error)) from None
    return RoutedWorkload(split, simulated, sent, builder, merged)


def _inside_nodes(pricer: Pricer) -> tuple[Axis, ...]:
    """Axes of the collectives in layers whose groups each lie within a node."""
    spans = {axis: pricer.degrees.placed(axis) for axis in _OF_LAYERS}
    per_node = pricer.cluster.devices_per_node
    return tuple(axis for axis, (ranks, stride) in spans.items() if not per_node % (ranks * stride))


def make_builder(plan: Plan, pricer: Pricer, place: Place) -> TrafficBuilder:
    """What makes traffic of a plan's messages.

    Args:
        plan: whose collectives they are.
        pricer: of its hardware, and of the mesh whose groups send.
        place: on the network.
    """
    hosts = Hosts.of(pricer.cluster, pricer.profile)
    places = plan.synchronization.ring_order
    # Processors that ranks share feel the bytes on every link.
    bundled = not plan.cluster.shared_cores
    known = _known(place, hosts, places, bundled=bundled)
    if len(known.traffic) > _MOST_KNOWN:
        known.traffic.clear()
    ideal = ideal_clusters(place.router, plan.cluster, pricer.cluster, pricer.profile)
    pricers = [
        pricer if each is pricer.cluster else replace(pricer, cluster=each) for each in ideal or ()
    ]

    def on_switch(message: Message, algorithm: str) -> Way | None:
        if not pricers:
            return None
        return lower_bound(algorithm, lambda at: pricers[at].way_of(message, algorithm))

    return TrafficBuilder(
        router=place.router,
        mesh=Mesh(pricer.degrees, place.first),
        hosts=hosts,
        rings=Rings(
            router=place.router, hosts=hosts, places=places, first=place.first, known=known.orders
        ),
        algorithm=plan.synchronization.algorithm,
        usual=partial(pricer.algorithm_on_graph, has_switches=has_switches(place.router)),
        on_switch=on_switch,
        limits=place.limits,
        bundled=bundled,
        made=known.traffic,
    )


class _Known(NamedTuple):
    """What plans with the same hardware need not find again."""

    orders: dict[Group, RingOrder]
    traffic: dict[tuple[object, ...], Traffic]


@lru_cache(maxsize=2)
def _known(place: Place, hosts: Hosts, places: Places, *, bundled: bool) -> _Known:
    """The same record for devices that are placed alike on the same machine."""
    del place, hosts, places, bundled
    return _Known({}, {})
