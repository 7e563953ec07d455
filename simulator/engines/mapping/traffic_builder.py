"""Turn a plan's messages into traffic on the links of a network topology.

A collective's estimate on a non-blocking network sets its latency and its minimum time, because
that is what the library achieves on idle links. On switched networks, trees and chains send on all
their edges at once, because NCCL pipelines their chunks and overlaps a tree's reduce with its
broadcast.

Limits: all groups that one op represents start and end together. Links run at the rate of their
default protocol. Multi-node trees and chains put only their inter-node messages on links. A
collective that spans sites is one flow, and each of its rounds waits for the slowest route.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from math import inf
from typing import Literal, NamedTuple

import numpy as np

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.cost_models.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
    UNNAMED_ALGORITHMS,
    Collective,
    fixed_algorithm,
)
from rehearsal.simulator.cost_models.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cost_models.collectives.hierarchical import build_site_all_reduce
from rehearsal.simulator.cost_models.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.cost_models.formulas.all_reduces import nccl_tree_cost, nvls_tree_cost
from rehearsal.simulator.cost_models.formulas.collectives import bandwidth_delay_product
from rehearsal.simulator.engines.mapping.device_groups import DeviceGroup, PlacedMesh
from rehearsal.simulator.engines.mapping.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.mapping.fastest_algorithm import (
    MAX_SMALL_GRAPH_NODES,
    list_candidates,
    select_fastest,
)
from rehearsal.simulator.engines.mapping.node_bandwidth import has_switches
from rehearsal.simulator.engines.mapping.ring_planning import (
    RingPlanner,
    grid_shape,
    iter_grid_layouts,
)
from rehearsal.simulator.engines.mapping.server_rounds import build_server_round
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.host_limits import NO_LIMITS, HostLimits
from rehearsal.simulator.engines.network.traffic import busiest_link_time
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.planning.sites import Sites
from rehearsal.simulator.pricing.collective_estimates import ALL_PAIRS_PASSES, CollectiveEstimate
from rehearsal.simulator.pricing.parameter_servers import count_trips
from rehearsal.simulator.pricing.server_exchange import ServerExchange
from rehearsal.simulator.pricing.site_links import count_serial_crossings
from rehearsal.simulator.primitives.workload import SERVER_PATTERNS, Message, Transfer
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.ragged_arrays import IntArray, factorize, group_by_key
from rehearsal.topologies.units import Bytes, Seconds

_DEFAULT_ALGORITHMS = {"broadcast": "chain", "reduce": "chain"}
_TIME_TOLERANCE = 1 - 1e-9
_RING_ALGORITHMS = frozenset({"ring", "bidirectional-ring"})
_RING_ORDERED_ALGORITHMS = frozenset({"multi-ring", "hierarchical"})
_TWO_LEVEL_COSTS = {"double-binary-tree": nccl_tree_cost, "nvls-tree": nvls_tree_cost}
_PIPELINED_ALGORITHMS = frozenset({*_TWO_LEVEL_COSTS, "chain"})

_MIN_CHECKED_MESSAGES = 100_000
_NUM_SAMPLED_ROUTES = 16
# Lower bounds on the time and memory that routing takes per message and per hop.
_ROUTING_TIME_PER_MESSAGE: Seconds = 0.3e-6
_ROUTING_BYTES_PER_MESSAGE: Bytes = 120
_ROUTING_TIME_PER_HOP: Seconds = 0.05e-6
_ROUTING_BYTES_PER_HOP: Bytes = 35
_SHARDED_ALGORITHMS = {"sharded", "sharded-servers"}


def _check_message_count(
    router: Router,
    collective: tuple[str, str],
    groups: Sequence[Sequence[int]],
    num_servers: int | None,
    *,
    bundled: bool,
) -> None:
    """Refuse a collective whose routing would take too much simulation time or memory.

    Args:
        collective: Pattern and algorithm.
        groups: Endpoints of each group that runs it.
        num_servers: Shards of a push or pull; None for one per rank.

    Raises:
        TooExpensive: It has too many pairs of ranks.
    """
    pattern, algorithm = collective
    first_group, num_ranks = groups[0], len(groups[0])
    if collective not in ALL_PAIRS_PASSES and algorithm not in _SHARDED_ALGORITHMS:
        return
    is_sharded = algorithm in _SHARDED_ALGORITHMS
    num_peers = min(num_servers or num_ranks, num_ranks) if is_sharded else num_ranks
    num_messages = len(groups) * (num_ranks - 1) * num_peers
    if num_messages < _MIN_CHECKED_MESSAGES:
        return
    # From the middle, since the ends of a mesh are farther from others than average.
    middle_endpoint = first_group[num_ranks // 2]
    sampled_endpoints = first_group[:: max(num_ranks // _NUM_SAMPLED_ROUTES, 1)]
    sampled_peers = [endpoint for endpoint in sampled_endpoints if endpoint != middle_endpoint]
    routes = router.routes([(middle_endpoint, peer) for peer in sampled_peers], bundled=bundled)
    mean_hops = len(routes.link) / len(sampled_peers)
    num_concurrent = num_messages / num_ranks if algorithm == "pairwise" else num_messages
    routing_cost = SimulationCost(
        num_messages * max(_ROUTING_TIME_PER_MESSAGE, mean_hops * _ROUTING_TIME_PER_HOP),
        "cluster.network.topology",
        f"the {pattern} of {num_ranks:,} ranks needs routes for {num_messages:,} messages",
        'use smaller groups, or topology = "switch"',
        num_concurrent * max(_ROUTING_BYTES_PER_MESSAGE, mean_hops * _ROUTING_BYTES_PER_HOP),
    )
    check_limits([routing_cost])


class MessageLayout(NamedTuple):
    """The algorithm and device order that determine the sends of a message.

    Fields:
        algorithm: Empty for a point-to-point `send`.
        groups: Devices of each group in participant order; all groups run at once.
        size: Bytes per group, in NCCL's convention for the pattern.
        ranks_by_site: A group's ranks at each site, if an all-reduce reduces within sites first.
    """

    pattern: CollectivePattern | Literal["send"]
    algorithm: str
    groups: tuple[DeviceGroup, ...]
    size: Bytes
    options: CollectiveOptions = DEFAULT_OPTIONS
    ranks_by_site: tuple[int, ...] = ()

    @property
    def has_disjoint_groups(self) -> bool:
        """Whether several devices take part, each in only one group."""
        devices = [*chain(*self.groups)]
        return len(set(devices)) == len(devices) > 1


@dataclass(frozen=True, kw_only=True, eq=False)
class TrafficBuilder:
    """Turns messages into routed `Traffic` on a network topology, and caches it.

    Fields:
        dp_algorithm: Algorithm of the data-parallel all-reduce, `auto` or `library`.
        library_algorithm: Returns the algorithm that the library selects.
        ideal_estimate: Estimates a collective on a non-blocking network; returns None if that is
            not a lower bound.
        bundled: Whether one link stands for each set of equally loaded links.
        options: Algorithm options, except those that follow from the placement.
        traffic_by_collective: The first traffic built for each kind of collective, for reports.
        traffic_cache, fastest_cache: Shared by plans on the same cluster.
    """

    router: Router
    mesh: PlacedMesh
    endpoint_costs: EndpointCosts
    ring_planner: RingPlanner
    dp_algorithm: str
    library_algorithm: Callable[[Message], str]
    ideal_estimate: Callable[[Message, str], CollectiveEstimate | None]
    host_limits: HostLimits = NO_LIMITS
    bundled: bool = False
    exchange: ServerExchange | None = None
    sites: Sites | None = None
    options: CollectiveOptions = DEFAULT_OPTIONS
    traffic_by_collective: dict[Collective, Traffic] = field(default_factory=dict)
    traffic_cache: dict[tuple[object, ...], Traffic] = field(default_factory=dict, repr=False)
    fastest_cache: dict[tuple[object, ...], str] = field(default_factory=dict, repr=False)
    _server_traffic_cache: dict[tuple[object, ...], Traffic] = field(default_factory=dict)

    def shares_links(self, placed_message: SentMessage, *, has_switched_nodes: bool) -> bool:
        """Return whether a message crosses links that other messages may use.

        If `has_switched_nodes`, links within a node count as free of contention.
        """
        if placed_message.message.time is not None:  # a measured time already includes contention
            return False
        if placed_message.message.pattern in SERVER_PATTERNS:
            return self.exchange is not None and self.exchange.cluster.num_nodes > 1
        # Without a route, a group within a node would take the time of its axis's worst group.
        groups = self.mesh.groups(
            placed_message.message, placed_message.sim_ranks, whole_stage=True
        )
        if len(groups[0]) < 2:
            return False
        return not has_switched_nodes or any(map(self.endpoint_costs.is_multi_node, groups))

    def build_traffic(self, placed_message: SentMessage) -> Traffic:
        """Route a message of any pattern and return the traffic that it puts on links."""
        message = placed_message.message
        groups = tuple(self.mesh.groups(message, placed_message.sim_ranks))
        if message.sends:
            return self._exchange_traffic(message.sends, groups)
        match message.pattern:
            case "send" | "neighbour-exchange":
                return self._p2p_traffic(message, groups)
            case "push" | "pull":
                return self._server_traffic(message, groups)
            case pattern:
                algorithm = self.select_algorithm(placed_message)
                size, estimate = message.num_bytes, self.ideal_estimate(message, algorithm)
                traffic = self.collective_traffic(pattern, size, groups, algorithm, estimate)
                self._record_collective(message, groups, traffic, algorithm, estimate)
                return traffic

    def message_layout(self, placed_message: SentMessage) -> MessageLayout | None:
        """Return a message's algorithm and device order; None if it lists its own sends.

        A ring shift becomes a neighbour exchange between consecutive ranks.
        """
        message = placed_message.message
        groups = tuple(self.mesh.groups(message, placed_message.sim_ranks))
        if message.sends:
            return None
        match message.pattern:
            case "send":
                return MessageLayout("send", "", groups, message.num_bytes)
            case "neighbour-exchange" as pattern:
                group_size = len(groups[0])
                pairs = tuple((rank, (rank + 1) % group_size) for rank in range(group_size))
                options = CollectiveOptions(pairs=pairs)
                return MessageLayout(pattern, "direct", groups, message.num_bytes, options)
            case "push" | "pull" as pattern:
                return MessageLayout(pattern, "sharded", groups, message.num_bytes)
            case pattern:
                algorithm = self.select_algorithm(placed_message)
                return self.collective_layout(pattern, message.num_bytes, groups, algorithm)

    def _record_collective(
        self,
        message: Message,
        groups: tuple[DeviceGroup, ...],
        traffic: Traffic,
        algorithm: str,
        estimate: CollectiveEstimate | None = None,
    ) -> None:
        """Record the first collective of each kind with its algorithm and protocol, for reports."""
        size, num_ranks = float(message.num_bytes), len(groups[0])
        protocol = (estimate or self.endpoint_costs.slowest_link_fit(groups)).protocol
        collective = Collective(message.pattern, message.axis, size, num_ranks, algorithm, protocol)
        self.traffic_by_collective.setdefault(collective, traffic)

    def select_algorithm(self, placed_message: SentMessage) -> str:
        """Return the name of the algorithm that a collective uses on this topology.

        Where the library cannot see the links, `auto` is the fastest on them. Elsewhere the library
        selects it if the network has switches or the plan names no algorithm. Otherwise it is the
        fixed algorithm if there is one, a chain for broadcast and reduce, and a ring for the rest.
        """
        message, sim_ranks, _ = placed_message
        groups = self.mesh.groups(message, sim_ranks, whole_stage=True)
        if self.dp_algorithm == AUTO_ALGORITHM and any(map(self.has_unseen_links, groups)):
            # All stages share the links, and they must agree whether or not ranks are folded.
            all_groups = filter(self.has_unseen_links, self.mesh.groups_of_all_stages(message))
            return self.fastest_algorithm(message, tuple(all_groups))
        required = fixed_algorithm(message, self.dp_algorithm)
        if has_switches(self.router) or (required or self.dp_algorithm) in UNNAMED_ALGORITHMS:
            return self.library_algorithm(message)
        return required or _DEFAULT_ALGORITHMS.get(message.pattern, "ring")

    def has_unseen_links(self, group: DeviceGroup) -> bool:
        """Return whether a group spans sites, or nodes of a graph without switches."""
        if has_switches(self.router):
            return self._spans_sites([group])
        return self.endpoint_costs.is_multi_node(group)

    def fastest_algorithm(self, message: Message, groups: tuple[DeviceGroup, ...]) -> str:
        """Return the fastest algorithm of a collective that all `groups` run at once."""
        pattern: CollectivePattern = message.pattern  # type: ignore[assignment]  # never a send
        size, options = message.num_bytes, self.group_options(groups[0])
        candidates = list_candidates(pattern, len(groups), len(groups[0]), options)
        estimates = {
            name: self.ideal_estimate(message, name)
            for name in (self.library_algorithm(message), *candidates)
        }
        cache_key = (pattern, size, groups, *estimates.items())
        if cache_key not in self.fastest_cache:
            # A planner of its own keeps the rings of other candidates out of reports.
            builder = replace(self, ring_planner=replace(self.ring_planner, orders={}))

            def route(name: str) -> Traffic:
                layout = builder.collective_layout(pattern, size, groups, name)
                return self._route_layout(layout, estimates[name])

            min_times = {name: each.time if each else 0.0 for name, each in estimates.items()}
            num_nodes = self.router.num_endpoints // self.endpoint_costs.devices_per_node
            is_large = num_nodes > MAX_SMALL_GRAPH_NODES and not has_switches(self.router)
            self.fastest_cache[cache_key] = select_fastest(
                min_times, route, is_large_graph=is_large
            )
        return self.fastest_cache[cache_key]

    def collective_traffic(
        self,
        pattern: CollectivePattern,
        size: Bytes,
        groups: tuple[DeviceGroup, ...],
        algorithm: str,
        ideal_estimate: CollectiveEstimate | None = None,
    ) -> Traffic:
        """Return the traffic of a collective that all `groups` run at once.

        Args:
            groups: Devices of each group in rank order.
            ideal_estimate: The collective's estimate on an ideal switch.

        Raises:
            GraphError: Failed links disconnect a group, or its switches cannot reduce.
        """
        cache_key = (pattern, size, groups, algorithm, ideal_estimate)
        if cache_key not in self.traffic_cache:
            layout = self.collective_layout(pattern, size, groups, algorithm)
            traffic = self._route_layout(layout, ideal_estimate)
            self.traffic_cache[cache_key] = self._merge_across_sites(traffic, groups)
        elif algorithm in _RING_ALGORITHMS | _RING_ORDERED_ALGORITHMS:
            # Reports list ring orders even if the traffic is cached.
            self.ring_planner.order_groups(groups)
        return self.traffic_cache[cache_key]

    def _route_layout(
        self, layout: MessageLayout, ideal_estimate: CollectiveEstimate | None = None
    ) -> Traffic:
        pattern, algorithm, groups, size, options, ranks_by_site = layout
        base_latency = self.endpoint_costs.slowest_link_fit(groups).start
        ranks_per_node = options.per_node
        is_multi_node = any(map(self.endpoint_costs.is_multi_node, groups))
        is_pipelined = algorithm in _PIPELINED_ALGORITHMS and is_multi_node
        # Chunks stream between sites; as rounds, each of them would wait for the latency.
        is_steady = (ideal_estimate and has_switches(self.router)) or self._spans_sites(groups)
        if is_pipelined and is_steady:
            devices, flow = self._steady_flow(layout)
            if ideal_estimate:
                latency, min_time = ideal_estimate.latency, ideal_estimate.time
            else:
                hop_latency = self.endpoint_costs.mean_hop_latency(groups[0])
                latency = base_latency + (len(groups[0]) - 1) * hop_latency
                min_time = self.endpoint_costs.span_time([devices], [flow])
            latency += self._repeated_site_latency(layout)
            return replace(self._route_rounds([devices], [flow], 0.0, latency), min_time=min_time)
        if is_pipelined and 1 < ranks_per_node < len(groups[0]):
            intra_node_steps: float = ranks_per_node - 1
            if algorithm in _TWO_LEVEL_COSTS:
                num_nodes = len(groups[0]) // ranks_per_node
                cost = _TWO_LEVEL_COSTS[algorithm](size, ranks_per_node, num_nodes, options.grain)
                intra_node_steps, algorithm = cost.intra_node_steps, "double-binary-tree"
            else:  # chunks shrink with each rank's shard
                options = replace(options, grain=options.grain / ranks_per_node**2)
            base_latency += intra_node_steps * self.endpoint_costs.fabric_fit.hop
            # The library's channels spread the buffer over the NICs of all ranks.
            local_ranks = range(ranks_per_node)
            groups = tuple(group[rank::ranks_per_node] for group in groups for rank in local_ranks)
            size /= ranks_per_node
        _check_message_count(
            self.router, (pattern, algorithm), groups, options.num_servers, bundled=self.bundled
        )
        collective_algorithm = COLLECTIVE_ALGORITHMS[pattern, algorithm]  # type: ignore[index]  # never a send
        if ranks_by_site:
            rounds = build_site_all_reduce(ranks_by_site, size)
        else:
            rounds = collective_algorithm.build_rounds(len(groups[0]), size, options)
        latency = self.endpoint_costs.mean_hop_latency(groups[0])
        total_latency = base_latency + latency * sum(round_.count for round_ in rounds)
        # Adjust the latencies so that they sum to the ideal-switch latency.
        if ideal_estimate and ideal_estimate.latency < total_latency * _TIME_TOLERANCE:
            base_latency, latency = (
                unscaled_latency * ideal_estimate.latency / total_latency
                for unscaled_latency in (base_latency, latency)
            )
        elif ideal_estimate and total_latency < ideal_estimate.latency * _TIME_TOLERANCE:
            base_latency += ideal_estimate.latency - total_latency
        traffic = self._route_rounds(groups, rounds, latency, base_latency)
        return replace(
            traffic,
            cpu_cost=self.endpoint_costs.cpu_cost(layout.groups),
            min_time=ideal_estimate.time
            if ideal_estimate
            else self._time_on_site_fabric(algorithm, groups, rounds),
        )

    def _time_on_site_fabric(
        self, algorithm: str, groups: tuple[DeviceGroup, ...], rounds: Sequence[Round]
    ) -> Seconds:
        """Return the least time of a collective at the stated ring step and bus bandwidth."""
        costs = self.endpoint_costs
        is_paced = algorithm in _RING_ALGORITHMS and any(map(costs.is_multi_node, groups))
        num_steps = sum(round_.count for round_ in rounds)
        return max(is_paced * num_steps * costs.ring_step, costs.span_time(groups, rounds))

    def _repeated_site_latency(self, layout: MessageLayout) -> Seconds:
        """Return the latency of a tree's or chain's crossings between sites, after the first."""
        if self.sites is None:
            return 0.0
        num_sites = max(len(self._count_ranks_by_site(group)) for group in layout.groups)
        return max(count_serial_crossings(layout.algorithm, num_sites) - 1, 0) * self.sites.latency

    def _count_ranks_by_site(self, group: DeviceGroup) -> Counter[int]:
        return Counter(map(self.sites.site_of, group)) if self.sites else Counter({0: len(group)})

    def _spans_sites(self, groups: Sequence[DeviceGroup]) -> bool:
        return any(len(self._count_ranks_by_site(group)) > 1 for group in groups)

    def _site_latency(self, groups: Sequence[DeviceGroup]) -> Seconds:
        return self.sites.latency if self.sites and self._spans_sites(groups) else 0.0

    def _common_ranks_by_site(self, groups: Sequence[DeviceGroup]) -> tuple[int, ...]:
        """Return the ranks that all groups have at each of several sites; empty if they differ."""
        counters = map(self._count_ranks_by_site, groups)
        counts, *others = {tuple(ranks[site] for site in sorted(ranks)) for ranks in counters}
        return counts if len(counts) > 1 and not others else ()

    def _steady_flow(self, layout: MessageLayout) -> tuple[DeviceGroup, Round]:
        """Return the devices and inter-node sends of a tree or chain collective as one round.

        Each channel has one GPU on every node of its group and an equal shard of the buffer, which
        spreads the traffic over the NICs of all ranks.
        """
        assert layout.pattern != "send"
        algorithm = "chain" if layout.algorithm == "chain" else "double-binary-tree"
        unchunked_options = replace(layout.options, grain=inf)
        groups = filter(self.endpoint_costs.is_multi_node, layout.groups)
        devices_per_node = self.endpoint_costs.devices_per_node
        channel_grids = [_channel_devices(np.array(group), devices_per_node) for group in groups]
        sends_by_shape = {
            (num_nodes, num_channels): _flatten_rounds(
                layout.pattern, algorithm, num_nodes, layout.size / num_channels, unchunked_options
            )
            for num_nodes, num_channels in {channels.shape for channels in channel_grids}
        }
        senders, receivers, sizes = [], [], []
        for channels in channel_grids:
            num_nodes, num_channels = channels.shape
            sends = sends_by_shape[num_nodes, num_channels]
            senders.append(channels[sends.sender].ravel())
            receivers.append(channels[sends.receiver].ravel())
            sizes.append(np.repeat(sends.size, num_channels))
        endpoints = np.concatenate([*senders, *receivers])
        devices, indices = np.unique(endpoints, return_inverse=True)
        sender, receiver = indices.reshape(2, -1)
        flow = Round(sender, receiver, np.concatenate(sizes), 1)
        return tuple(devices.tolist()), flow

    # Built once, so that all traffic shares the arrays of these routers.
    @cached_property
    def _gpu_router(self) -> Router:
        return self.host_limits.apply_to(self.router)

    @cached_property
    def _server_router(self) -> Router:
        router, limits = self.router, self.host_limits
        if self.exchange and not self.exchange.sends_from_gpus and isinstance(router, ClusterGraph):
            # Each GPU's own limit does not apply either.
            router = replace(router, from_host_memory=True)
            return limits.apply_to(router, one_process=True, within_node=True)
        return limits.apply_to(router, one_process=True)

    @cached_property
    def _intra_node_router(self) -> Router:
        return self.host_limits.apply_to(self.router, within_node=True)

    def _route_rounds(
        self,
        groups: Sequence[DeviceGroup],
        rounds: Sequence[Round],
        latency: Seconds,
        base_latency: Seconds = 0.0,
        *,
        one_process: bool = False,
    ) -> Traffic:
        """Route a collective's rounds of sends over the topology, within the hosts' limits."""
        router = self._server_router if one_process else self._gpu_router
        is_multi_node = any(map(self.endpoint_costs.is_multi_node, groups))
        traffic = Traffic.from_rounds(
            router if is_multi_node else self._intra_node_router,
            groups,
            rounds,
            latency=latency,
            base_latency=base_latency,
            cpu_cost=self.endpoint_costs.cpu_cost(groups),
            bundled=self.bundled,
            has_common_latency=self._spans_sites(groups),
        )
        return replace(traffic, num_physical_links=len(self.router.bandwidth))

    def _merge_across_sites(self, traffic: Traffic, groups: Sequence[DeviceGroup]) -> Traffic:
        """Return traffic between sites as one flow, since the faster hops need no events."""
        return traffic.as_one_flow if self._spans_sites(groups) else traffic

    def collective_layout(
        self,
        pattern: CollectivePattern,
        size: Bytes,
        groups: tuple[DeviceGroup, ...],
        algorithm: str,
    ) -> MessageLayout:
        """Order the participants of a collective so that rings avoid loaded links."""
        if algorithm == "torus-2d":
            return self._torus_layout(size, groups)
        num_rings = 1
        # Across sites, the two levels of a hierarchical all-reduce are sites and not nodes.
        is_hierarchical = (pattern, algorithm) == ("all-reduce", "hierarchical")
        ranks_by_site = self._common_ranks_by_site(groups) if is_hierarchical else ()
        # Without the same number of ranks on every node, it is a flat ring.
        local_rank_counts = set(Counter(self.endpoint_costs.node_indices(groups[0])).values())
        is_flat_ring = is_hierarchical and len(local_rank_counts) > 1
        if algorithm in _RING_ALGORITHMS or ranks_by_site or is_flat_ring:
            orders = self.ring_planner.order_groups(groups)
            if self.sites and ranks_by_site:
                orders = [tuple(sorted(order, key=self.sites.site_of)) for order in orders]
            rings = [self.ring_planner.rings_per_nic(order) for order in orders]
            num_rings = len(rings[0])
            groups = tuple(ring for group_rings in rings for ring in group_rings)
        elif algorithm in _RING_ORDERED_ALGORITHMS or self._chain_follows_cables(algorithm):
            groups = tuple(self.ring_planner.order_groups(groups))
        options = self.group_options(groups[0])
        if len(set(ranks_by_site)) == 1:  # the backend then runs the same rounds
            options = replace(options, per_node=ranks_by_site[0])
        layout = MessageLayout(pattern, algorithm, groups, size / num_rings, options, ranks_by_site)
        follows_cables = self.ring_planner.node_order == "auto" and not has_switches(self.router)
        if algorithm == "multi-ring" and follows_cables:
            return self._multi_ring_layout(layout)
        return layout

    def _chain_follows_cables(self, algorithm: str) -> bool:
        """Return whether an algorithm passes data along a chain, on a graph without switches."""
        return algorithm in {"chain", "scatter-all-gather"} and not has_switches(self.router)

    def _multi_ring_layout(self, layout: MessageLayout) -> MessageLayout:
        """Choose the fastest set of rings for groups that are already in ring order."""
        planner, layouts = self.ring_planner, []
        for ring_sets in zip(*map(planner.list_ring_sets, layout.groups), strict=False):
            # Every group needs the same number of rings.
            rings_by_group = [
                [rotated for ring in rings for rotated in planner.rings_per_nic(ring)]
                for rings in ring_sets
            ]
            num_rings = min(map(len, rings_by_group))
            layouts.append(_with_rings(layout, [rings[:num_rings] for rings in rings_by_group]))
        return self._fastest_layout(layouts)

    def _torus_layout(self, size: Bytes, groups: tuple[DeviceGroup, ...]) -> MessageLayout:
        """Choose the fastest rows and columns for a torus-2d all-reduce on a mesh or torus."""
        options = self.group_options(groups[0])
        default_layout = MessageLayout("all-reduce", "torus-2d", groups, size, options)
        shape, devices_per_node = grid_shape(self.router), self.endpoint_costs.devices_per_node
        grids = iter_grid_layouts(groups, shape, devices_per_node, self.ring_planner.order_subgroup)
        layouts = [
            default_layout._replace(
                groups=ordered_groups, options=replace(options, columns=columns)
            )
            for ordered_groups, columns in grids
        ]
        return self._fastest_layout(layouts or [default_layout])

    def _fastest_layout(self, layouts: list[MessageLayout]) -> MessageLayout:
        """Return the fastest device order, assuming that rounds wait for their busiest link."""
        if len(layouts) == 1:
            return layouts[0]
        return min(layouts, key=lambda layout: self._route_layout(layout).bottleneck_time())

    def _p2p_traffic(self, message: Message, groups: tuple[DeviceGroup, ...]) -> Traffic:
        """Return the traffic of a point-to-point send or of a ring shift."""
        size, is_ring = message.num_bytes, message.pattern == "neighbour-exchange"
        cache_key = (message.pattern, size, groups)
        if cache_key not in self.traffic_cache:
            sends = _shift_round(size, len(groups[0]), is_ring=is_ring)
            self.traffic_cache[cache_key] = self._route_sends(groups, sends)
        return self.traffic_cache[cache_key]

    def _exchange_traffic(
        self, sends: tuple[Transfer, ...], groups: tuple[DeviceGroup, ...]
    ) -> Traffic:
        """Return the traffic of a concurrent exchange between neighbours."""
        cache_key = ("neighbour-exchange", sends, groups)
        if cache_key not in self.traffic_cache:
            sources, targets, sizes = zip(*sends, strict=True)
            endpoints = np.array([sources, targets], np.int64)
            round_ = Round(endpoints[0], endpoints[1], np.array(sizes, float), 1)
            self.traffic_cache[cache_key] = self._route_sends(groups, round_)
        return self.traffic_cache[cache_key]

    def _route_sends(self, groups: tuple[DeviceGroup, ...], sends: Round) -> Traffic:
        """Route one round of point-to-point sends, none of which exceeds its sender's limit."""
        costs = self.endpoint_costs
        latency = costs.slowest_link_fit(groups).transfer
        min_time = float(sends.size.min()) / costs.send_limit(groups)
        min_time = max(min_time, costs.span_time(groups, [sends]))
        min_time += latency + self._site_latency(groups)
        traffic = self._merge_across_sites(self._route_rounds(groups, [sends], latency), groups)
        return replace(traffic, min_time=min_time)

    def _server_traffic(self, message: Message, groups: tuple[DeviceGroup, ...]) -> Traffic:
        """Return the inter-node traffic of a parameter-server push or pull."""
        # This depends on the plan's servers, so it must stay out of the shared `traffic_cache`.
        cache_key = (message.pattern, message.num_bytes, groups)
        if cache_key not in self._server_traffic_cache:
            assert self.exchange is not None, "a push or pull needs parameter servers"
            servers, devices_per_node = self.exchange.servers, self.endpoint_costs.devices_per_node
            first_node = self.mesh.first_device // devices_per_node
            devices, round_ = build_server_round(
                message, groups, self.ring_planner, self.exchange, first_node
            )
            intra_node_time = self.exchange.intra_node_time(
                message.pattern, message.num_bytes, message.pair[0]
            )
            cpu_cost = self.endpoint_costs.cpu_cost(groups)
            # Each TP rank's shard competes for the links, as its pipeline sends do.
            shards_per_node = min(int(self.exchange.dims.tensor), devices_per_node)
            num_shards = min(len(groups), shards_per_node)
            shard_round = round_._replace(size=round_.size / num_shards)
            # Nothing crosses the network if the only server is on the sender's node.
            senders = [devices or groups[0]] * num_shards
            traffic = self._route_rounds(senders, [shard_round], 0.0, one_process=True)
            # The routed messages include one trip.
            route_latency = max((float(r.latency.max()) for r in traffic.rounds), default=0.0)
            intra_node_time += (count_trips(message.pattern) - 1) * route_latency
            traffic = replace(traffic, base_latency=intra_node_time)
            traffic = self._merge_across_sites(traffic, senders)
            connection_time = round_.size.max(initial=0.0) / self.endpoint_costs.connection_limit
            span_time = self.endpoint_costs.span_time([devices or groups[0]], [round_])
            if servers.link_slowdown > 1:  # for all TP ranks of a node, simulated together or not
                calls = [(traffic, shards_per_node / num_shards)]
                span_time = max(span_time, servers.link_slowdown * busiest_link_time(calls))
            if self.exchange.sends_from_gpus and devices:
                ends = (round_.sender, round_.receiver)
                port_bytes = max(float(np.bincount(end, round_.size).max()) for end in ends)
                span_time = max(span_time, port_bytes / self.endpoint_costs.fabric_limit)
            min_time = max(float(connection_time), span_time) + self._site_latency([devices])
            self._server_traffic_cache[cache_key] = replace(
                traffic, cpu_cost=cpu_cost, min_time=intra_node_time + min_time
            )
        self._record_collective(message, groups, self._server_traffic_cache[cache_key], "sharded")
        return self._server_traffic_cache[cache_key]

    def group_options(self, group: DeviceGroup) -> CollectiveOptions:
        """Return the ranks per node and chunk size that follow from a group's placement."""
        costs = self.endpoint_costs
        local_rank_counts = set(Counter(costs.node_indices(group)).values())
        ranks_per_node = local_rank_counts.pop() if len(local_rank_counts) == 1 else 1
        nic_rate = min(costs.nic_bandwidth, costs.rank_limit)
        rate = nic_rate if costs.is_multi_node(group) else costs.intra_node_bandwidth
        grain = bandwidth_delay_product(costs.mean_hop_latency(group), rate)
        return replace(self.options, per_node=ranks_per_node, grain=grain)


