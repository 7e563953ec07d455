"""Route the messages of a workload over the links of a network topology.

This module uses NumPy and is imported only for plans with an explicit topology.

Limits: messages within a node whose fabric is a switch never contend and are timed as on a
non-blocking network. Other jobs on the network have the same devices as this plan.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import NamedTuple

from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.host_limit_links import NO_LIMITS, HostLimits
from rehearsal.simulator.engines.network.traffic import busiest_link_time
from rehearsal.simulator.engines.routing.device_groups import PlacedMesh
from rehearsal.simulator.engines.routing.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.routing.layout_planning import LayoutPlanner
from rehearsal.simulator.engines.routing.message_routing import get_message_router
from rehearsal.simulator.engines.routing.node_bandwidth import (
    compute_host_limits,
    get_whole_network,
    has_own_pcie,
    has_switches,
    lower_bound_estimate,
    non_blocking_clusters,
)
from rehearsal.simulator.engines.routing.ring_planning import WITHIN_NODES, NodeOrder, RingPlanner
from rehearsal.simulator.engines.routing.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.routing.typical_ecmp_hash import rank_traffic_hashes
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.lowering.message_ops import MergedSequence, SentMessage, split_message_ops
from rehearsal.simulator.planning.network.cluster_graph import build_cluster_graph
from rehearsal.simulator.planning.network.link_bandwidths import LinkBandwidths
from rehearsal.simulator.planning.network.routed_graph import DEFAULT_PLACEMENT, NodePlacement
from rehearsal.simulator.planning.network.sites import Sites, locate_sites
from rehearsal.simulator.planning.network.typical_random_graph import NO_DRAWS, Draws
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.primitives.workload import (
    LAYER_AXES,
    Axis,
    KernelSequence,
    Message,
    OverlappedMessage,
    Workload,
    iter_leaf_items,
)
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.collective_estimates import CollectiveEstimate
from rehearsal.simulator.timing.connection_and_host_limits import on_own_part_of_host
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.topologies.graphs import GraphError
from rehearsal.topologies.graphs.site_network import find_host_sites
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import Seconds

MAX_EVENTS = 50_000  # messages and phases per step: about one CPU second
_MESSAGES_PER_EVENT = 256
MAX_CALLS = 10_000  # collectives in the layers of a step: about as long


def has_too_many_collectives(
    workload: Workload, inline_axes: tuple[Axis, ...], microbatches: tuple[int, int]
) -> bool:
    """Return whether the layers call too many collectives to simulate one op each.

    The identical layers of each pass are then merged, and their calls form one flow.

    Args:
        inline_axes: Axes whose messages do not become ops.
        microbatches: See `coarsen_traffic`.
    """
    num_simulated, num_total = microbatches
    num_calls = 0.0
    for sequence, num_ops in workload.count_ops().items():
        # Ops beyond a multiple of the micro-batch count run once per step.
        per_microbatch, per_step = divmod(num_ops, num_simulated)
        for item, _, count in iter_leaf_items(sequence.items, sequence.phase):
            message = item.message if isinstance(item, OverlappedMessage) else item
            if count > 1 and isinstance(message, Message) and message.axis not in inline_axes:
                num_calls += (per_microbatch * num_total + per_step) * count
    return num_calls > MAX_CALLS


def coarsen_traffic(
    traffic: Mapping[KernelSequence, Traffic],
    messages: Mapping[KernelSequence, SentMessage],
    workload: Workload,
    microbatches: tuple[int, int],
) -> Mapping[KernelSequence, Traffic]:
    """Reduce each op's network traffic to one flow if the step has too many events.

    An MoE step has thousands of all-to-alls with thousands of messages each. Beyond `MAX_EVENTS`,
    each collective is timed once on the idle network. It then runs as one flow of that duration,
    which contends with others by its bytes on each link.

    Args:
        traffic: Traffic of one call, for each sequence whose message shares links.
        microbatches: Number of micro-batches in `workload` and in the full training step. Events
            are counted for the full step.
    """
    is_merged = any(messages[sequence].num_calls > 1 for sequence in traffic)
    if not is_merged and _count_events(traffic, workload, microbatches) <= MAX_EVENTS:
        return traffic
    calls = {sequence: (traffic[sequence], messages[sequence].num_calls) for sequence in traffic}
    # Equal messages keep sharing one `Traffic` object.
    repeat_traffic = {call: Traffic.repeated(*call) for call in dict.fromkeys(calls.values())}
    return {sequence: repeat_traffic[call] for sequence, call in calls.items()}


def _count_events(
    traffic: Mapping[KernelSequence, Traffic], workload: Workload, microbatches: tuple[int, int]
) -> int:
    """Count the network events, messages and collective phases, of the full training step."""
    num_simulated, num_total = microbatches
    num_events = 0
    for sequence, num_calls in workload.count_ops().items():
        if sequence not in traffic:
            continue
        call_traffic = traffic[sequence]
        per_microbatch, per_step = divmod(num_calls, num_simulated)
        if call_traffic.form == "rounds":
            # Every distinct message of an uneven round is solved separately.
            num_events += call_traffic.rounds.num_distinct_messages * per_microbatch * num_total
        if call_traffic.num_events > 1:
            calls = per_microbatch * num_total + per_step
            num_events += call_traffic.num_events * calls * _relative_event_cost(call_traffic)
    return num_events


def _relative_event_cost(traffic: Traffic) -> int:
    """Return the cost of an event, which grows with the messages whose rates it solves again."""
    num_concurrent = traffic.rounds.num_distinct_messages // len(traffic.rounds)
    return 1 if traffic.is_sequential() else 1 + num_concurrent // _MESSAGES_PER_EVENT


@dataclass(frozen=True, slots=True, eq=False)
class RoutedWorkload:
    """A workload with the network traffic of its messages.

    Fields:
        workload: Has a separate kernel sequence for each message and set of senders.
        traffic: Traffic of each sequence whose message shares links.
        messages: Message and senders of each single-message sequence.
        merged_passes: Passes whose identical layers were merged.
        hash_draws: The seeds among which the ECMP hash was chosen, if the plan left it open.
    """

    workload: Workload
    traffic: Mapping[KernelSequence, Traffic]
    messages: Mapping[KernelSequence, SentMessage]
    builder: TrafficBuilder
    merged_passes: Sequence[MergedSequence] = ()
    hash_draws: Draws = NO_DRAWS

    def count_calls(self) -> Counter[Traffic]:
        """Return how many ops send each traffic."""
        calls: Counter[Traffic] = Counter()
        for sequence, num_ops in self.workload.count_ops().items():
            if sequence in self.traffic:
                calls[self.traffic[sequence]] += num_ops
        return calls

    def busiest_link_time(self, sequences: Sequence[KernelSequence]) -> Seconds:
        """Return the time that the messages of concurrent sequences need on their busiest link."""
        calls = [(self.traffic[sequence], 1) for sequence in sequences if sequence in self.traffic]
        return busiest_link_time(calls) if calls else 0.0


def rank_step_hashes(routed: RoutedWorkload, microbatches: tuple[int, int]) -> Draws:
    """Rank the ECMP hashes for a step's messages. For `microbatches`, see `coarsen_traffic`."""
    num_simulated, num_total = microbatches
    calls_by_axis: dict[Axis, Counter[Traffic]] = defaultdict(Counter)
    for sequence, num_ops in routed.workload.count_ops().items():
        if sequence in routed.traffic:
            message, _, calls_per_op = routed.messages[sequence]
            per_microbatch, per_step = divmod(num_ops, num_simulated)
            num_calls = (per_microbatch * num_total + per_step) * calls_per_op
            calls_by_axis[message.axis][routed.traffic[sequence]] += num_calls
    return rank_traffic_hashes(routed.builder, calls_by_axis.values())


