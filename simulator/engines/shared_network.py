"""Steps on a network that they share: messages contend with each other and others'.

One clock and one fluid network carry the step that is asked about, other jobs that
repeat theirs until it is over, and streams of a constant rate. Where a graph says so,
messages slow the kernels of the ranks that they start from (`slowdown.py`), not those
of devices that they pass through.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Protocol

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.crowding import Crowding
from rehearsal.simulator.engines.event import Carry, Run
from rehearsal.simulator.engines.graph import Graph, Times
from rehearsal.simulator.engines.network import FluidNetwork
from rehearsal.simulator.engines.network.binding_links import BindingLinks
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.topologies.graphs.arrays import Floats


class Sendable(Protocol):
    """What a message does to the network: `engines.network.Traffic`."""

    def run(self, network: FluidNetwork, *, expanded: bool = False) -> Any:
        """Send it, and return the event that it has arrived.

        Args:
            network: that carries it.
            expanded: message by message in any case.
        """

    def flows(self, *, expanded: bool = False) -> Iterable[Flows]:
        """What that puts on the network, each kind at least once."""

    def is_in_turn(self, *, expanded: bool = False) -> bool:
        """Whether only one of these flows is under way at a time."""


@dataclass(frozen=True, slots=True, eq=False)
class Tenant:
    """One job's step, and which of its ops go through the network.

    Fields:
        graph: priced ops.
        sent: what the op of an index sends.
        is_exact: if not, links other than those of the worst collisions are left out.
    """

    graph: Graph
    sent: Mapping[int, Sendable]
    is_exact: bool = True


class Source(Protocol):
    """Background traffic: those of `rehearsal.simulator.engines.network.background`."""

    @property
    def flow(self) -> Flows:
        """What it puts on the network."""

    def begin(self, network: FluidNetwork, goes_on: Callable[[], bool]) -> None:
        """Begin to send, and go on while told so."""


def simulate_shared(
    tenant: Tenant, bandwidth: Floats, others: Sequence[Tenant] = (), sources: Sequence[Source] = ()
) -> Times:
    """Ready and end times of every op of a step among others.

    Args:
        tenant: the step that is asked about; it can run to its end.
        bandwidth: of every link [B/s].
        others: jobs that begin with it and repeat their steps until it is over.
        sources: of background traffic.
    """
    clock = Clock()
    binding = _binding((tenant, *others), sources, bandwidth)
    network = FluidNetwork(clock, bandwidth, binding)
    scene = _Scene(clock, network)
    for source in sources:
        source.begin(network, scene.goes_on)
    for other in others:
        scene.repeat(other)
    run = scene.run(tenant, scene.stop)
    if isinstance(run.pacing, Crowding):
        network.on_demand = run.pacing.demand
    run.begin()
    clock.run(until=scene.over)
    return run.times()


def _binding(
    tenants: Sequence[Tenant], sources: Sequence[Source], bandwidth: Floats
) -> BindingLinks | None:
    """Links that can hold anybody back; None where processors feel every byte."""
    pace = tenants[0].graph.pace
    if pace is not None and pace.cores < inf:
        return None
    at_once, in_turn = [source.flow for source in sources], []
    sent = [each for tenant in tenants for each in tenant.sent.values()]
    times = Counter(map(id, sent))
    for each in {id(each): each for each in sent}.values():
        if times[id(each)] == 1 and each.is_in_turn():
            in_turn.append(list(each.flows()))
        else:
            at_once += each.flows()
    return BindingLinks(at_once, in_turn, bandwidth, is_exact=tenants[0].is_exact)


class _Scene:
    """The clock, the network, and whether the step that counts is over."""

    def __init__(self, clock: Clock, network: FluidNetwork) -> None:
        self.clock = clock
        self.network = network
        self.over = clock.event()

    def goes_on(self) -> bool:
        """Whether the step that counts is still running."""
        return not self.over.triggered

    def stop(self) -> None:
        """End the simulation, after the events that are due now."""
        self.over.succeed()

    def run(self, tenant: Tenant, complete: Callable[[], None]) -> Run:
        """A step that is to begin now."""
        carry: dict[int, Carry] = {
            index: lambda sent=sent: sent.run(self.network)  # type: ignore[misc]
            for index, sent in tenant.sent.items()
        }
        return Run(self.clock, _only_issued(tenant), carry, complete)

    def repeat(self, tenant: Tenant) -> None:
        """Begin a job's step now, and again whenever it ends, until all is over."""
        if self.goes_on():
            self.run(tenant, lambda: self.repeat(tenant)).begin()


def _only_issued(tenant: Tenant) -> Graph:
    """Graph in which what the network carries only has to be issued."""
    graph = tenant.graph
    busy, issued = list(graph.busy), list(graph.issued)
    for index in tenant.sent:
        busy[index], issued[index] = 0.0, graph.host[index]
    return replace(graph, busy=busy, issued=issued)