def _with_rings(layout: MessageLayout, rings_by_group: list[list[DeviceGroup]]) -> MessageLayout:
    """Return a multi-ring layout with the given rings; each is a group unless all orders agree."""
    orders = set()
    for group, rings in zip(layout.groups, rings_by_group, strict=True):
        position = {device: index for index, device in enumerate(group)}
        orders.add(tuple(tuple(map(position.__getitem__, ring)) for ring in rings))
    if len(orders) == 1:
        return layout._replace(options=replace(layout.options, orders=orders.pop()))
    return layout._replace(
        groups=tuple(chain(*rings_by_group)),
        size=layout.size / len(rings_by_group[0]),
        options=replace(layout.options, num_rings=1),
    )


def _flatten_rounds(
    pattern: CollectivePattern,
    algorithm: str,
    num_ranks: int,
    size: Bytes,
    options: CollectiveOptions,
) -> Round:
    """Return the sends of all rounds of a collective as one round."""
    rounds = COLLECTIVE_ALGORITHMS[pattern, algorithm].build_rounds(num_ranks, size, options)
    return Round(
        np.concatenate([round_.sender for round_ in rounds]),
        np.concatenate([round_.receiver for round_ in rounds]),
        np.concatenate([round_.size * round_.count for round_ in rounds]),
        1,
    )


def _channel_devices(group: IntArray, devices_per_node: int) -> IntArray:
    """Arrange a group's devices as nodes by channels; smaller nodes repeat their devices."""
    _, node = factorize(group // devices_per_node)
    members, offsets = group_by_key(node, int(node.max()) + 1)
    devices_on_node = np.diff(offsets)[:, None]
    indices = offsets[:-1, None] + np.arange(devices_on_node.max()) % devices_on_node
    return np.asarray(group[members[indices]])


def _shift_round(size: Bytes, num_ranks: int, *, is_ring: bool) -> Round:
    """Build a send from each rank to the next; the last sends only in a ring."""
    sender = np.arange(num_ranks if is_ring else num_ranks - 1)
    receiver = (sender + 1) % num_ranks
    return Round(sender, receiver, np.full(len(sender), size), 1)