class NetworkPlacement(NamedTuple):
    """A job's position on a network, and the host limits of its nodes.

    Fields:
        copies: The device offsets of workers that run the job's step at the same time.
        node_order: The ring order of all their nodes; None for that of the job's own plan.
    """

    router: Router
    first_device: int = 0
    host_limits: HostLimits = NO_LIMITS
    copies: tuple[int, ...] = ()
    node_order: NodeOrder | None = None


def build_network_placement(
    cluster_config: ClusterSection,
    cluster: Cluster,
    profile: Profile,
    seed: int,
    nodes: NodePlacement = DEFAULT_PLACEMENT,
) -> NetworkPlacement:
    """Build a plan's network topology, with calibrated link bandwidths and host limits.

    Args:
        seed: Seed of ECMP hashing.
    """
    # A described node's graph shows what larger groups share, so its links have a pair's rate.
    fabric = on_own_part_of_host(cluster, profile, 2) if cluster_config.node else cluster.fabric
    link_bandwidths = calibrate_bandwidths(cluster.network, fabric, profile)
    topology = build_cluster_graph(cluster_config, link_bandwidths, seed=seed, placement=nodes)
    assert topology is not None, "only plans with a graph come here"
    host_limits = compute_host_limits(topology, cluster, profile, cluster.gpus_per_node)
    if fabric != cluster.fabric and not has_own_pcie(cluster_config, cluster):
        # Groups that leave the node cross the whole host, as in `build_comm_group`.
        host_limits = host_limits._replace(each_gpu=nic_bandwidth(cluster.fabric, profile))
    return NetworkPlacement(topology, host_limits=host_limits)


