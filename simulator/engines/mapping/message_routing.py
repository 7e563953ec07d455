"""Route the sends of a collective or a point-to-point message over the links of a topology.

A collective's estimate on a non-blocking network sets its latency. Behind switches, and for NCCL's
own rings, trees and chains, it is also the minimum time, because that is what the library achieves
on idle links. Other algorithms can beat a switch by using several cables of a host.

On switched networks, trees and chains send on all their edges at once, because NCCL pipelines their
chunks and overlaps a tree's reduce with its broadcast.

Limits: all groups that one op represents start and end together. Links run at the rate of their
default protocol. Multi-node trees and chains put only their inter-node messages on links. A
collective that spans sites is one flow, and each of its rounds waits for the slowest route.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import inf

import numpy as np

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.cost_models.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cost_models.collectives.hierarchical import build_site_all_reduce
from rehearsal.simulator.cost_models.collectives.options import CollectiveOptions
from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.cost_models.formulas.all_reduces import nccl_tree_cost, nvls_tree_cost
from rehearsal.simulator.engines.mapping.device_groups import DeviceGroup
from rehearsal.simulator.engines.mapping.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.mapping.message_layout import RING_ALGORITHMS, MessageLayout
from rehearsal.simulator.engines.mapping.node_bandwidth import count_host_cables, has_switches
from rehearsal.simulator.engines.mapping.tcp_windows import (
    collective_window_time,
    send_window_time,
    sum_route_latencies,
)
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.host_limits import HostLimits
from rehearsal.simulator.engines.network.traffic import busiest_link_time
from rehearsal.simulator.planning.sites import Sites
from rehearsal.simulator.pricing.collective_estimates import ALL_PAIRS_PASSES, CollectiveEstimate
from rehearsal.simulator.pricing.site_links import later_crossing_time
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.ragged_arrays import IntArray, factorize, group_by_key
from rehearsal.topologies.units import Bytes, Seconds

_TIME_TOLERANCE = 1 - 1e-9
_TWO_LEVEL_COSTS = {"double-binary-tree": nccl_tree_cost, "nvls-tree": nvls_tree_cost}
PIPELINED_ALGORITHMS = frozenset({*_TWO_LEVEL_COSTS, "chain"})
_LIBRARY_ALGORITHMS = frozenset({"ring", *PIPELINED_ALGORITHMS})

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


@dataclass(frozen=True, kw_only=True, eq=False)
class MessageRouter:
    """Turns the sends of a message into `Traffic`, within the limits of the hosts.

    Fields:
        bundled: Whether one link stands for each set of equally loaded links.
    """

    router: Router
    endpoint_costs: EndpointCosts
    host_limits: HostLimits
    bundled: bool
    sites: Sites | None

    def route_layout(
        self, layout: MessageLayout, ideal_estimate: CollectiveEstimate | None = None
    ) -> Traffic:
        """Return the traffic of a collective; `ideal_estimate` is its time on an ideal switch."""
        pattern, algorithm, groups, size, options, ranks_by_site, _ = layout
        if options.inter_node:  # the estimate assumes a ring between the nodes
            ideal_estimate = None
        base_latency = self.endpoint_costs.slowest_link_fit(groups).start
        ranks_per_node = options.per_node
        is_multi_node = any(map(self.endpoint_costs.is_multi_node, groups))
        is_pipelined = algorithm in PIPELINED_ALGORITHMS and is_multi_node
        is_steady = self.streams_chunks(groups) if ideal_estimate else self.spans_sites(groups)
        if is_pipelined and is_steady:
            return self._route_steady_flow(layout, ideal_estimate)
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
        num_steps = sum(round_.count for round_ in rounds)
        if options.inter_node:
            latency = self.endpoint_costs.total_hop_latency(groups[0], rounds) / num_steps
        total_latency = base_latency + latency * num_steps
        # Adjust the latencies so that they sum to the ideal-switch latency.
        if ideal_estimate and ideal_estimate.latency < total_latency * _TIME_TOLERANCE:
            base_latency, latency = (
                unscaled_latency * ideal_estimate.latency / total_latency
                for unscaled_latency in (base_latency, latency)
            )
        elif ideal_estimate and total_latency < ideal_estimate.latency * _TIME_TOLERANCE:
            base_latency += ideal_estimate.latency - total_latency
        traffic = self.route_rounds(groups, rounds, latency, base_latency)
        uses_cables = is_multi_node and self._has_several_direct_cables
        if ideal_estimate and (layout.algorithm in _LIBRARY_ALGORITHMS or not uses_cables):
            min_time = ideal_estimate.time
        else:
            min_time = self._time_on_site_fabric(algorithm, groups, rounds)
        window_time = collective_window_time(self.router, self.endpoint_costs, traffic, layout)
        min_time = max(min_time, base_latency + latency * num_steps + window_time)
        cpu_cost = self.endpoint_costs.cpu_cost(layout.groups)
        return replace(traffic, cpu_cost=cpu_cost, min_time=min_time)

    @cached_property
    def _has_several_direct_cables(self) -> bool:
        return not has_switches(self.router) and count_host_cables(self.router) > 1

    def _time_on_site_fabric(
        self, algorithm: str, groups: tuple[DeviceGroup, ...], rounds: Sequence[Round]
    ) -> Seconds:
        """Return the least time of a collective at the stated ring step and bus bandwidth."""
        costs = self.endpoint_costs
        is_ring = algorithm in {*RING_ALGORITHMS, "multi-ring"}
        is_paced = is_ring and any(map(costs.is_multi_node, groups))
        num_steps = sum(round_.count for round_ in rounds)
        return max(is_paced * num_steps * costs.ring_step, costs.span_time(groups, rounds))

    def _repeated_latency(
        self, layout: MessageLayout, traffic: Traffic, transfer_time: Seconds
    ) -> Seconds:
        """Return what the latencies of a tree's or chain's routes add, after the first."""
        costs = self.endpoint_costs
        num_sites = max(len(self._count_ranks_by_site(group)) for group in layout.groups)
        if self.sites is None or num_sites == 1:
            # A tree over n nodes is as deep as one over n / 2 sites, whose root has one child.
            num_nodes = len(set(costs.node_indices(layout.groups[0])))
            num_ends = num_nodes if layout.algorithm == "chain" else num_nodes // 2
            latency = float(traffic.rounds[0].latency.mean()) / costs.crossings
            return later_crossing_time(layout.algorithm, num_ends, latency, transfer_time)
        time = later_crossing_time(layout.algorithm, num_sites, self.sites.latency, transfer_time)
        if costs.crossings > 1 and layout.algorithm != "chain":
            # Over Gloo the chunks are so few that filling the tree counts, as it does on a switch.
            tree = COLLECTIVE_ALGORITHMS["all-reduce", "double-binary-tree"]
            sent_bytes = tree.time(layout.size, len(layout.groups[0]), 0.0, 1.0, layout.options)
            time = max(time, transfer_time * (sent_bytes / (2 * layout.size) - 1))
        return time

    def _count_ranks_by_site(self, group: DeviceGroup) -> Counter[int]:
        return Counter(map(self.sites.site_of, group)) if self.sites else Counter({0: len(group)})

    def spans_sites(self, groups: Sequence[DeviceGroup]) -> bool:
        """Return whether any group has ranks at several sites."""
        return any(len(self._count_ranks_by_site(group)) > 1 for group in groups)

    def streams_chunks(self, groups: Sequence[DeviceGroup]) -> bool:
        """Return whether trees and chains stream; as rounds, each chunk waits for the latency."""
        return has_switches(self.router) or self.spans_sites(groups)

    def site_latency(self, groups: Sequence[DeviceGroup]) -> Seconds:
        """Return the latency between sites if any group spans them, or else 0."""
        return self.sites.latency if self.sites and self.spans_sites(groups) else 0.0

    def common_ranks_by_site(self, groups: Sequence[DeviceGroup]) -> tuple[int, ...]:
        """Return the ranks that all groups have at each of several sites; empty if they differ."""
        counters = map(self._count_ranks_by_site, groups)
        counts, *others = {tuple(ranks[site] for site in sorted(ranks)) for ranks in counters}
        return counts if len(counts) > 1 and not others else ()

    def _route_steady_flow(
        self, layout: MessageLayout, ideal_estimate: CollectiveEstimate | None
    ) -> Traffic:
        """Route a tree or a chain that sends on all its edges at once."""
        costs, group = self.endpoint_costs, layout.groups[0]
        devices, flow = self._steady_flow(layout)
        if ideal_estimate:
            latency, min_time = ideal_estimate.latency, ideal_estimate.time
        else:
            latency = costs.slowest_link_fit(layout.groups).start
            latency += (len(group) - 1) * costs.mean_hop_latency(group)
            min_time = costs.span_time([devices], [flow])
        traffic = self.route_rounds([devices], [flow], 0.0)
        if window_time := collective_window_time(self.router, costs, traffic, layout):
            # Bytes that wait for TCP's window hide later crossings, as on a slow link.
            transfer_time = window_time - sum_route_latencies(self.router, traffic)
            window_time += self._repeated_latency(layout, traffic, transfer_time)
        min_time = max(min_time, latency + window_time)
        latency += self._repeated_latency(layout, traffic, busiest_link_time([(traffic, 1)]))
        return replace(traffic, base_latency=latency, min_time=min_time)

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

    def route_rounds(  # noqa: PLR0913 - three inputs and three options
        self,
        groups: Sequence[DeviceGroup],
        rounds: Sequence[Round],
        latency: Seconds,
        base_latency: Seconds = 0.0,
        *,
        router: Router | None = None,
        is_awaited: bool = False,
    ) -> Traffic:
        """Route a collective's rounds of sends over the topology, within the hosts' limits.

        `is_awaited` says that the receives are posted in advance; see `count_crossings`.
        """
        is_multi_node = any(map(self.endpoint_costs.is_multi_node, groups))
        traffic = Traffic.from_rounds(
            (router or self._gpu_router) if is_multi_node else self._intra_node_router,
            groups,
            rounds,
            latency=latency,
            base_latency=base_latency,
            cpu_cost=self.endpoint_costs.cpu_cost(groups),
            bundled=self.bundled,
            has_common_latency=self.spans_sites(groups),
            crossings=1 if is_awaited else self.endpoint_costs.crossings,
        )
        return replace(traffic, num_physical_links=len(self.router.bandwidth))

    def merge_across_sites(self, traffic: Traffic, groups: Sequence[DeviceGroup]) -> Traffic:
        """Return traffic between sites as one flow, since the faster hops need no events."""
        return traffic.as_one_flow if self.spans_sites(groups) else traffic

    def route_sends(self, groups: tuple[DeviceGroup, ...], sends: Round) -> Traffic:
        """Route one round of point-to-point sends, none of which exceeds its sender's limit."""
        costs = self.endpoint_costs
        latency = costs.slowest_link_fit(groups).transfer
        traffic = self.route_rounds(groups, [sends], latency, is_awaited=len(sends.size) == 1)
        traffic = self.merge_across_sites(traffic, groups)
        min_time = max(
            float(sends.size.min()) / costs.send_limit(groups),
            costs.span_time(groups, [sends]),
            send_window_time(self.router, costs, traffic),
        )
        return replace(traffic, min_time=min_time + latency + self.site_latency(groups))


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
