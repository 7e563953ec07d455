"""Lay out device groups along the dimensions of a mesh or torus network.

The rows and columns of a torus-2d all-reduce follow the network's dimensions, so that every message
goes to a neighbour. With three or more dimensions, a row or column may be a ring through several of
them. Multi-ring uses snake orders.

`shape` is the number of nodes per dimension, the last varying fastest, and is empty for other
networks. The devices of a node count as one more dimension.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import product
from math import prod
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.mapping.mesh import DeviceGroup
from rehearsal.simulator.engines.network import Router
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.ragged_arrays import IntArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork


class GridLayout(NamedTuple):
    """Device groups in row-major order, with `columns` devices per row."""

    groups: tuple[DeviceGroup, ...]
    columns: int


def iter_grid_layouts(
    groups: Sequence[DeviceGroup],
    shape: Sequence[int],
    devices_per_node: int,
    order_ring: Callable[[DeviceGroup], DeviceGroup],
) -> Iterator[GridLayout]:
    """Yield each way to assign grid dimensions to rows and columns.

    Nothing is yielded unless each group fills a box of at least two dimensions.
    """
    boxes = _group_boxes(groups, shape, devices_per_node)
    sizes = boxes[0].shape if boxes else ()
    for row_axes in _iter_row_axes(sizes):
        column_axes = [axis for axis in range(len(sizes)) if axis not in row_axes]
        columns = prod(sizes[axis] for axis in row_axes)
        tables = [box.transpose(*column_axes, *row_axes).reshape(-1, columns) for box in boxes]
        row_order = _ring_permutation(tables[0][0], order_ring)
        column_order = _ring_permutation(tables[0][:, 0], order_ring)
        reordered = (table[np.ix_(column_order, row_order)].ravel().tolist() for table in tables)
        yield GridLayout(tuple(map(tuple, reordered)), columns)


def iter_snake_orders(
    groups: Sequence[DeviceGroup], shape: Sequence[int], devices_per_node: int
) -> Iterator[tuple[DeviceGroup, ...]]:
    """Yield the groups as snake-ordered rings, once per distinct order of dimensions."""
    boxes = _group_boxes(groups, shape, devices_per_node)
    sizes = boxes[0].shape if boxes else ()
    axes = tuple(range(len(sizes)))
    rotations = [axes[first:] + axes[:first] for first in axes]
    # Orders of dimensions that give the same shape count as one.
    order_by_shape = {
        tuple(sizes[axis] for axis in axis_order): axis_order
        for axis_order in (*rotations, *(axis_order[::-1] for axis_order in rotations))
    }
    for axis_order in order_by_shape.values():
        yield tuple(tuple(_snake_order(box.transpose(axis_order)).tolist()) for box in boxes)


def _snake_order(box: IntArray) -> IntArray:
    """Flatten a box so that consecutive devices are neighbours."""
    if box.ndim < 2:
        return box
    rows = [_snake_order(row) for row in box]
    return np.concatenate([row[:: -1 if i % 2 else 1] for i, row in enumerate(rows)])


def grid_shape(router: Router) -> tuple[int, ...]:
    """Return the nodes per dimension of a grid network; empty for other networks."""
    routed_network = router.inter_node if isinstance(router, ClusterGraph) else router
    return routed_network.network.shape if isinstance(routed_network, RoutedNetwork) else ()


def _group_boxes(
    groups: Sequence[DeviceGroup], shape: Sequence[int], devices_per_node: int
) -> list[IntArray]:
    """Return the groups as squeezed boxes of one shape; empty if they are not."""
    if not shape:
        return []
    boxes = [np.squeeze(_group_box(group, (*shape, devices_per_node))) for group in groups]
    are_equal_boxes = all(box.size and box.shape == boxes[0].shape for box in boxes)
    return boxes if are_equal_boxes else []


def _group_box(group: DeviceGroup, shape: Sequence[int]) -> IntArray:
    """Arrange a group by its coordinates; empty if it does not fill a box."""
    unraveled = np.unravel_index(np.array(group), shape)
    coordinates = [np.unique(values, return_inverse=True) for values in unraveled]
    sizes = [len(values) for values, _ in coordinates]
    if prod(sizes) != len(group):
        return np.empty(0, np.int64)
    box = np.empty(sizes, np.int64)
    box[tuple(indices for _, indices in coordinates)] = group
    return box


def _iter_row_axes(sizes: Sequence[int]) -> Iterator[list[int]]:
    """Yield each choice of row axes; axes of equal size are interchangeable.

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
            yield [axis for axes, n in pairs for axis in axes[len(axes) - n :]]


def _ring_permutation(
    devices: IntArray, order_ring: Callable[[DeviceGroup], DeviceGroup]
) -> list[int]:
    """Return the indices that put `devices` into ring order."""
    device_list = devices.tolist()
    return [device_list.index(device) for device in order_ring(tuple(device_list))]
