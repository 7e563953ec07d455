"""Simulate a step on a shared network, where messages contend for links.

One clock and one fluid network carry the step of interest, other jobs that repeat their steps until
it ends, and background traffic. Messages slow the kernels of their own ranks, but not those of
devices that forward them.

Limits: with blocking launches, the host does not wait for the delay that contention adds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Protocol

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.event import SendFn, StepSimulation
from rehearsal.simulator.engines.kernel_slowdown import SharedCoreTracker
from rehearsal.simulator.engines.network import FluidNetwork
from rehearsal.simulator.engines.network.bottleneck_links import BottleneckLinks
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class NetworkTraffic(Protocol):
    """The interface of a routed message; `Traffic` implements it."""

    def bind(self, network: FluidNetwork, *, expanded: bool = False) -> SendFn:
        """Return a function that sends the message on `network`.

        `expanded` forces a message-by-message simulation.
        """

    def flows(self, *, expanded: bool = False) -> Iterable[Flows]:
        """Return each distinct set of network flows that sending the message starts."""

    def is_sequential(self, *, expanded: bool = False) -> bool:
        """Return whether the message's sets of flows are active only one at a time."""


@dataclass(frozen=True, slots=True, eq=False)
class NetworkTenant:
    """A job that uses the shared network: its op graph and the traffic of its ops.

    Fields:
        is_exact: If false, only the most congested links are simulated.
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
        tenant: The step of interest, which must be free of deadlocks if there is other traffic.
        bandwidth: Bandwidth of every link [B/s].
        other_tenants: Jobs that start with it and repeat their steps until it ends.
    """
    clock = Clock()
    binding_links = _find_binding_links((tenant, *other_tenants), sources, bandwidth)
    network = FluidNetwork(clock, bandwidth, binding_links)
    shared_simulation = _SharedSimulation(clock, network)
    for background_source in sources:
        background_source.start(network, shared_simulation.is_running)
    for other_tenant in other_tenants:
        shared_simulation.repeat(other_tenant)
    on_complete = shared_simulation.stop if other_tenants or sources else None
    simulation = shared_simulation.prepare_step(tenant, on_complete)
    if isinstance(simulation.overlap_tracker, SharedCoreTracker):
        network.on_cpu_demand = simulation.overlap_tracker.set_cpu_demand
    simulation.start()
    if on_complete:
        clock.run(until=shared_simulation.done)
    else:
        clock.run_all()
    return simulation.finish()


def _find_binding_links(
    tenants: Sequence[NetworkTenant],
    background_sources: Sequence[BackgroundSource],
    bandwidth: FloatArray,
) -> BottleneckLinks | None:
    """Return the links that can be a bottleneck; None if every link costs CPU time."""
    overlap = tenants[0].graph.overlap
    if overlap is not None and overlap.shared_cores < inf:
        return None
    concurrent_flows = [background_source.flow for background_source in background_sources]
    sequential_flows = []
    all_traffic = [traffic for tenant in tenants for traffic in tenant.traffic_by_op.values()]
    use_counts = Counter(map(id, all_traffic))
    for traffic in {id(traffic): traffic for traffic in all_traffic}.values():
        # Traffic that several ops share can overlap with itself.
        if use_counts[id(traffic)] == 1 and traffic.is_sequential():
            sequential_flows.append(list(traffic.flows()))
        else:
            concurrent_flows += traffic.flows()
    return BottleneckLinks(
        concurrent_flows, sequential_flows, bandwidth, is_exact=tenants[0].is_exact
    )


class _SharedSimulation:
    """A simulation of several jobs on one clock and network, until the main step ends."""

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
        self, tenant: NetworkTenant, on_complete: Callable[[], None] | None
    ) -> StepSimulation:
        """Build the simulation of a step that starts now."""
        traffic_by_op = tenant.traffic_by_op
        bound = {each: each.bind(self.network) for each in dict.fromkeys(traffic_by_op.values())}
        send_fns = {op_index: bound[traffic] for op_index, traffic in traffic_by_op.items()}
        return StepSimulation(self.clock, _launch_only_graph(tenant), send_fns, on_complete)

    def repeat(self, tenant: NetworkTenant) -> None:
        """Start a job's step now, and again whenever it ends, until the simulation stops."""
        if self.is_running():
            self.prepare_step(tenant, lambda: self.repeat(tenant)).start()


def _launch_only_graph(tenant: NetworkTenant) -> OpGraph:
    """Return a job's op graph in which ops that use the network take only launch time."""
    graph = tenant.graph
    device_time = list(graph.device_time)
    end_if_idle = list(graph.end_if_idle)
    for op_index in tenant.traffic_by_op:
        # Not the host time: that of a blocking launch includes the message itself.
        end_if_idle[op_index] = max(end_if_idle[op_index] - device_time[op_index], 0.0)
        device_time[op_index] = 0.0
    return replace(graph, device_time=device_time, end_if_idle=end_if_idle)
