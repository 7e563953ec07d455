"""Simulate a step on a shared network, where messages contend for links.

One clock and one fluid network carry the step of interest, other jobs that repeat their steps until
it ends, and background traffic. Messages slow the kernels of their own ranks, but not those of
devices that forward them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any, Protocol

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.event import SendFn, StepSimulation
from rehearsal.simulator.engines.graph import OpGraph, OpTimes
from rehearsal.simulator.engines.network import FluidNetwork
from rehearsal.simulator.engines.network.binding_links import BindingLinks
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.slowdown import SharedCoreTracker
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class NetworkTraffic(Protocol):
    """The interface of a routed message; `Traffic` implements it."""

    def run(self, network: FluidNetwork, *, expanded: bool = False) -> Any:
        """Send the message and return the event of its arrival.

        `expanded` forces a message-by-message simulation.
        """

    def flows(self, *, expanded: bool = False) -> Iterable[Flows]:
        """Return each distinct set of flows that `run` starts."""

    def is_sequential(self, *, expanded: bool = False) -> bool:
        """Return whether only one of these flow sets is active at a time."""


@dataclass(frozen=True, slots=True, eq=False)
class NetworkTenant:
    """One job's step, with the traffic of the ops that use the network.

    Fields:
        is_exact: If false, only the links with the worst collisions are simulated.
    """

    graph: OpGraph
    traffic_by_op: Mapping[int, NetworkTraffic]
    is_exact: bool = True


class BackgroundSource(Protocol):
    """The interface of a source of background traffic."""

    @property
    def flow(self) -> Flows:
        """The flow that the source puts on the network."""

    def start(self, network: FluidNetwork, is_running: Callable[[], bool]) -> None:
        """Start sending, and continue while `is_running()` holds."""


def simulate_on_shared_network(
    tenant: NetworkTenant,
    bandwidth: FloatArray,
    other_tenants: Sequence[NetworkTenant] = (),
    sources: Sequence[BackgroundSource] = (),
) -> OpTimes:
    """Return the op times of a step that shares the network with other traffic.

    Args:
        tenant: The step of interest, which must be free of deadlocks.
        bandwidth: Bandwidth of every link [B/s].
        other_tenants: Jobs that start with it and repeat their steps until it ends.
    """
    clock = Clock()
    binding = _find_binding_links((tenant, *other_tenants), sources, bandwidth)
    network = FluidNetwork(clock, bandwidth, binding)
    shared = _SharedSimulation(clock, network)
    for source in sources:
        source.start(network, shared.is_running)
    for other_tenant in other_tenants:
        shared.repeat(other_tenant)
    simulation = shared.prepare_step(tenant, shared.stop)
    if isinstance(simulation.overlap_tracker, SharedCoreTracker):
        network.on_cpu_demand = simulation.overlap_tracker.set_cpu_demand
    simulation.start()
    clock.run(until=shared.done)
    return simulation.to_times()


def _find_binding_links(
    tenants: Sequence[NetworkTenant], sources: Sequence[BackgroundSource], bandwidth: FloatArray
) -> BindingLinks | None:
    """Return the links that can limit a flow; None if every link costs CPU time."""
    overlap = tenants[0].graph.overlap
    if overlap is not None and overlap.shared_cores < inf:
        return None
    concurrent, sequential = [source.flow for source in sources], []
    all_traffic = [traffic for tenant in tenants for traffic in tenant.traffic_by_op.values()]
    use_counts = Counter(map(id, all_traffic))
    for traffic in {id(traffic): traffic for traffic in all_traffic}.values():
        # Traffic that several ops share can overlap with itself.
        if use_counts[id(traffic)] == 1 and traffic.is_sequential():
            sequential.append(list(traffic.flows()))
        else:
            concurrent += traffic.flows()
    return BindingLinks(concurrent, sequential, bandwidth, is_exact=tenants[0].is_exact)


class _SharedSimulation:
    """The clock, the network, and the event that ends the step of interest."""

    def __init__(self, clock: Clock, network: FluidNetwork) -> None:
        self.clock = clock
        self.network = network
        self.done = clock.event()

    def is_running(self) -> bool:
        return not self.done.triggered

    def stop(self) -> None:
        """End the simulation, after the events that are due now."""
        self.done.succeed()

    def prepare_step(
        self, tenant: NetworkTenant, on_complete: Callable[[], None]
    ) -> StepSimulation:
        """Build the simulation of a step that starts now."""
        # The default argument binds each op's own traffic.
        send_fns: dict[int, SendFn] = {
            op_index: lambda traffic=traffic: traffic.run(self.network)  # type: ignore[misc]
            for op_index, traffic in tenant.traffic_by_op.items()
        }
        return StepSimulation(self.clock, _launch_only_graph(tenant), send_fns, on_complete)

    def repeat(self, tenant: NetworkTenant) -> None:
        """Start a job's step now, and again whenever it ends, until the simulation stops."""
        if self.is_running():
            self.prepare_step(tenant, lambda: self.repeat(tenant)).start()


def _launch_only_graph(tenant: NetworkTenant) -> OpGraph:
    """Return the graph with only the launch time left for routed ops."""
    graph = tenant.graph
    device_time, end_if_idle = list(graph.device_time), list(graph.end_if_idle)
    for op_index in tenant.traffic_by_op:
        device_time[op_index], end_if_idle[op_index] = 0.0, graph.host_time[op_index]
    return replace(graph, device_time=device_time, end_if_idle=end_if_idle)
