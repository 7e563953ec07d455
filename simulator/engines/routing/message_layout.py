"""The description of a message that predictions route and that real runs execute."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from typing import Literal, NamedTuple

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import UNNAMED_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup, PlacedMesh
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.units import Bytes

RING_ALGORITHMS = frozenset({"ring", "bidirectional-ring"})


class MessageLayout(NamedTuple):
    """The algorithm and device order that determine the sends of a message.

    Fields:
        algorithm: Empty for a point-to-point `send`.
        groups: Devices of each group in participant order; all groups run at once.
        size: Bytes per group, in NCCL's convention for the pattern.
    """

    pattern: CollectivePattern | Literal["send"]
    algorithm: str
    groups: tuple[DeviceGroup, ...]
    size: Bytes
    options: CollectiveOptions = DEFAULT_OPTIONS

    @property
    def has_disjoint_groups(self) -> bool:
        """Whether several devices take part, each in only one group."""
        devices = [*chain(*self.groups)]
        return len(set(devices)) == len(devices) > 1

    def split_groups(self) -> list[MessageLayout]:
        """Return one layout per process group, in which multi-ring has all rings of that group."""
        rings_by_devices: dict[frozenset[int], list[DeviceGroup]] = {}
        for group in self.groups:
            rings_by_devices.setdefault(frozenset(group), []).append(group)
        layouts = [self._replace(groups=tuple(rings)) for rings in rings_by_devices.values()]
        if self.algorithm != "multi-ring" or self.has_disjoint_groups:
            return layouts
        return [
            self._replace(groups=rings[:1], size=self.size * len(rings)).with_rings([rings])
            for rings in (layout.groups for layout in layouts)
        ]

    def with_rings(self, rings_by_group: Sequence[Sequence[DeviceGroup]]) -> MessageLayout:
        """Return a multi-ring layout with these rings; each is a group unless all orders agree."""
        orders = set()
        for group, rings in zip(self.groups, rings_by_group, strict=True):
            position = {device: index for index, device in enumerate(group)}
            orders.add(tuple(tuple(map(position.__getitem__, ring)) for ring in rings))
        if len(orders) == 1:
            return self._replace(options=replace(self.options, orders=orders.pop()))
        return self._replace(
            groups=tuple(chain(*rings_by_group)),
            size=self.size / len(rings_by_group[0]),
            options=replace(self.options, num_rings=1),
        )


def list_switch_layouts(cost_model: CostModel, message: Message) -> list[MessageLayout]:
    """Return each group's layout of an all-reduce on the ideal switch, if the plan names it."""
    if cost_model.dp_algorithm in UNNAMED_ALGORITHMS:
        return []
    allowed = cost_model.allowed_algorithms(message)
    groups = tuple(PlacedMesh(cost_model.dims).groups_of_all_stages(message))
    size = message.num_bytes
    layout = MessageLayout("all-reduce", allowed.algorithm, groups, size, allowed.options)
    return layout.split_groups() if len(groups[0]) > 1 else []
