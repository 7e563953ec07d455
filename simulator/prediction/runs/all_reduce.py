"""All-reduces among the workers of a run, priced as every other one.

All devices of a worker take part: those that hold the same parameters have a part of
them each, as within one FSDP group; so every adapter of a node is in use.

Where groups of workers, such as sites, have a connection of their own, they sum within
themselves on the plan's cluster, and one exchange a group then crosses it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, reduce
from operator import add
from typing import TYPE_CHECKING

from rehearsal.simulator.lowering.message_ops import Sent
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import Message, Role
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.units import Bytes, Count, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.engines.mapping.traffic_builder import TrafficBuilder
    from rehearsal.simulator.engines.network import Traffic
    from rehearsal.topologies.graphs.arrays import Floats


@dataclass(frozen=True, eq=False)
class Sums:
    """What it costs workers to sum something, when nothing else is sent.

    Fields:
        setting: what the run is of.
        in_groups: whether each of the plan's groups sums by itself, else all together.
    """

    setting: Setting
    in_groups: bool = False

    @property
    def members(self) -> int:
        """Workers that sum together; without groups, each has one of its own [1]."""
        count = self.setting.workers.count
        return count // (self.setting.keys.groups or count) if self.in_groups else count

    def time(self, size: Bytes) -> Seconds:
        """Time of a sum, that of the slowest group.

        Args:
            size: of all parameters, in the format in which they are sent [B].
        """
        setting = self.setting
        if self.members == 1:
            return 0.0
        if self.in_groups or setting.keys.bandwidth is None:
            return self._among_devices(size)
        message = Message("parameters", "all-reduce", "data", size)
        degrees = Degrees(tensor=1, data=setting.outer.num_nodes, pipeline=1)
        return self._inside.time(size) + _on_switch(setting, setting.outer, message, degrees)

    def sent(self, size: Bytes) -> Bytes:
        """Bytes that each worker sends, and receives, for a sum [B]."""
        if self.in_groups or self.setting.keys.bandwidth is None:
            return all_reduce_bytes(size, self.members)
        inside, ends = self._inside, self.setting.outer.num_nodes
        return inside.sent(size) + all_reduce_bytes(size, ends) / inside.members

    def on_links(self, size: Bytes) -> Floats:
        """Bytes on each link between the plan's nodes, for the sums of all groups."""
        links = self.setting.links
        assert links is not None, "only a graph has links"
        carried = reduce(add, (each.bytes_on_links() for each in self._traffic(size)))
        return carried[: links.wiring.network.num_links]

    @property
    def _inside(self) -> Sums:
        """Sums of those that share a connection to the others."""
        return Sums(self.setting, in_groups=True)

    def _among_devices(self, size: Bytes) -> Seconds:
        """Time of a sum in which all devices take part."""
        setting = self.setting
        if setting.plan.cluster.has_graph:
            return max(each.isolated_time() for each in self._traffic(size))
        cluster = setting.cluster if self.in_groups else setting.outer
        return _on_switch(setting, cluster, self._message(size), self._degrees)

    @property
    def _degrees(self) -> Degrees:
        """The mesh, with a group in each place of the pipeline."""
        workers, members = self.setting.workers, self.members
        groups = workers.count // members
        return Degrees(tensor=workers.devices, data=members, pipeline=groups)

    def _message(self, size: Bytes) -> Message:
        part = size * self.setting.share / self.setting.replicas
        return Message("parameters", "all-reduce", "data", part)

    def _traffic(self, size: Bytes) -> list[Traffic]:
        """What the sum of each group does to the links that devices share."""
        message, workers = self._message(size), self.setting.workers
        devices, groups = workers.devices * self.members, workers.count // self.members
        roles = (Role(0, group, 0, devices) for group in range(groups))
        return [self._builder.traffic(Sent(message, (role,))) for role in roles]

    @cached_property
    def _builder(self) -> TrafficBuilder:
        from rehearsal.simulator.engines.mapping.routing import make_builder, plan_place  # noqa: PLC0415 - NumPy

        setting = self.setting
        plan, cluster = setting.plan, setting.cluster
        place = plan_place(plan.cluster, cluster, setting.profile, setting.seed)
        pricer = _pricer(setting, cluster, self._degrees)
        return make_builder(plan, pricer, place)


def all_reduce_bytes(size: Bytes, workers: Count) -> Bytes:
    """Bytes that each of some workers sends, and receives, to sum something.

    2 (p - 1) / p · S

    Args:
        size: S, of what they sum [B].
        workers: p [1].

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory): nothing sends less.

    >>> all_reduce_bytes(8.0, 4)
    12.0
    """
    return 2 * (workers - 1) / workers * size


def _on_switch(setting: Setting, cluster: Cluster, message: Message, degrees: Degrees) -> Seconds:
    """Time of a message of all workers when nothing is shared."""
    return _pricer(setting, cluster, degrees).message_time(message)


def _pricer(setting: Setting, cluster: Cluster, degrees: Degrees) -> Pricer:
    """Pricer of what workers send each other."""
    own = setting.step.job.pricer
    return replace(own, cluster=cluster, degrees=degrees, servers=None)
