"""Route the sends of a collective or a point-to-point message over the links of a topology.

A collective's estimate on a non-blocking network sets its latency. Behind switches, and for NCCL's
own rings, trees and chains, it is also the minimum time, because that is what the library achieves
on idle links. Other algorithms can beat a switch by using several cables of a host.

Trees and chains send on all their edges at once, because NCCL pipelines their chunks and overlaps
a tree's reduce with its broadcast. `network.byte_stream_latency` gives what the routes' latencies
add.

Limits: all groups that one op represents start and end together. Links run at the rate of their
default protocol. Multi-node trees and chains put only their inter-node messages on links. A
collective that spans sites is one flow.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

import numpy as np

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.hierarchical import (
    overlap_site_rings,
)
from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.byte_stream_latency import LinkUses, Relays, time_streams
from rehearsal.simulator.engines.network.host_limit_links import HostLimits
from rehearsal.simulator.engines.network.network_table import NETWORK_TABLE
from rehearsal.simulator.engines.network.rail_relays import RelayRouter
from rehearsal.simulator.engines.routing.connection_windows import (
    collective_window_time,
    iter_channel_uses,
    send_window_time,
    sum_link_latencies,
)
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.routing.message_layout import RING_ALGORITHMS, MessageLayout
from rehearsal.simulator.engines.routing.node_bandwidth import (
    count_host_cables,
    count_node_gpus,
    has_rails,
    has_switches,
    with_spread,
)
from rehearsal.simulator.engines.routing.tree_streams import build_tree_streams, find_chunk_bytes
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.simulator.timing.collective_estimates import ALL_PAIRS_PASSES, CollectiveEstimate
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Bytes, Seconds

_TIME_TOLERANCE = 1 - 1e-9
PIPELINED_ALGORITHMS = frozenset({"double-binary-tree", "nvls-tree", "chain"})
_LIBRARY_ALGORITHMS = frozenset({"ring", *PIPELINED_ALGORITHMS})
_ALL_RINGS = frozenset({*RING_ALGORITHMS, "multi-ring"})
_BUSY_SLOWDOWN = 500  # any large factor serves

_MIN_CHECKED_MESSAGES = 100_000
_NUM_SAMPLED_ROUTES = 16
# Lower bounds on the time and memory that routing takes per message and per hop.
_ROUTING_TIME_PER_MESSAGE: Seconds = 0.3e-6
_ROUTING_BYTES_PER_MESSAGE: Bytes = 120
_ROUTING_TIME_PER_HOP: Seconds = 0.05e-6
_ROUTING_BYTES_PER_HOP: Bytes = 35
_SHARDED_ALGORITHMS = {"sharded", "sharded-servers"}

_keep_traffic = NETWORK_TABLE.keep(lambda traffic: traffic.rounds.estimate_memory())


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
    first_group = groups[0]
    num_ranks = len(groups[0])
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


@dataclass(frozen=True, kw_only=True, eq=False)
class MessageRouter:
    """Turns the sends of a message into `Traffic`, within the limits of the hosts.

    Fields:
        bundled: Whether one link stands for each set of equally loaded links.
        device_sites: The site of each device; empty if there is only one.
        has_ring_slots: See `CostModel.has_ring_slots`.
    """

    router: Router
    endpoint_costs: EndpointCosts
    host_limits: HostLimits
    bundled: bool
    device_sites: tuple[int, ...]
    has_ring_slots: bool

    @_keep_traffic
    def route_chosen_layout(
        self, layout: MessageLayout, ideal_estimate: CollectiveEstimate | None
    ) -> Traffic:
        """Return `route_layout` for a plan's own collective, which its variants will send too."""
        return self.route_layout(layout, ideal_estimate)

    def route_layout(
        self, layout: MessageLayout, ideal_estimate: CollectiveEstimate | None = None
    ) -> Traffic:
        """Return the traffic of a collective; `ideal_estimate` is its time on an ideal switch."""
        pattern, algorithm, groups, size, options = layout
        if options.inter_node:  # the estimate assumes a ring between the nodes
            ideal_estimate = None
        base_latency = self.endpoint_costs.slowest_link_fit(groups).start
        is_multi_node = any(map(self.endpoint_costs.is_multi_node, groups))
        if algorithm in PIPELINED_ALGORITHMS and is_multi_node:
            return self._route_tree(layout, ideal_estimate)
        _check_message_count(
            self.router, (pattern, algorithm), groups, options.num_servers, bundled=self.bundled
        )
        collective_algorithm = COLLECTIVE_ALGORITHMS[pattern, algorithm]  # type: ignore[index]  # never a send
        rounds = collective_algorithm.build_rounds(len(groups[0]), size, options)
        if options.ranks_by_site:
            rounds = overlap_site_rings(rounds, options.ranks_by_site)
        latency = self.endpoint_costs.mean_hop_latency(groups[0])
        num_steps = sum(round_.count for round_ in rounds)
        if options.inter_node:
            latency = self.endpoint_costs.total_hop_latency(groups[0], rounds) / num_steps
        total_latency = base_latency + latency * num_steps
        # Adjust the latencies so that they sum to the ideal-switch latency.
        if ideal_estimate and ideal_estimate.latency < total_latency * _TIME_TOLERANCE:
            base_latency = base_latency * ideal_estimate.latency / total_latency
            latency = latency * ideal_estimate.latency / total_latency
        elif ideal_estimate and total_latency < ideal_estimate.latency * _TIME_TOLERANCE:
            base_latency += ideal_estimate.latency - total_latency
        if collective_algorithm.is_in_switch:  # its chunks stream to the switch and back
            router = self._reduction_router
            traffic = self.route_rounds(groups, rounds, latency, router=router, crossings=0)
            base_latency += 2 * traffic.rounds.longest_latency
        else:
            router = self._select_router(groups, is_ring=algorithm in _ALL_RINGS)
            traffic = self.route_rounds(groups, rounds, latency, router=router)
        uses_cables = is_multi_node and self._has_several_direct_cables
        if ideal_estimate and (layout.algorithm in _LIBRARY_ALGORITHMS or not uses_cables):
            min_time = ideal_estimate.time
        else:
            min_time = self._time_on_site_fabric(algorithm, groups, rounds)
        window_time = collective_window_time(self.router, self.endpoint_costs, traffic, layout)
        route_time = 0.0
        if (window_time or algorithm == "ring") and sum_link_latencies(self.router):
            for round_ in traffic.rounds:
                route_time += round_.count * (float(round_.latency.max()) - latency)
        min_time = max(min_time, base_latency + latency * num_steps + window_time) + route_time
        if self.has_ring_slots and algorithm == "ring":
            min_time = max(min_time, base_latency + num_steps * traffic.rounds.longest_latency)
        return replace(traffic, base_latency=base_latency, min_time=min_time)

    @cached_property
    def _has_several_direct_cables(self) -> bool:
        return not has_switches(self.router) and count_host_cables(self.router) > 1

    def _time_on_site_fabric(
        self, algorithm: str, groups: tuple[DeviceGroup, ...], rounds: Sequence[Round]
    ) -> Seconds:
        """Return the least time of a collective at the stated ring step and bus bandwidth."""
        costs = self.endpoint_costs
        is_ring = algorithm in _ALL_RINGS
        ring_time = 0.0
        if is_ring and any(map(costs.is_multi_node, groups)):
            num_steps = sum(round_.count for round_ in rounds)
            ring_time = num_steps * costs.ring_step
        return max(ring_time, costs.span_time(groups, rounds))

    def _count_ranks_by_site(self, group: DeviceGroup) -> Counter[int]:
        return Counter(map(self.device_sites.__getitem__, group))

    def spans_sites(self, groups: Sequence[DeviceGroup]) -> bool:
        """Return whether any group has ranks at several sites."""
        if not self.device_sites:
            return False
        return any(len(self._count_ranks_by_site(group)) > 1 for group in groups)

    def common_ranks_by_site(self, groups: Sequence[DeviceGroup]) -> tuple[int, ...]:
        """Return the ranks that all groups have at each of several sites; empty if they differ."""
        if not self.device_sites:
            return ()
        counters = map(self._count_ranks_by_site, groups)
        counts, *others = {tuple(ranks[site] for site in sorted(ranks)) for ranks in counters}
        return counts if len(counts) > 1 and not others else ()

    def _route_tree(
        self, layout: MessageLayout, ideal_estimate: CollectiveEstimate | None
    ) -> Traffic:
        """Route a tree or a chain, which sends on all its edges at once."""
        costs = self.endpoint_costs
        group = layout.groups[0]
        devices, sends, relays = build_tree_streams(layout, costs)
        if ideal_estimate:
            latency = ideal_estimate.latency
            min_time = ideal_estimate.time
        else:
            latency = costs.slowest_link_fit(layout.groups).start
            latency += (len(group) - 1) * costs.mean_hop_latency(group)
            min_time = costs.span_time([devices], [sends])
        router = self._select_router(layout.groups)
        traffic = self.route_rounds([devices], [sends], 0.0, router=router, crossings=0)
        windows = list(iter_channel_uses(self.router, costs, traffic, layout))
        if windows or costs.crossings > 1 or sum_link_latencies(self.router):
            links = _list_link_uses(traffic)
            paths = self._sum_path_latencies(layout, traffic, relays, links)
            time = time_streams(links, *paths)
            # Other traffic makes the bytes take longer, which may hide more of the latency. The
            # flow therefore waits only for the part that remains on very busy links.
            busy = links._replace(time=_BUSY_SLOWDOWN * links.time)
            unhidden = time_streams(busy, *paths) - busy.busiest_time
            unhidden = max(min(unhidden, time - links.busiest_time), 0.0)
            for window in windows:
                time = max(time, time_streams(window, *paths))
            min_time = max(min_time + traffic.rounds.longest_latency, latency + time)
            latency += unhidden
        return replace(traffic, base_latency=latency, min_time=min_time)

    def _sum_path_latencies(
        self, layout: MessageLayout, traffic: Traffic, relays: Relays, links: LinkUses
    ) -> tuple[FloatArray, FloatArray]:
        """Return the latencies before each stream of a tree or chain, and those from it on."""
        (sends,) = traffic.rounds
        notice_time = (self.endpoint_costs.crossings - 1) * sends.route_latency
        chunk_time = np.zeros(len(sends.size))
        if self.endpoint_costs.crossings > 1 and layout.size:
            # Over Gloo the chunks are so large that waiting for a whole one counts at every rank.
            np.maximum.at(chunk_time, links.stream, links.time)
            chunk_time *= np.minimum(find_chunk_bytes(layout) / sends.size, 1)
        latency = sends.route_latency + chunk_time
        return relays.sum_earlier(latency, notice_time), relays.sum_later(latency) - chunk_time

    def _select_router(
        self, communicators: Sequence[DeviceGroup], *, is_ring: bool = False
    ) -> Router:
        """Return the router of messages between GPUs, which keep their rail where they can."""
        costs = self.endpoint_costs
        if not (has_rails(self.router) and (is_ring or costs.has_pxn)):
            return self._gpu_router
        num_rails = count_node_gpus(self.router, costs.gpus_per_node)
        relays = RelayRouter(self._gpu_router, num_rails, costs.gpus_per_node)
        return relays.within_groups(communicators)

    # Built once, so that all traffic shares the arrays of these routers.
    @cached_property
    def _gpu_router(self) -> Router:
        return self.host_limits.apply_to(self.router)

    @cached_property
    def _reduction_router(self) -> Router:
        """The router for SHARP, whose switches form a tree however other traffic is spread."""
        return self.host_limits.apply_to(with_spread(self.router, "one"))

    @cached_property
    def server_router(self) -> Router:
        """The router for servers that send from GPU memory, in one process per node."""
        return self.host_limits.apply_to(self.router, one_process=True)

    @cached_property
    def host_memory_router(self) -> Router:
        """The router for servers that send from host memory, past the GPUs' links and limits."""
        if not isinstance(self.router, ClusterGraph):
            return self.server_router
        router = replace(self.router, from_host_memory=True)
        return self.host_limits.apply_to(router, one_process=True, within_node=True)

    @cached_property
    def _intra_node_router(self) -> Router:
        return self.host_limits.apply_to(self.router, within_node=True)

    def route_rounds(
        self,
        groups: Sequence[DeviceGroup],
        rounds: Sequence[Round],
        latency: Seconds,
        *,
        router: Router | None = None,
        crossings: int | None = None,
    ) -> Traffic:
        """Route a collective's rounds of sends over the topology, within the hosts' limits.

        Args:
            crossings: How often a message waits for its route. Default: `count_crossings`.
        """
        if crossings is None:
            crossings = self.endpoint_costs.crossings
        is_multi_node = any(map(self.endpoint_costs.is_multi_node, groups))
        traffic = Traffic.from_rounds(
            (router or self._gpu_router) if is_multi_node else self._intra_node_router,
            groups,
            rounds,
            latency=latency,
            cpu_cost=self.endpoint_costs.cpu_cost(groups),
            bundled=self.bundled,
            streams_rings=crossings == 1,  # every step of Gloo waits for its receiver
            crossings=crossings,
        )
        return replace(traffic, num_physical_links=len(self.router.bandwidth))

    def merge_across_sites(self, traffic: Traffic, groups: Sequence[DeviceGroup]) -> Traffic:
        """Return traffic between sites as one flow, since the faster hops need no events."""
        return traffic.as_one_flow if self.spans_sites(groups) else traffic

    @_keep_traffic
    def route_shift(
        self,
        groups: tuple[DeviceGroup, ...],
        size: Bytes,
        communicators: tuple[DeviceGroup, ...],
        *,
        is_ring: bool,
        is_async: bool,
    ) -> Traffic:
        """Route a send from each rank to the next; the last sends only in a ring."""
        num_ranks = len(groups[0])
        sender = np.arange(num_ranks if is_ring else num_ranks - 1)
        sends = Round(sender, (sender + 1) % num_ranks, np.full(len(sender), size), 1)
        return self.route_sends(groups, sends, is_async=is_async, communicators=communicators)

    def route_sends(
        self,
        groups: tuple[DeviceGroup, ...],
        sends: Round,
        *,
        is_async: bool = False,
        communicators: Sequence[DeviceGroup] = (),
    ) -> Traffic:
        """Route one round of point-to-point sends, none of which exceeds its sender's limit.

        Args:
            communicators: The process groups of the sends, if they are larger than `groups`.
        """
        router = self._select_router(communicators or groups)
        costs = self.endpoint_costs
        latency = costs.slowest_link_fit(groups).transfer
        flight_time = 0.0
        if is_async:
            if any(map(costs.is_multi_node, groups)):
                flight_time = costs.flight_time
                latency -= flight_time
            traffic = self.route_rounds(groups, [sends], latency, router=router, crossings=0)
            flight_time += traffic.rounds.longest_latency
        else:
            crossings = 1 if len(sends.size) == 1 else None  # a stage posts its receive in advance
            traffic = self.route_rounds(
                groups, [sends], latency, router=router, crossings=crossings
            )
            latency += traffic.rounds.longest_latency
        traffic = self.merge_across_sites(traffic, groups)
        min_time = max(
            float(sends.size.min()) / costs.send_limit(groups),
            costs.span_time(groups, [sends]),
            send_window_time(self.router, costs, traffic),
        )
        return replace(traffic, min_time=min_time + latency, flight_time=flight_time)


get_message_router = lru_cache(maxsize=32)(MessageRouter)
"""Returns one object for equal networks, which `NETWORK_TABLE` tells apart by its identity."""


def _list_link_uses(traffic: Traffic) -> LinkUses:
    """Return how long each send of a single round needs each link of its route."""
    (sends,) = traffic.rounds
    offsets, link, fraction, _ = sends.flows
    stream = np.repeat(np.arange(len(sends.size)), np.diff(offsets))
    return LinkUses(stream, link, sends.size[stream] * fraction / traffic.bandwidth[link])