def calibrate_bandwidths(network: Link, fabric: Link, profile: Profile) -> LinkBandwidths:
    """Return the rates that the links between and within nodes achieve."""
    network_rate = partial(nic_bandwidth, network, profile)
    return LinkBandwidths(network_rate(), nic_bandwidth(fabric, profile), network_rate)


def route_workload(  # noqa: PLR0913 - five inputs and one option
    plan: ResolvedPlan,
    cost_model: CostModel,
    workload: Workload,
    placement: NetworkPlacement,
    num_microbatches: int,
    *,
    may_merge: bool = False,
) -> RoutedWorkload:
    """Route a workload's messages on the network.

    Args:
        num_microbatches: Micro-batches in `workload`, which may be a shortened step.
        may_merge: Whether to merge identical layers that have too many collectives.

    Raises:
        Infeasible: Failed links disconnect a group, or its switches cannot reduce.
    """
    builder = replace(
        make_traffic_builder(plan, cost_model, placement), exchange=cost_model.servers
    )
    has_switched_nodes = plan.cluster.node is None
    inline_axes = list_intra_node_axes(cost_model) if has_switched_nodes else ()
    microbatch_counts = num_microbatches, plan.num_microbatches
    is_merged = may_merge and has_too_many_collectives(workload, inline_axes, microbatch_counts)
    split_workload, messages, merged_passes = split_message_ops(
        workload, inline_axes, merge_repeats=is_merged, is_blocking=cost_model.profile.is_blocking
    )

    # Each layer has its own messages, but they differ only in their names and are routed once.
    unnamed_messages = {
        sequence: SentMessage(replace(message, name=""), sim_ranks)
        for sequence, (message, sim_ranks, _) in messages.items()
    }

    try:
        traffic_by_message = {
            message: builder.build_traffic(message)
            for message in dict.fromkeys(unnamed_messages.values())
            if builder.shares_links(message, has_switched_nodes=has_switched_nodes)
        }
        traffic = {
            sequence: traffic_by_message[sent]
            for sequence, sent in unnamed_messages.items()
            if sent in traffic_by_message
        }
        coarsened_traffic = coarsen_traffic(traffic, messages, split_workload, microbatch_counts)
    except GraphError as error:
        raise Infeasible(str(error)) from None
    return RoutedWorkload(split_workload, coarsened_traffic, messages, builder, merged_passes)


def list_intra_node_axes(cost_model: CostModel) -> tuple[Axis, ...]:
    """Return the TP, CP and EP axes whose process groups each lie within one node."""
    layouts = {axis: cost_model.dims.device_layout(axis) for axis in LAYER_AXES}
    gpus_per_node = cost_model.cluster.gpus_per_node
    return tuple(
        axis
        for axis, (group_size, stride) in layouts.items()
        # Blocks that divide the node size never straddle a node boundary.
        if not gpus_per_node % (group_size * stride)
    )


