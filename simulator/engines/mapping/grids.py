"""How does a group of devices lie in a network that is a grid, however it is turned?

The rows and columns of a torus-2d all-reduce lie along its dimensions, so that every
message goes to a neighbour. In three dimensions or more a row or column may be a ring
through several of them. Several rings at once go to and fro along the dimensions in
one order or another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import product
from math import prod
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.mapping.mesh import Group
from rehearsal.simulator.engines.network import Router
from rehearsal.topologies.graphs.arrays import Integers
from rehearsal.topologies.graphs.wiring import Wiring
from rehearsal.topologies.machine import Machine


class Grid(NamedTuple):
    """Groups in rows.

    Fields:
        groups: devices of each group, row by row.
        columns: devices in a row [1].
    """

    groups: tuple[Group, ...]
    columns: int


def grids(
    groups: Sequence[Group], shape: Sequence[int], per_node: int, ordered: Callable[[Group], Group]
) -> Iterator[Grid]:
    """Ways to lay rows along some dimensions of a grid, and columns along the others.

    There is none where the network is no grid, nor where a group fills no box of it or
    lies along one dimension only.

    Args:
        groups: that do the same at once.
        shape: nodes along each dimension, the last varying fastest; empty for a
            network that is no grid [1].
        per_node: devices in a node, which count as one more dimension [1].
        ordered: puts devices in the order in which they form a ring.
    """
    boxes = _boxes(groups, shape, per_node)
    sizes = boxes[0].shape if boxes else ()
    for rows in _splits(sizes):
        axes = [axis for axis in range(len(sizes)) if axis not in rows]
        columns = prod(sizes[axis] for axis in rows)
        tables = [box.transpose(*axes, *rows).reshape(-1, columns) for box in boxes]
        across, down = _turn(tables[0][0], ordered), _turn(tables[0][:, 0], ordered)
        turned = (table[np.ix_(down, across)].ravel().tolist() for table in tables)
        yield Grid(tuple(map(tuple, turned)), columns)


def snakes(
    groups: Sequence[Group], shape: Sequence[int], per_node: int
) -> Iterator[tuple[Group, ...]]:
    """Groups as rings that go to and fro along one dimension after the other.

    Args:
        groups: that do the same at once.
        shape: nodes along each dimension; empty for a network that is no grid [1].
        per_node: devices in a node, which count as one more dimension [1].
    """
    boxes = _boxes(groups, shape, per_node)
    sizes = boxes[0].shape if boxes else ()
    axes = tuple(range(len(sizes)))
    turns = [axes[first:] + axes[:first] for first in axes]
    different = {
        tuple(sizes[axis] for axis in turn): turn
        for turn in (*turns, *(turn[::-1] for turn in turns))
    }
    for turn in different.values():
        yield tuple(tuple(_snake(box.transpose(turn)).tolist()) for box in boxes)


def _snake(box: Integers) -> Integers:
    """Devices in an order in which each is a neighbour of the one before."""
    if box.ndim < 2:
        return box
    rows = [_snake(row) for row in box]
    return np.concatenate([row[:: -1 if n % 2 else 1] for n, row in enumerate(rows)])


def grid_shape(router: Router) -> tuple[int, ...]:
    """Nodes along each dimension of a network that is a grid; empty for others."""
    wiring = router.wiring if isinstance(router, Machine) else router
    return wiring.network.shape if isinstance(wiring, Wiring) else ()


def _boxes(groups: Sequence[Group], shape: Sequence[int], per_node: int) -> list[Integers]:
    """Groups as equal boxes of a grid, none of them flat; empty if they are none."""
    if not shape:
        return []
    boxes = [np.squeeze(_box(group, (*shape, per_node))) for group in groups]
    is_any = all(box.size and box.shape == boxes[0].shape for box in boxes)
    return boxes if is_any else []


def _box(group: Group, shape: Sequence[int]) -> Integers:
    """Devices of a group by their places along each dimension; empty if some lack."""
    places = [
        np.unique(along, return_inverse=True) for along in np.unravel_index(np.array(group), shape)
    ]
    sizes = [len(values) for values, _ in places]
    if prod(sizes) != len(group):
        return np.empty(0, np.int64)
    box = np.empty(sizes, np.int64)
    box[tuple(place for _, place in places)] = group
    return box


def _splits(sizes: Sequence[int]) -> Iterator[list[int]]:
    """Dimensions of the rows; of equally long ones it only matters how many.

    >>> list(_splits((2, 4, 4, 1)))
    [[2], [1, 2], [0], [0, 2]]
    """
    alike = [
        [axis for axis, other in enumerate(sizes) if other == size]
        for size in sorted(set(sizes) - {1})
    ]
    num_axes = sum(map(len, alike))
    for counts in product(*(range(len(axes) + 1) for axes in alike)):
        if 0 < sum(counts) < num_axes:
            pairs = zip(alike, counts, strict=True)
            yield [axis for axes, n in pairs for axis in axes[len(axes) - n :]]


def _turn(devices: Integers, ordered: Callable[[Group], Group]) -> list[int]:
    """Places of some devices in the order in which they form a ring."""
    given = devices.tolist()
    return [given.index(device) for device in ordered(tuple(given))]
