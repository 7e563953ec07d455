"""Choose the device order, the rings and the levels with which a collective algorithm runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, product

import numpy as np

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.hierarchical import find_slice_owners
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.engines.network.network_table import NETWORK_TABLE
from rehearsal.simulator.engines.routing.connection_windows import sum_link_latencies
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.fastest_algorithm import (
    MAX_SMALL_GRAPH_NODES,
    list_candidates,
    select_fastest,
)
from rehearsal.simulator.engines.routing.message_layout import RING_ALGORITHMS, MessageLayout
from rehearsal.simulator.engines.routing.message_routing import MessageRouter
from rehearsal.simulator.engines.routing.node_bandwidth import has_switches, host_bandwidth
from rehearsal.simulator.engines.routing.ring_planning import (
    RingPlanner,
    grid_shape,
    iter_grid_layouts,
)
from rehearsal.simulator.formulas.collectives import bandwidth_delay_product
from rehearsal.simulator.timing.collective_estimates import CollectiveEstimate
from rehearsal.simulator.timing.site_links import can_sum_within_sites
from rehearsal.topologies.graphs.ragged_arrays import IntArray
from rehearsal.units import Bytes, Seconds

RING_ORDERED_ALGORITHMS = frozenset({*RING_ALGORITHMS, "multi-ring", "hierarchical"})
_STREAMS_PER_TREE_RANK = 4
# These sum within a node first by themselves.
_TWO_LEVEL_ALGORITHMS = frozenset({"hierarchical", "double-binary-tree"})
_BYTES_PER_RANK: Bytes = 80

_keep_layout = NETWORK_TABLE.keep(lambda layout: _BYTES_PER_RANK * sum(map(len, layout.groups)))


@dataclass(frozen=True, kw_only=True)
class LayoutPlanner:
    """Finds the `MessageLayout` of collectives on a network topology.

    Fields:
        options: Algorithm options, except those that follow from the placement.
    """

    message_router: MessageRouter
    ring_planner: RingPlanner
    options: CollectiveOptions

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
        planner = self.ring_planner
        is_hierarchical = algorithm == "hierarchical" and pattern != "all-to-all"
        if is_hierarchical and (islands := self.find_islands(pattern, groups)):
            return self._two_level_layout(pattern, size, groups, islands)
        # Without the same number of ranks on every node, it is a flat ring.
        is_flat_ring = is_hierarchical and len(self._count_local_ranks(groups[:1])) > 1
        num_rings = 1
        if algorithm in RING_ALGORITHMS or is_flat_ring:
            groups, num_rings = self._split_over_nics(planner.order_groups(groups))
        elif algorithm in RING_ORDERED_ALGORITHMS or self._chain_follows_cables(algorithm):
            groups = tuple(planner.order_groups(groups))
        elif algorithm == "parameter-server" and self._follows_cables:
            groups = tuple(map(self._start_at_centre, groups))
        options = self.group_options(groups[0])
        if algorithm == "double-binary-tree" and self.message_router.endpoint_costs.crossings > 1:
            # Gloo's latency is CPU time, which a rank spends on each of its streams in turn.
            options = replace(options, grain=_STREAMS_PER_TREE_RANK * options.grain)
        layout = MessageLayout(pattern, algorithm, groups, size / num_rings, options)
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
        return self._select_fastest(collective, (*min_times.items(),), (*estimates.items(),))

    @_keep_layout
    def _select_fastest(
        self,
        collective: tuple[CollectivePattern, Bytes, tuple[DeviceGroup, ...]],
        min_times: tuple[tuple[str, Seconds], ...],
        estimates: tuple[tuple[str, CollectiveEstimate | None], ...],
    ) -> MessageLayout:
        # A planner of its own keeps the rings of other candidates out of reports.
        planner = replace(self, ring_planner=self.ring_planner.without_orders())
        layouts: dict[str, MessageLayout] = {}

        def route(name: str) -> Traffic:
            layouts[name] = planner.plan_layout(*collective, name)
            return self.message_router.route_layout(layouts[name], dict(estimates).get(name))

        router = self.message_router.router
        costs = self.message_router.endpoint_costs
        num_nodes = router.num_endpoints // costs.gpus_per_node
        is_large = num_nodes > MAX_SMALL_GRAPH_NODES and not has_switches(router)
        return layouts[select_fastest(dict(min_times), route, is_large_graph=is_large)]

    def find_islands(
        self, pattern: CollectivePattern, groups: Sequence[DeviceGroup]
    ) -> tuple[int, ...]:
        """Return a group's ranks at each site, or else node, if any algorithm may connect those.

        Without such islands, a hierarchical collective runs a ring between the nodes.
        """
        by_site = self.message_router.common_ranks_by_site(groups)
        if by_site and max(by_site) > 1 and can_sum_within_sites(pattern, by_site):
            return by_site
        per_node, *other_counts = self._count_local_ranks(groups)
        if self._follows_cables and not other_counts and 1 < per_node < len(groups[0]):
            return (per_node,) * (len(groups[0]) // per_node)
        return ()

    def _start_at_centre(self, group: DeviceGroup) -> DeviceGroup:
        """Rotate a group so that its root has the least latency to the farthest member."""
        router = self.message_router.router
        if len(group) > MAX_SMALL_GRAPH_NODES or not sum_link_latencies(router):
            return group
        latency = router.routes(list(product(group, group)), bundled=True).latency
        centre = int(latency.reshape(len(group), -1).max(1).round(9).argmin())
        return (*group[centre:], *group[:centre])

    def _split_over_nics(
        self, orders: Sequence[DeviceGroup]
    ) -> tuple[tuple[DeviceGroup, ...], int]:
        """Return a ring for each NIC of each group, and how many rings a group has."""
        rings = [self.ring_planner.rings_per_nic(order) for order in orders]
        return tuple(chain(*rings)), len(rings[0])

    def _two_level_layout(
        self,
        pattern: CollectivePattern,
        size: Bytes,
        groups: tuple[DeviceGroup, ...],
        islands: tuple[int, ...],
    ) -> MessageLayout:
        """Run rings within the sites or nodes, and the fastest algorithm between them."""
        sites = self.message_router.device_sites
        owners, _ = find_slice_owners(islands)
        if islands == self.message_router.common_ranks_by_site(groups):
            rings = self.ring_planner.order_groups(groups)
            orders = [tuple(sorted(ring, key=sites.__getitem__)) for ring in rings]
            # Sites keep their order, on which the slices of unequal ones depend.
            planner = replace(self, ring_planner=replace(self.ring_planner, node_order="rank"))
            between = planner.plan_between_islands(pattern, size, np.array(orders)[:, owners])
            groups, num_rings = self._split_over_nics(orders)
            size /= num_rings
        else:
            between = self.plan_between_islands(pattern, size, np.sort(groups)[:, owners])
            # The ranks of a node take the same way, so the first one gives the order of the nodes.
            nodes = np.sort(groups).reshape(-1, islands[0]).tolist()
            node_by_leader = {node[0]: node for node in nodes}
            groups = tuple(
                tuple(chain(*map(node_by_leader.__getitem__, group)))
                for group in between.groups
                if group[0] in node_by_leader
            )
            size = between.size * len(owners)
        options = replace(
            self.group_options(groups[0]), inter_node=(between.algorithm, between.options)
        )
        if len(set(islands)) == 1:
            options = replace(options, per_node=islands[0])
        else:
            options = replace(options, ranks_by_site=islands)
        return MessageLayout(pattern, "hierarchical", groups, size, options)

    def plan_between_islands(
        self, pattern: CollectivePattern, size: Bytes, owners: IntArray
    ) -> MessageLayout:
        """Return the fastest layout among `owners`, the devices by group, slice and island."""
        size /= owners.shape[1]
        groups = tuple(map(tuple, np.concatenate(owners).tolist()))
        return self._select_between_islands(pattern, size, groups)

    @_keep_layout
    def _select_between_islands(
        self, pattern: CollectivePattern, size: Bytes, groups: tuple[DeviceGroup, ...]
    ) -> MessageLayout:
        options = self.group_options(groups[0])
        num_nodes = len(groups[0])
        groups_per_node = min(self._count_local_ranks([tuple(chain(*groups))]))
        rate = host_bandwidth(self.message_router.router) / groups_per_node
        # Sites are few, so the messages between all pairs grow only as fast as the GPUs.
        is_between_sites = self.ring_planner.node_order == "rank"
        num_groups = 1 if is_between_sites else len(groups)
        min_times = {
            name: COLLECTIVE_ALGORITHMS[pattern, name].time(size, num_nodes, 0.0, rate, options)
            for name in list_candidates(pattern, num_groups, num_nodes, options)
            if name not in _TWO_LEVEL_ALGORITHMS
        }
        return self.select_fastest((pattern, size, groups), min_times, {})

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
        planner = self.ring_planner
        layouts = []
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
        shape = grid_shape(self.ring_planner.router)
        gpus_per_node = self.message_router.endpoint_costs.gpus_per_node
        grids = iter_grid_layouts(groups, shape, gpus_per_node, self.ring_planner.order_subgroup)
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
