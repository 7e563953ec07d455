"""In which order do the devices of a group form rings, and how many rings?

A ring that visits the nodes in a good order puts little on each link; several rings
that leave every node by different devices use all of its adapters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby

import numpy as np

from rehearsal.simulator.engines.mapping.cables import has_switches
from rehearsal.simulator.engines.mapping.hosts import Hosts
from rehearsal.simulator.engines.mapping.mesh import Group
from rehearsal.simulator.engines.network import RingOrder, Router, best_ring_order, ring_load
from rehearsal.simulator.engines.network.ring_order import common_ring_order
from rehearsal.topologies.graphs.arrays import Integers
from rehearsal.topologies.racks import Racks

# Rings of one shape in a collective that each get a search, which takes milliseconds.
# Behind switches, their place hardly changes the best order.
_MOST_SEARCHED, _MOST_BEHIND_SWITCHES = 64, 4

Places = str | tuple[int, ...]
"""Order of the nodes around a ring: `auto`, `rank`, or all of them."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Rings:
    """Orders of groups; it remembers what it has found.

    Fields:
        router: links and routes between devices.
        hosts: which devices share a node, and its adapters.
        places: order of the nodes around a ring.
        first: device of the plan's rank 0.
        orders: of the rings so far, by their nodes in rank order.
        known: best orders of groups, which others on the same machine may have found.
    """

    router: Router
    hosts: Hosts
    places: Places
    first: int = 0
    orders: dict[Group, RingOrder] = field(default_factory=dict)
    known: dict[Group, RingOrder] = field(default_factory=dict, repr=False)
    _turns: dict[Group, Integers] = field(default_factory=dict)

    def all_ordered(self, groups: Sequence[Group]) -> list[Group]:
        """Devices of a collective's groups in the order in which they form rings.

        Groups over the same nodes have the same order of nodes.
        """
        if self.places == "rank" or len(groups[0]) < 3:
            return list(groups)
        devices = np.array(groups)
        on_nodes = list(map(tuple, (devices // self._per_node).tolist()))
        new: dict[Group, Group] = {}
        for nodes, group in zip(on_nodes, groups, strict=True):
            if nodes not in self.orders:
                new.setdefault(nodes, group)
        common = self._common(list(new.values()))
        for nodes, group in new.items():
            self.orders[nodes] = order = common.get(group) or self._order(group)
            places = {device: place for place, device in enumerate(group)}
            self._turns[nodes] = np.array([places[device] for device in order.hosts])
        turns = np.array([self._turns[nodes] for nodes in on_nodes])
        return list(map(tuple, np.take_along_axis(devices, turns, 1).tolist()))

    def _common(self, groups: list[Group]) -> dict[Group, RingOrder]:
        """Orders of the groups of which too many have one shape to search for each."""
        most = _MOST_BEHIND_SWITCHES if has_switches(self.router) else _MOST_SEARCHED
        if len(groups) <= most or self.places != "auto":
            return {}
        devices = np.array(groups)
        shapes = devices - devices[:, :1] // self._per_node * self._per_node
        alike: dict[bytes, list[Group]] = {}
        for shape, group in zip(shapes, groups, strict=True):
            alike.setdefault(shape.tobytes(), []).append(group)
        return {
            group: order
            for rings in map(tuple, alike.values())
            if len(rings) > most
            for group, order in zip(rings, common_ring_order(self.router, rings), strict=True)
        }

    def part(self, group: Group) -> Group:
        """The same for a ring of some of a group's devices, which is not remembered."""
        if self.places == "rank" or len(group) < 3:
            return group
        return self._order(group).hosts

    def turned(self, order: Group) -> list[Group]:
        """Rings that share a buffer: one for each adapter that they reach.

        A ring leaves a node by one device and so by one adapter. In each further ring
        the devices of every node are turned by some places, so that another leaves.
        """
        per_node = self.hosts.per_node
        if len(order) > 1 and order[0] // per_node != order[1] // per_node:
            return [order]
        nodes = [list(devices) for _, devices in groupby(order, lambda device: device // per_node)]
        reached = min(map(len, nodes))
        if len(nodes) == 1 or reached == 1:
            return [order]
        count = max(1, min(self.hosts.adapters, reached))
        return [
            tuple(d for devices in nodes for d in _rotated(devices, ring, count))
            for ring in range(count)
        ]

    @property
    def _per_node(self) -> int:
        """Devices of a node of the graph; `hosts` counts an NVLink domain as one."""
        router = self.router
        return router.per_node if isinstance(router, Racks) else self.hosts.per_node

    def _order(self, group: Group) -> RingOrder:
        if isinstance(self.places, str):
            if group not in self.known:
                self.known[group] = best_ring_order(self.router, group)
            return self.known[group]
        per_node = self._per_node
        first = self.first // per_node
        place = {first + node: place for place, node in enumerate(self.places)}
        devices = sorted(group, key=lambda device: place[device // per_node])
        return RingOrder(
            hosts=tuple(devices),
            load=ring_load(self.router, devices),
            given_load=ring_load(self.router, group),
            is_exact=False,
        )


def _rotated(devices: list[int], ring: int, num_rings: int) -> list[int]:
    """A node's devices in the order of one of several rings."""
    turn = ring * len(devices) // num_rings
    return devices[turn:] + devices[:turn]
