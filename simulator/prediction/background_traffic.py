"""Simulate a job, or a series of collectives, among background network traffic.

This module is imported only for routed networks under the event engine.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.engines.event import SendFn
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.network import FluidNetwork
from rehearsal.simulator.engines.network.background_traffic import (
    build_periodic_messages,
    build_stream,
)
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.traffic import (
    MAX_SCALAR_BYTES,
    Traffic,
    share_links_evenly,
)
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes, raise_deadlock
from rehearsal.simulator.engines.routing.node_bandwidth import (
    count_node_gpus,
    get_whole_network,
    has_rails,
)
from rehearsal.simulator.engines.routing.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.routing.workload_routing import NetworkPlacement, RoutedWorkload
from rehearsal.simulator.engines.shared_network import (
    BackgroundSource,
    NetworkTenant,
    NetworkTraffic,
    simulate_on_shared_network,
)
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.cluster import BackgroundSection
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import Job, build_job, build_job_graph
from rehearsal.simulator.prediction.step.simulated_step import SimulatedStep, run_ops
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.topologies.graphs import PartitionError
from rehearsal.topologies.nvlink_domains import NvlinkDomainGraph
from rehearsal.units import Seconds

# Lower bounds on the simulator's own CPU time.
_CPU_TIME_PER_MESSAGE: Seconds = 0.2e-6
_CPU_TIME_PER_PULSE: Seconds = 15e-6
_CPU_TIME_PER_CALL: Seconds = 130e-6
_CROSS_TRAFFIC_FRACTION = 0.25  # of a link, assumed for the cost estimate


def simulate_contended(
    job: Job, routed: RoutedWorkload, *, is_expanded: bool = False
) -> SimulatedStep:
    """Simulate a job on a network with shared links.

    With `is_expanded`, every point-to-point message of each collective is simulated separately.

    Raises:
        DeadlockError: The schedule cannot finish.
        Infeasible: Failed links disconnect a background flow or job.
    """
    background = job.plan.cluster.background
    if background:  # it would keep a deadlocked step running, so rule that out first
        graph = run_ops(job, lambda graph: compute_longest_path(replace(graph, overlap=None))).graph
    else:
        graph = build_job_graph(job)
    if not is_expanded and _can_run_as_flows(job, routed):
        flows = {sequence: traffic.as_one_flow for sequence, traffic in routed.traffic.items()}
        routed = replace(routed, traffic=flows)
    tenant = _build_tenant(job, routed, graph)
    if any(section.period for section in background):
        # The uncontended step time is a lower bound on how long the flows run.
        duration = max(compute_longest_path(replace(graph, overlap=None)).end)
        check_limits(_cross_traffic_costs(background, duration, routed.builder))
    if is_expanded:
        check_limits([_expansion_cost(routed)])
        traffic_by_op = {
            index: _ExpandedTraffic(traffic) for index, traffic in tenant.traffic_by_op.items()
        }
        tenant = NetworkTenant(graph, traffic_by_op)
    times = _simulate_with_background(tenant, background, routed.builder)
    if min(times.end) < 0:
        raise_deadlock(job.workload, times.end)
    return SimulatedStep(job, graph, times)


def _can_run_as_flows(job: Job, routed: RoutedWorkload) -> bool:
    """Return whether a step takes as long with each collective as one flow.

    It does if they cannot overlap, because they wait on one stream, or if they share links evenly.
    """
    cluster = job.plan.cluster
    if cluster.background or cluster.shared_cores:
        return False
    table = job.workload.op_table
    sequences = job.workload.sequences
    kinds = set(zip(table.sequence_indices, table.ranks, table.streams, strict=True))
    queues = {(ranks, stream) for i, ranks, stream in kinds if sequences[i] in routed.traffic}
    return len(queues) == 1 or share_links_evenly(set(routed.traffic.values()))


def simulate_collective_series(
    collectives: Sequence[Traffic], background: Iterable[BackgroundSection], builder: TrafficBuilder
) -> list[Seconds]:
    """Return the end time of each of several consecutive collectives [s].

    Raises:
        Infeasible: Failed links disconnect a background flow or job.
    """
    num_calls = len(collectives)
    background = list(background)
    duration = sum(traffic.isolated_time() for traffic in collectives)
    cause = f"each of {num_calls:,} calls is simulated among the cross traffic"
    call_cost = SimulationCost(
        num_calls * _CPU_TIME_PER_CALL, "collective.calls", cause, "use fewer calls"
    )
    check_limits([call_cost, *_cross_traffic_costs(background, duration, builder)])
    zeros = [0.0] * num_calls
    op_graph = OpGraph(
        device_time=zeros,
        end_if_idle=zeros,
        host_time=zeros,
        successors=[[index + 1] for index in range(num_calls - 1)] + [[]],
        num_predecessors=[0] + [1] * (num_calls - 1),
        ops_by_rank=[list(range(num_calls))],
        ranks=[(0,)] * num_calls,
        blocks_host=[False] * num_calls,
    )
    tenant = NetworkTenant(op_graph, dict(enumerate(collectives)))
    return _simulate_with_background(tenant, background, builder).end


def _expansion_cost(routed_workload: RoutedWorkload) -> SimulationCost:
    """Return a lower bound on the simulator's CPU time if every message is simulated."""
    calls = routed_workload.count_calls().items()
    num_messages = sum(count * traffic.rounds.num_messages for traffic, count in calls)
    cause = f"each of {num_messages:,} messages would be simulated separately"
    return SimulationCost(
        num_messages * _CPU_TIME_PER_MESSAGE, "--expand", cause, "expand a smaller job"
    )


