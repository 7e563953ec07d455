"""A job, or a row of collectives, on a network that background traffic shares.

Loaded only for plans that name a graph and are run with the event engine.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.engines.graph import Graph, Times
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.engines.mapping.routing import Place, RoutedWorkload
from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.network import FluidNetwork
from rehearsal.simulator.engines.network.background import pulses, stream
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.router import Router
from rehearsal.simulator.engines.network.traffic import Traffic
from rehearsal.simulator.engines.shared_network import Sendable, Source, Tenant, simulate_shared
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import BackgroundSection
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.step.job import Job, job_graph, prepare
from rehearsal.simulator.process.limits import Effort, check_limits
from rehearsal.topologies.graphs import CutError
from rehearsal.topologies.machine import Machine
from rehearsal.topologies.racks import Racks
from rehearsal.topologies.units import Seconds

# Least CPU time of each; see `effort.py`.
_PER_MESSAGE: Seconds = 0.2e-6
_PER_PULSE: Seconds = 15e-6
_PER_CALL: Seconds = 130e-6
_CONTENDED = 0.25  # share of a link that cross traffic is assumed to get


def simulate_contended(
    job: Job, routed: RoutedWorkload, graph: Graph, *, is_expanded: bool = False
) -> Times:
    """Ready and end times of a job's ops on the network that it shares.

    Args:
        job: priced, with its messages on a network.
        routed: those messages.
        graph: of its ops; they can run to their end.
        is_expanded: send every message of its collectives by itself.

    Raises:
        Infeasible: failed links cut the way of a flow, or of another job.
    """
    background = job.plan.cluster.background
    tenant = _tenant(job, routed, graph)
    if any(each.period for each in background):
        duration = max(longest_path(replace(graph, pace=None)).end)
        check_limits(_cross_traffic(background, duration, routed.builder))
    if is_expanded:
        check_limits([_expansion(job, routed)])
        sent = {index: _Expanded(each) for index, each in tenant.sent.items()}
        tenant = Tenant(graph, sent)
    return _among(tenant, background, routed.builder)


def simulate_row(
    row: Sequence[Traffic], background: Iterable[BackgroundSection], builder: TrafficBuilder
) -> list[Seconds]:
    """End of each of some collectives that run one after the other [s].

    Args:
        row: what they do to the network.
        background: what others send over it.
        builder: that made the row, on its network.

    Raises:
        Infeasible: failed links cut the way of a flow, or of another job.
    """
    count, background = len(row), list(background)
    duration = sum(traffic.isolated_time() for traffic in row)
    cause = f"each of {count:,} calls is simulated among the cross traffic"
    calls = Effort(count * _PER_CALL, "collective.calls", cause, "use fewer calls")
    check_limits([calls, *_cross_traffic(background, duration, builder)])
    idle = [0.0] * count
    graph = Graph(
        busy=idle,
        issued=idle,
        host=idle,
        successors=[[place + 1] for place in range(count - 1)] + [[]],
        num_before=[0] + [1] * (count - 1),
        programs=[list(range(count))],
        ranks=[(0,)] * count,
        host_waits=[False] * count,
    )
    tenant = Tenant(graph, dict(enumerate(row)))
    return _among(tenant, background, builder).end


def _expansion(job: Job, routed: RoutedWorkload) -> Effort:
    """Lower estimate for sending every message of a step by itself."""
    sent = (routed.traffic.get(op.body) for op in job.workload.ops)
    count = sum(each.rounds.num_messages for each in sent if each is not None)
    cause = f"each of {count:,} messages would be simulated separately"
    return Effort(count * _PER_MESSAGE, "--expand", cause, "expand a smaller job")


def _cross_traffic(
    background: Iterable[BackgroundSection], duration: Seconds, builder: TrafficBuilder
) -> Iterator[Effort]:
    """Lower estimates for periodic flows beside a job that takes some time."""
    rate = _CONTENDED * float(builder.router.bandwidth.min())
    for number, each in enumerate(background):
        if each.period and each.size is not None and rate:
            count = round(duration / max(each.period, each.size / rate))
            yield Effort(
                count * _PER_PULSE,
                f"cluster.background[{number}].period",
                f"each of {count:,} messages of this flow is simulated separately",
                "describe the flow by its rate instead",
            )


class _Expanded(NamedTuple):
    """Traffic of which every message is sent by itself."""

    traffic: Sendable

    def run(self, network: FluidNetwork, *, expanded: bool = True) -> Any:
        """Send it, and return the event that it has arrived."""
        return self.traffic.run(network, expanded=expanded)

    def flows(self, *, expanded: bool = True) -> Iterable[Flows]:
        """What that puts on the network."""
        return self.traffic.flows(expanded=expanded)

    def is_in_turn(self, *, expanded: bool = True) -> bool:
        """Whether only one of them is under way at a time."""
        return self.traffic.is_in_turn(expanded=expanded)


def _among(
    tenant: Tenant, background: Iterable[BackgroundSection], builder: TrafficBuilder
) -> Times:
    router, per_node = builder.router, builder.hosts.per_node
    place = Place(router, limits=builder.limits)
    sections = list(background)
    return simulate_shared(
        tenant,
        builder.limits.on(router).bandwidth,
        others=[_other(one, place, per_node) for one in sections if one.plan],
        sources=[_source(one, router, per_node) for one in sections if not one.plan],
    )


def _tenant(job: Job, routed: RoutedWorkload, graph: Graph) -> Tenant:
    ops = enumerate(job.workload.ops)
    traffic = routed.traffic
    sent = {index: traffic[op.body] for index, op in ops if op.body in traffic}
    return Tenant(graph, sent, is_exact=not any(t.whole for t in traffic.values()))


def _other(section: BackgroundSection, place: Place, per_node: int) -> Tenant:
    """Another job's step, from its plan's file."""
    assert section.plan is not None
    assert section.first_node is not None
    first = section.first_node * per_node
    plan = with_micro_batches(Plan.load(section.plan))
    other = prepare(plan, place=place._replace(first=first))
    assert other.routed is not None
    graph = job_graph(other)
    return _tenant(other, other.routed, graph)


def _source(section: BackgroundSection, router: Router, per_node: int) -> Source:
    assert section.from_ is not None
    assert section.to is not None
    ends = (section.from_, section.to)
    if isinstance(router, Racks):  # flows name nodes, and take the network between them
        per_node, router = router.per_node, router.graph
    if isinstance(router, Machine):
        router = router.wiring  # between the nodes; its links come first
    elif per_node > 1:
        # On rails hosts are devices, and a node sends by its first.
        first, last = (node * per_node for node in ends)
        ends = (first, last)
    try:
        return _flow(section, router, ends)
    except CutError as error:
        raise Infeasible(str(error)) from None


def _flow(section: BackgroundSection, router: Router, ends: tuple[int, int]) -> Source:
    if section.rate is not None:
        return stream(router, ends, section.rate)
    assert section.size is not None
    assert section.period is not None
    return pulses(router, ends, section.size, section.period)
