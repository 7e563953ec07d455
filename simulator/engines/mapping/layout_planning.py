"""Choose the device order, the rings and the levels with which a collective algorithm runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

import numpy as np

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.cost_models.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cost_models.collectives.options import CollectiveOptions
from rehearsal.simulator.cost_models.formulas.collectives import bandwidth_delay_product
from rehearsal.simulator.engines.mapping.device_groups import DeviceGroup
from rehearsal.simulator.engines.mapping.fastest_algorithm import (
    MAX_SMALL_GRAPH_NODES,
    list_candidates,
    select_fastest,
)
from rehearsal.simulator.engines.mapping.message_layout import RING_ALGORITHMS, MessageLayout
from rehearsal.simulator.engines.mapping.message_routing import MessageRouter
from rehearsal.simulator.engines.mapping.node_bandwidth import has_switches, host_bandwidth
from rehearsal.simulator.engines.mapping.ring_planning import (
    RingPlanner,
    grid_shape,
    iter_grid_layouts,
)
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.pricing.collective_estimates import CollectiveEstimate
from rehearsal.topologies.units import Bytes, Seconds

RING_ORDERED_ALGORITHMS = frozenset({*RING_ALGORITHMS, "multi-ring", "hierarchical"})


@dataclass(frozen=True, kw_only=True, eq=False)
class LayoutPlanner:
    """Finds the `MessageLayout` of collectives on a network topology.

    Fields:
        options: Algorithm options, except those that follow from the placement.
        inter_node_cache: The layouts between nodes, shared by plans on the same cluster.
    """

    message_router: MessageRouter
    ring_planner: RingPlanner
    options: CollectiveOptions
    inter_node_cache: dict[tuple[object, ...], MessageLayout] = field(repr=False)

    def plan_layout(
        self,
        pattern: CollectivePattern,
        size: Bytes,
        groups: tuple[DeviceGroup, ...],
        algorithm: str,
    ) -> MessageLayout:
        """Order the participants of a collective so that rings avoid loaded links."""
        if algorithm == "torus-2d":
            return self._torus_layout(size, groups)
        planner, sites = self.ring_planner, self.message_router.sites
        # Across sites, the two levels of a hierarchical all-reduce are sites and not nodes.
        is_hierarchical = algorithm == "hierarchical" and pattern != "all-to-all"
        ranks_by_site: tuple[int, ...] = ()
        if is_hierarchical and pattern == "all-reduce":
            ranks_by_site = self.message_router.common_ranks_by_site(groups)
        if is_hierarchical and not ranks_by_site and self.can_choose_between_nodes(groups):
            return self._two_level_layout(pattern, size, groups)
        # Without the same number of ranks on every node, it is a flat ring.
        is_flat_ring = is_hierarchical and len(self._count_local_ranks(groups[:1])) > 1
        num_rings = 1
        if algorithm in RING_ALGORITHMS or ranks_by_site or is_flat_ring:
            orders = planner.order_groups(groups)
            if sites and ranks_by_site:
                orders = [tuple(sorted(order, key=sites.site_of)) for order in orders]
            rings = [planner.rings_per_nic(order) for order in orders]
            num_rings = len(rings[0])
            groups = tuple(ring for group_rings in rings for ring in group_rings)
        elif algorithm in RING_ORDERED_ALGORITHMS or self._chain_follows_cables(algorithm):
            groups = tuple(planner.order_groups(groups))
        options = self.group_options(groups[0])
        if len(set(ranks_by_site)) == 1:  # the backend then runs the same rounds
            options = replace(options, per_node=ranks_by_site[0])
        layout = MessageLayout(pattern, algorithm, groups, size / num_rings, options, ranks_by_site)
        if algorithm in {"double-binary-tree", "chain"}:
            return layout._replace(is_streamed=self.message_router.streams_chunks(groups))
        if algorithm == "multi-ring" and self._follows_cables:
            return self._multi_ring_layout(layout)
        return layout

    def select_fastest(
        self,
        collective: tuple[CollectivePattern, Bytes, tuple[DeviceGroup, ...]],
        min_times: Mapping[str, Seconds],
        estimates: Mapping[str, CollectiveEstimate | None],
    ) -> MessageLayout:
        """Return the layout of the fastest algorithm in `min_times`; see `select_fastest`.

        Args:
            collective: Its pattern, size and groups.
            estimates: The times of algorithms on an ideal switch, where they are known.
        """
        # A planner of its own keeps the rings of other candidates out of reports.
        planner = replace(self, ring_planner=replace(self.ring_planner, orders={}))
        layouts: dict[str, MessageLayout] = {}

        def route(name: str) -> Traffic:
            layouts[name] = planner.plan_layout(*collective, name)
            return self.message_router.route_layout(layouts[name], estimates.get(name))

        router, costs = self.message_router.router, self.message_router.endpoint_costs
        num_nodes = router.num_endpoints // costs.devices_per_node
        is_large = num_nodes > MAX_SMALL_GRAPH_NODES and not has_switches(router)
        return layouts[select_fastest(min_times, route, is_large_graph=is_large)]

    def can_choose_between_nodes(self, groups: Sequence[DeviceGroup]) -> bool:
        """Return whether a hierarchical collective may take any algorithm between the nodes."""
        ranks_per_node, *other_counts = self._count_local_ranks(groups)
        return self._follows_cables and not other_counts and 1 < ranks_per_node < len(groups[0])

    def _two_level_layout(
        self, pattern: CollectivePattern, size: Bytes, groups: tuple[DeviceGroup, ...]
    ) -> MessageLayout:
        """Run rings within the nodes, and the fastest algorithm on each shard between them."""
        (per_node,) = self._count_local_ranks(groups)
        nodes = np.sort(groups).reshape(len(groups), -1, per_node)
        peers = tuple(map(tuple, nodes.transpose(0, 2, 1).reshape(-1, nodes.shape[1]).tolist()))
        between = self._plan_between_nodes(pattern, size / per_node, peers)
        # The ranks of a node take the same way, so the first one gives the order of the nodes.
        node_by_leader = {node[0]: node for node in nodes.reshape(-1, per_node).tolist()}
        ordered_groups = tuple(
            tuple(chain(*map(node_by_leader.__getitem__, group)))
            for group in between.groups
            if group[0] in node_by_leader
        )
        inter_node = between.algorithm, between.options
        options = replace(self.group_options(ordered_groups[0]), inter_node=inter_node)
        return MessageLayout(
            pattern, "hierarchical", ordered_groups, between.size * per_node, options
        )

    def _plan_between_nodes(
        self, pattern: CollectivePattern, size: Bytes, groups: tuple[DeviceGroup, ...]
    ) -> MessageLayout:
        """Return the fastest layout of groups that have one rank on each of their nodes."""
        collective = pattern, size, groups
        if collective not in self.inter_node_cache:
            options, num_nodes = self.group_options(groups[0]), len(groups[0])
            groups_per_node = min(self._count_local_ranks([tuple(chain(*groups))]))
            rate = host_bandwidth(self.message_router.router) / groups_per_node
            min_times = {
                name: COLLECTIVE_ALGORITHMS[pattern, name].time(size, num_nodes, 0.0, rate, options)
                for name in list_candidates(pattern, len(groups), num_nodes, options)
                if name != "hierarchical"
            }
            self.inter_node_cache[collective] = self.select_fastest(collective, min_times, {})
        return self.inter_node_cache[collective]

    def _count_local_ranks(self, groups: Sequence[DeviceGroup]) -> set[int]:
        """Return the numbers of ranks that the groups have on their nodes."""
        counters = map(Counter, map(self.message_router.endpoint_costs.node_indices, groups))
        return {count for ranks_by_node in counters for count in ranks_by_node.values()}

    @property
    def _follows_cables(self) -> bool:
        return self.ring_planner.node_order == "auto" and not has_switches(self.ring_planner.router)

    def _chain_follows_cables(self, algorithm: str) -> bool:
        """Return whether an algorithm passes data along a chain, on a graph without switches."""
        return algorithm in {"chain", "scatter-all-gather"} and not has_switches(
            self.ring_planner.router
        )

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
            layouts.append(layout.with_rings([rings[:num_rings] for rings in rings_by_group]))
        return self._fastest_layout(layouts)

    def _torus_layout(self, size: Bytes, groups: tuple[DeviceGroup, ...]) -> MessageLayout:
        """Choose the fastest rows and columns for a torus-2d all-reduce on a mesh or torus."""
        options = self.group_options(groups[0])
        default_layout = MessageLayout("all-reduce", "torus-2d", groups, size, options)
        shape, devices_per_node = (
            grid_shape(self.ring_planner.router),
            self.message_router.endpoint_costs.devices_per_node,
        )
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
        route = self.message_router.route_layout
        return min(layouts, key=lambda layout: route(layout).bottleneck_time())

    def group_options(self, group: DeviceGroup) -> CollectiveOptions:
        """Return the ranks per node and chunk size that follow from a group's placement."""
        costs = self.message_router.endpoint_costs
        local_rank_counts = self._count_local_ranks([group])
        ranks_per_node = local_rank_counts.pop() if len(local_rank_counts) == 1 else 1
        nic_rate = min(costs.nic_bandwidth, costs.rank_limit)
        rate = nic_rate if costs.is_multi_node(group) else costs.intra_node_bandwidth
        grain = bandwidth_delay_product(costs.mean_hop_latency(group), rate)
        return replace(self.options, per_node=ranks_per_node, grain=grain)
