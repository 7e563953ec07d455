"""The description of a message that predictions route and that real runs execute."""

from __future__ import annotations

from itertools import chain
from typing import Literal, NamedTuple

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.cost_models.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.engines.mapping.device_groups import DeviceGroup
from rehearsal.topologies.units import Bytes

RING_ALGORITHMS = frozenset({"ring", "bidirectional-ring"})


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
