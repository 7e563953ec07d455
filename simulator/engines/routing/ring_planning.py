"""Order the devices of each process group into rings, or into a grid.

Nodes are ordered to minimize the load on the busiest link. Several rings that leave each node
through different devices use all its NICs. Without switches, multi-ring runs both ways around
cycles that share no cable.

On a mesh or torus, a torus-2d all-reduce follows the network's dimensions, so that every message
goes to a neighbour. `shape` is the number of nodes per dimension in row-major order, and is empty
for other networks. The devices of a node count as one more dimension.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, groupby, product
from math import ceil, prod
from operator import ne
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network import RingOrder, Router, best_ring_order
from rehearsal.simulator.engines.network.disjoint_cycles import find_cable_cycles
from rehearsal.simulator.engines.network.rail_relays import RelayRouter
from rehearsal.simulator.engines.network.ring_order import best_two_way_order, common_ring_order
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.routing.node_bandwidth import (
    count_node_gpus,
    get_whole_network,
    has_rails,
    has_switches,
    with_spread,
)
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.ragged_arrays import IntArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork

# How many rings of one shape get their own search, which takes milliseconds. Behind switches, a
# ring's position hardly changes its best order.
_MAX_SEARCHES = 64
_MAX_SEARCHES_SWITCHED = 4

NodeOrder = str | tuple[int, ...]  # `auto`, `rank`, `WITHIN_NODES`, or all nodes in ring order
WITHIN_NODES = "within-nodes"  # nodes in rank order, and the best way through each


@dataclass(frozen=True, slots=True, kw_only=True)
class RingPlanner:
    """Finds and caches the ring order of device groups.

    Fields:
        has_ring_slots: See `CostModel.has_ring_slots`.
        orders: The rings used so far, keyed by their nodes in rank order.
    """

    router: Router
    endpoint_costs: EndpointCosts
    node_order: NodeOrder
    first_device: int = 0
    has_ring_slots: bool = False
    orders: dict[DeviceGroup, RingOrder] = field(default_factory=dict, compare=False)
    _permutations: dict[DeviceGroup, IntArray] = field(default_factory=dict, compare=False)

    def without_orders(self) -> RingPlanner:
        """Return an equal planner that has not ordered any ring yet."""
        return replace(self, orders={}, _permutations={})

    def order_groups(self, groups: Sequence[DeviceGroup]) -> list[DeviceGroup]:
        """Return the devices of each group in ring order.

        Groups on the same nodes get the same node order.
        """
        # Fewer than three devices have only one ring order.
        if self.node_order == "rank" or len(groups[0]) < 3:
            return list(groups)
        devices = np.array(groups)
        nodes_by_group = list(map(tuple, (devices // self._gpus_per_node).tolist()))
        unordered: dict[DeviceGroup, DeviceGroup] = {}
        for nodes, group in zip(nodes_by_group, groups, strict=True):
            if nodes not in self.orders:
                unordered.setdefault(nodes, group)
        common_orders = self._common_orders(list(unordered.values()))
        for nodes, group in unordered.items():
            self.orders[nodes] = order = common_orders.get(group) or self._find_order(group)
            position = {device: index for index, device in enumerate(group)}
            self._permutations[nodes] = np.array([position[device] for device in order.hosts])
        permutations = np.array([self._permutations[nodes] for nodes in nodes_by_group])
        return list(map(tuple, np.take_along_axis(devices, permutations, 1).tolist()))

    def _common_orders(self, groups: list[DeviceGroup]) -> dict[DeviceGroup, RingOrder]:
        """Return ring orders for numerous groups of equal shape, from one shared search."""
        max_searches = _MAX_SEARCHES_SWITCHED if has_switches(self.router) else _MAX_SEARCHES
        if len(groups) <= max_searches or self.node_order != "auto":
            return {}
        devices = np.array(groups)
        # A shape is a group's devices relative to the start of its first node.
        shapes = devices - devices[:, :1] // self._gpus_per_node * self._gpus_per_node
        groups_by_shape: dict[bytes, list[DeviceGroup]] = {}
        for shape, group in zip(shapes, groups, strict=True):
            groups_by_shape.setdefault(shape.tobytes(), []).append(group)
        return {
            group: order
            for same_shape_groups in map(tuple, groups_by_shape.values())
            if len(same_shape_groups) > max_searches
            for group, order in zip(
                same_shape_groups,
                common_ring_order(self._search_router, same_shape_groups),
                strict=True,
            )
        }

    def order_subgroup(self, group: DeviceGroup) -> DeviceGroup:
        """Return the ring order of part of a group, without recording it."""
        if self.node_order == "rank" or len(group) < 3:
            return group
        return self._find_order(group).hosts

    def list_ring_sets(self, order: DeviceGroup) -> list[list[DeviceGroup]]:
        """Return the sets of rings that multi-ring may run on a graph without switches.

        The first two are the ring `order` and one ring in both directions, for graphs that have no
        cycle of direct cables through the group's nodes.
        """
        devices_by_node: dict[int, list[int]] = {}
        for device in order:
            devices_by_node.setdefault(device // self._gpus_per_node, []).append(device)
        network = get_whole_network(self._search_router)
        cycle_sets = find_cable_cycles(network, tuple(sorted(devices_by_node)))
        ring_sets = [[order]]
        nodes = tuple(devices_by_node)
        # In any order, each node sends two shares over its own cables.
        min_load = 2 / np.bincount(network.network.source, network.bandwidth)[list(nodes)].min()
        for cycles in ([best_two_way_order(network, nodes, min_load)], *cycle_sets):
            rings = (tuple(chain(*map(devices_by_node.__getitem__, cycle))) for cycle in cycles)
            ring_sets.append([ring[::step] for ring in rings for step in (1, -1)])
        return ring_sets

    def rings_per_nic(self, order: DeviceGroup) -> list[DeviceGroup]:
        """Return rotated copies of a ring, one for each NIC through which it can leave a node.

        A ring leaves a node through one device and thus one NIC. Each further ring rotates the
        devices of every node, so that it leaves through another.
        """
        gpus_per_node = self.endpoint_costs.gpus_per_node
        first_node, last_node = order[0] // gpus_per_node, order[-1] // gpus_per_node
        if first_node != last_node and first_node != order[1] // gpus_per_node:
            return [order]
        devices_by_node = [
            list(node_run) for _, node_run in groupby(order, lambda device: device // gpus_per_node)
        ]
        if len(devices_by_node) > 1 and first_node == last_node:  # the ring starts within a node
            devices_by_node[0] = devices_by_node.pop() + devices_by_node[0]
        min_local_ranks = min(map(len, devices_by_node))
        if len(devices_by_node) == 1 or min_local_ranks == 1:
            return [order]
        num_ports = gpus_per_node if has_rails(self.router) else self.endpoint_costs.nics_per_node
        num_rings = max(1, min(num_ports, min_local_ranks))
        rotations_by_node = [
            [devices[first:] + devices[:first] for first in self.nic_ranks(len(devices), num_rings)]
            for devices in devices_by_node
        ]
        return [tuple(chain(*rotations)) for rotations in zip(*rotations_by_node, strict=True)]

    def nic_ranks(self, num_ranks: int, num_nics: int) -> list[int]:
        """Return the first of a node's `num_ranks` ranks that uses each of `num_nics` NICs.

        A node's graph knows which GPU is next to which NIC. Parts of a node divide them evenly.
        """
        router = self.router
        if isinstance(router, ClusterGraph) and (
            router.node.num_devices,
            len(router.nic_devices),
        ) == (num_ranks, num_nics):
            return router.nic_devices
        return [ceil(nic * num_ranks / num_nics) for nic in range(num_nics)]

    @property
    def _gpus_per_node(self) -> int:
        """Devices per physical node; `endpoint_costs` counts an NVLink domain as one."""
        return count_node_gpus(self.router, self.endpoint_costs.gpus_per_node)

    @property
    def _search_router(self) -> Router:
        """The routes by which orders are compared. No library can know ECMP's hash."""
        router = self.router
        if get_whole_network(router).spread == "hashed":
            router = with_spread(router, "split")
        if has_rails(router):
            return RelayRouter(router, self._gpus_per_node, self.endpoint_costs.gpus_per_node)
        return router

    def _find_order(self, group: DeviceGroup) -> RingOrder:
        if isinstance(self.node_order, str):
            return self._visit_nodes_once(group, best_ring_order(self._search_router, group))
        gpus_per_node = self._gpus_per_node
        first_node = self.first_device // gpus_per_node
        position_by_node = {first_node + node: index for index, node in enumerate(self.node_order)}
        devices = sorted(group, key=lambda device: position_by_node[device // gpus_per_node])
        return RingOrder.of_one_ring(self._search_router, group, devices)

    def _visit_nodes_once(self, group: DeviceGroup, order: RingOrder) -> RingOrder:
        """Return a ring in which each node's devices are adjacent, as in NCCL's.

        Where NICs are as fast as PCIe, the link loads alone may favour extra hops over the network.
        """
        nodes = [device // self._gpus_per_node for device in order.hosts]
        if self.node_order == WITHIN_NODES or self._slows_every_step(order.hosts):
            nodes.sort()
        elif sum(map(ne, nodes, [*nodes[1:], nodes[0]])) <= len(set(nodes)):
            return order
        hosts = sorted(order.hosts, key=lambda host: nodes.index(host // self._gpus_per_node))
        return RingOrder.of_one_ring(order.router, group, hosts)

    def _slows_every_step(self, ring: DeviceGroup) -> bool:
        """Return whether the longest hop paces a ring, and is longer than in rank order."""
        if not self.has_ring_slots or list(ring) == sorted(ring):
            return False
        if not get_whole_network(self.router).network.latency.any():
            return False
        searched, by_rank = (
            self.router.routes(np.c_[order, np.roll(order, -1)], bundled=True).latency.max()
            for order in (ring, sorted(ring))
        )
        return bool(searched > by_rank)


class GridLayout(NamedTuple):
    """Device groups in row-major order, with `columns` devices per row."""

    groups: tuple[DeviceGroup, ...]
    columns: int


def iter_grid_layouts(
    groups: Sequence[DeviceGroup],
    shape: Sequence[int],
    gpus_per_node: int,
    order_ring: Callable[[DeviceGroup], DeviceGroup],
) -> Iterator[GridLayout]:
    """Yield each way to map a torus's dimensions to a 2D all-reduce's rows and columns.

    Nothing is yielded unless each group fills a subgrid of at least two dimensions.
    """
    boxes = _group_boxes(groups, shape, gpus_per_node)
    box_shape = boxes[0].shape if boxes else ()
    for row_axes in _iter_row_axes(box_shape):
        column_axes = [axis for axis in range(len(box_shape)) if axis not in row_axes]
        num_columns = prod(box_shape[axis] for axis in row_axes)
        # Flatten each group's subgrid into a matrix, whose rows span the torus's `row_axes`.
        device_grids = [
            box.transpose(*column_axes, *row_axes).reshape(-1, num_columns) for box in boxes
        ]
        # The first row and column decide the order of all rings, so the matrix stays a grid.
        row_order = _ring_permutation(device_grids[0][0], order_ring)
        column_order = _ring_permutation(device_grids[0][:, 0], order_ring)
        reordered = (
            grid[np.ix_(column_order, row_order)].ravel().tolist() for grid in device_grids
        )
        yield GridLayout(tuple(map(tuple, reordered)), num_columns)


def grid_shape(router: Router) -> tuple[int, ...]:
    """Return the nodes per dimension of a grid network; empty for other networks."""
    routed_network = router.inter_node if isinstance(router, ClusterGraph) else router
    return routed_network.network.shape if isinstance(routed_network, RoutedNetwork) else ()


def _group_boxes(
    groups: Sequence[DeviceGroup], shape: Sequence[int], gpus_per_node: int
) -> list[IntArray]:
    """Arrange each group's devices as a grid; empty unless all fill grids of one shape."""
    if not shape:
        return []
    boxes = [np.squeeze(_group_box(group, (*shape, gpus_per_node))) for group in groups]
    are_equal_boxes = all(box.size and box.shape == boxes[0].shape for box in boxes)
    return boxes if are_equal_boxes else []


def _group_box(group: DeviceGroup, shape: Sequence[int]) -> IntArray:
    """Arrange a group's devices by their torus coordinates; empty if they leave gaps."""
    unraveled = np.unravel_index(np.array(group), shape)
    coordinates = [np.unique(values, return_inverse=True) for values in unraveled]
    sizes = [len(values) for values, _ in coordinates]
    if prod(sizes) != len(group):
        return np.empty(0, np.int64)
    box = np.empty(sizes, np.int64)
    box[tuple(indices for _, indices in coordinates)] = group
    return box


def _iter_row_axes(sizes: Sequence[int]) -> Iterator[list[int]]:
    """Yield each subset of grid axes that can form the rows; equal sizes count as one.

    >>> list(_iter_row_axes((2, 4, 4, 1)))
    [[2], [1, 2], [0], [0, 2]]
    """
    axes_by_size = [
        [axis for axis, axis_size in enumerate(sizes) if axis_size == size]
        for size in sorted(set(sizes) - {1})
    ]
    num_axes = sum(map(len, axes_by_size))
    for counts in product(*(range(len(axes) + 1) for axes in axes_by_size)):
        if 0 < sum(counts) < num_axes:
            pairs = zip(axes_by_size, counts, strict=True)
            yield [axis for axes, count in pairs for axis in axes[len(axes) - count :]]


def _ring_permutation(
    devices: IntArray, order_ring: Callable[[DeviceGroup], DeviceGroup]
) -> list[int]:
    """Return the indices that put `devices` into ring order."""
    device_list = devices.tolist()
    return [device_list.index(device) for device in order_ring(tuple(device_list))]