def make_traffic_builder(
    plan: ResolvedPlan, cost_model: CostModel, placement: NetworkPlacement
) -> TrafficBuilder:
    """Build the `TrafficBuilder` for a plan's messages."""
    if (sites := locate_sites(plan, plan.profile)) != cost_model.sites:
        cost_model = replace(cost_model, sites=sites)
    node_order = placement.node_order or plan.synchronization.ring_order
    return build_traffic_builder(plan.cluster, cost_model, placement, node_order)


def build_traffic_builder(
    cluster_config: ClusterSection,
    cost_model: CostModel,
    placement: NetworkPlacement,
    node_order: NodeOrder,
    options: CollectiveOptions = DEFAULT_OPTIONS,
) -> TrafficBuilder:
    """Build the `TrafficBuilder` for the messages that `cost_model` times on an ideal switch."""
    router = placement.router
    sites = cost_model.sites
    if cost_model.runs_library:
        node_order = find_library_order(cluster_config, node_order)
    endpoint_costs = EndpointCosts.from_cluster(cost_model.cluster, cost_model.profile)
    if has_own_pcie(cluster_config, cost_model.cluster):
        endpoint_costs = replace(endpoint_costs, fabric_limit=inf)
    # With shared CPU cores, the bytes on every link cost time. SHARP loads parallel links unevenly.
    bundled = not cluster_config.shared_cores and cost_model.dp_algorithm != "in-network"
    ideal_clusters = non_blocking_clusters(
        router, cluster_config, cost_model.cluster, cost_model.profile
    )
    if sites:  # the graph has the links between sites
        cost_model = replace(cost_model, sites=None)
    ideal_cost_models = [
        cost_model if cluster is cost_model.cluster else replace(cost_model, cluster=cluster)
        for cluster in ideal_clusters or ()
    ]

    def ideal_estimate(message: Message, algorithm: str) -> CollectiveEstimate | None:
        if not ideal_cost_models:
            return None
        try:
            return lower_bound_estimate(
                algorithm,
                lambda index: ideal_cost_models[index].estimate_with_algorithm(message, algorithm),
            )
        except ValueError:  # no protocol serves it there
            return None

    message_router = get_message_router(
        router=router,
        endpoint_costs=endpoint_costs,
        host_limits=placement.host_limits,
        bundled=bundled,
        device_sites=_list_device_sites(cluster_config, router, sites),
        has_ring_slots=cost_model.has_ring_slots,
    )
    ring_planner = RingPlanner(
        router=router,
        endpoint_costs=endpoint_costs,
        node_order=node_order,
        first_device=placement.first_device,
        has_ring_slots=cost_model.has_ring_slots,
    )
    return TrafficBuilder(
        layouts=LayoutPlanner(
            message_router=message_router,
            ring_planner=ring_planner,
            options=options,
        ),
        mesh=PlacedMesh(cost_model.dims, placement.first_device, placement.copies),
        dp_algorithm=cost_model.dp_algorithm,
        library_algorithm=partial(cost_model.algorithm_on_graph, has_switches=has_switches(router)),
        library_all_reduces=cost_model.library_all_reduces,
        ideal_estimate=ideal_estimate,
    )


def find_library_order(cluster_config: ClusterSection, node_order: NodeOrder) -> NodeOrder:
    """Return the ring order that `node_order` stands for in a library's collectives.

    NCCL searches its rings within a node, but joins the nodes in rank order (NVIDIA/nccl#1340).
    Only a plan that leaves its placement open can number its hosts along a better ring.
    """
    network = cluster_config.network
    if node_order != "auto" or network is None or network.placement == "auto":
        return node_order
    return WITHIN_NODES if cluster_config.node else "rank"


def _list_device_sites(
    cluster_config: ClusterSection, router: Router, sites: Sites | None
) -> tuple[int, ...]:
    """Return the site of each device, if the plan or its own graph has several."""
    if sites:
        return tuple(map(sites.site_of, range(router.num_endpoints)))
    if cluster_config.network is None or not cluster_config.network.has_own_graph:
        return ()
    host_sites = find_host_sites(get_whole_network(router).network)
    return tuple(site for site in host_sites for _ in range(cluster_config.gpus_per_node))