def _cross_traffic_costs(
    background: Iterable[BackgroundSection], duration: Seconds, builder: TrafficBuilder
) -> Iterator[SimulationCost]:
    """Yield lower bounds on the simulator's CPU time for each periodic background flow."""
    rate = _CROSS_TRAFFIC_FRACTION * float(builder.router.bandwidth.min())
    for index, section in enumerate(background):
        if section.period and section.size is not None and rate:
            num_messages = round(duration / max(section.period, section.size / rate))
            yield SimulationCost(
                num_messages * _CPU_TIME_PER_PULSE,
                f"cluster.background[{index}].period",
                f"each of {num_messages:,} messages of this flow is simulated separately",
                "describe the flow by its rate instead",
            )


class _ExpandedTraffic(NamedTuple):
    """Traffic in which every point-to-point message is simulated separately."""

    traffic: NetworkTraffic

    def bind(self, network: FluidNetwork, *, expanded: bool = True) -> SendFn:
        """Return a function that starts the transfers on `network`."""
        return self.traffic.bind(network, expanded=expanded)

    def flows(self, *, expanded: bool = True) -> Iterable[Flows]:
        """Return the flows that the traffic puts on the network."""
        return self.traffic.flows(expanded=expanded)

    def is_sequential(self, *, expanded: bool = True) -> bool:
        """Return whether the flows run one after the other."""
        return self.traffic.is_sequential(expanded=expanded)


def _simulate_with_background(
    tenant: NetworkTenant, background: Iterable[BackgroundSection], builder: TrafficBuilder
) -> OpTimes:
    router = builder.router
    gpus_per_node = builder.endpoint_costs.gpus_per_node
    host_limits = builder.layouts.message_router.host_limits
    placement = NetworkPlacement(router, host_limits=host_limits)
    sections = list(background)
    return simulate_on_shared_network(
        tenant,
        host_limits.apply_to(router).bandwidth,
        other_tenants=[
            _build_background_job(section, placement, gpus_per_node)
            for section in sections
            if section.plan
        ],
        sources=[
            _build_background_source(section, placement, gpus_per_node)
            for section in sections
            if not section.plan
        ],
    )


def _build_tenant(job: Job, routed_workload: RoutedWorkload, op_graph: OpGraph) -> NetworkTenant:
    traffic = dict(routed_workload.traffic)
    is_exact = not any(op_traffic.single_flow for op_traffic in traffic.values())
    for sequence, op_traffic in traffic.items():
        # A scalar's many messages would cost most of the simulation, and delay nothing.
        is_scalar = routed_workload.messages[sequence].message.num_bytes <= MAX_SCALAR_BYTES
        if is_scalar and not op_traffic.cpu_cost.is_nonzero:
            traffic[sequence] = op_traffic.as_one_flow
    by_sequence = [traffic.get(sequence) for sequence in job.workload.sequences]
    by_op = enumerate(map(by_sequence.__getitem__, job.workload.op_table.sequence_indices))
    traffic_by_op = {index: op_traffic for index, op_traffic in by_op if op_traffic is not None}
    return NetworkTenant(op_graph, traffic_by_op, is_exact=is_exact)


def _find_node(placement: NetworkPlacement, host: int, gpus_per_node: int) -> int:
    """Return the node on a host, since background traffic names the graph's own hosts."""
    router = placement.router
    hosts = get_whole_network(router).hosts
    num_rails = count_node_gpus(router, gpus_per_node) if has_rails(router) else 1
    return hosts.index(host * num_rails) // num_rails if hosts else host


def _build_background_job(
    section: BackgroundSection, placement: NetworkPlacement, gpus_per_node: int
) -> NetworkTenant:
    """Load a background job's plan file and build its step as a user of the shared network."""
    assert section.plan is not None
    assert section.first_node is not None
    first_device = _find_node(placement, section.first_node, gpus_per_node) * gpus_per_node
    plan = resolve_plan(Plan.load(section.plan))
    background_job = build_job(plan, placement=placement._replace(first_device=first_device))
    assert background_job.routed is not None
    op_graph = build_job_graph(background_job)
    return _build_tenant(background_job, background_job.routed, op_graph)


def _build_background_source(
    section: BackgroundSection, placement: NetworkPlacement, gpus_per_node: int
) -> BackgroundSource:
    assert section.from_ is not None
    assert section.to is not None
    router = placement.router
    endpoints = (
        _find_node(placement, section.from_, gpus_per_node),
        _find_node(placement, section.to, gpus_per_node),
    )
    if isinstance(router, NvlinkDomainGraph):  # background flows use the inter-node network
        gpus_per_node = router.gpus_per_node
        router = router.graph
    if has_rails(router):
        # On a rail network each GPU is a host, and a node sends from its first GPU.
        source_host, destination_host = (node * gpus_per_node for node in endpoints)
        endpoints = (source_host, destination_host)
    router = get_whole_network(router).with_routing(num_flows=1)  # it is not a library's message
    router = placement.host_limits.apply_to_cross_traffic(router, len(placement.router.bandwidth))
    try:
        if section.rate is not None:
            return build_stream(router, endpoints, section.rate)
        assert section.size is not None
        assert section.period is not None
        return build_periodic_messages(router, endpoints, section.size, section.period)
    except PartitionError as error:
        raise Infeasible(str(error)) from None
