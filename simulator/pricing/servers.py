"""What does it take to push gradients to parameter servers, and to pull parameters?

Every node first adds the gradients of its own devices, on its host or on its devices,
each variable on one of them or in equal parts on all; then the nodes send to the
servers, which are processes on the nodes' hosts, or have hosts of their own. A variable
is added where it is before any of it goes on.

Where tensor ranks or pipeline stages divide the parameters, a node has several parts of
them, and adds only what devices with the same part have. Each part goes to all servers,
as each variable is cut among them.

Compressed gradients are whole inside a node whose devices are added first, and where
they are added; a host that has a node's sum compresses it.

Limits: messages follow one another through all of this, so that one's sums do not hide
behind another's copies. All workers push at the same time, those of other stages too,
and servers wait for all of them: while a rank sends all it has, every other one sends
as much, or all it has if this is less.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from rehearsal.models.model import Model
from rehearsal.simulator.cost_models.formulas.exchanges import server_exchange
from rehearsal.simulator.cost_models.formulas.servers import host_copy_time, summing_time
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.compression import Gradients, compressing, sent_bytes
from rehearsal.simulator.lowering.stage_work import LoweredStage, stages_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import SumPlace
from rehearsal.simulator.pricing.link_fits import adapter_rate, link_fit, node_rate
from rehearsal.simulator.pricing.placement import ranks_per_node
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.topologies.catalogue import device
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

_UPDATE_PASSES = 2  # a server reads its parameters and the sum, and writes them


@dataclass(frozen=True, slots=True, kw_only=True)
class Servers:
    """The servers of a plan.

    Fields:
        place: where a node adds its own devices' gradients.
        cluster: nodes and links.
        degrees: ranks of each mesh axis.
        profile: fits of the links, and what the hosts do.
        held: part of all parameters on each server [1].
        servers: as many as would be busy if all had as much as the fullest [1].
        parts: the same of the devices of a node that add, where those do [1].
        element: of a parameter that is pulled [B].
        whole: gradients over what is pushed of them [1].
        stages: what each pipeline rank has to push and to pull; of one, nothing [B].
        compressing: what a host reads and writes to compress gradients, over their
            size [1].
        is_dedicated: whether servers have hosts of their own.
        sum_rate: of a server's memory, as it adds [B/s].
    """

    place: SumPlace
    cluster: Cluster
    degrees: Degrees
    profile: Profile
    held: tuple[Ratio, ...]
    servers: Count
    parts: Count
    element: Bytes
    whole: Ratio = 1.0
    stages: Mapping[str, tuple[Bytes, ...]] = field(default_factory=dict)
    compressing: Ratio = 0.0
    is_dedicated: bool = False
    sum_rate: BytesPerSecond

    def time(self, pattern: str, size: Bytes, rank: int = 0) -> Seconds:
        """Time of one push or pull of all workers.

        T = latencies + inside a node + between nodes + sums of a push

        Args:
            pattern: `push` or `pull`.
            size: parameters of a device, or what is pushed of its gradients [B].
            rank: of the pipeline, whose they are.
        """
        cluster = self.cluster
        between = 0.0
        if self.is_away and not self._is_local(rank):
            rate = node_rate(cluster, self.profile, is_collective=False)
            if self.place != "host" and cluster.devices_per_node > 1:
                # The sums are on GPUs, and one for each NIC sends through its own port.
                senders = min(cluster.adapters_per_node, cluster.devices_per_node)
                rate = min(rate, senders * adapter_rate(cluster.fabric, self.profile))
            # A port is busy with what others send, or with what the node itself does.
            others = cluster.num_nodes - (not self.is_dedicated)
            alone = min(1, self.servers / others)
            busy = max(self._busy(pattern, rank), alone)
            sent = server_exchange(
                self.of_node * busy * size,
                cluster.num_nodes,
                self.servers,
                is_colocated=not self.is_dedicated,
            )
            between = sent.port_bytes / rate
        return self.time_in_nodes(pattern, size, rank) + between

    def time_in_nodes(self, pattern: str, size: Bytes, rank: int = 0) -> Seconds:
        """The same without what goes over links between nodes."""
        if pattern == "pull":
            return self._latency + self._inside(size)
        is_added_first = self.is_away and self.copies > 1
        inside = self._inside(self.whole * size if is_added_first else size)
        added = self.whole * self._busy(pattern, rank) * size
        return self._latency + inside + self._sums(added)

    def with_stages(self, stages: tuple[LoweredStage, ...]) -> Servers:
        """The same servers of ranks that have unlike parts of the parameters."""
        ranks = [stages_of(stages, rank) for rank in range(int(self.degrees.pipeline))]
        if len(ranks) == 1:
            return self
        pushed = tuple(sum(low.gradient_bytes for low in own) for own in ranks)
        pulled = tuple(sum(low.parameters for low in own) for own in ranks)
        sizes = {
            "push": tuple(size / self.whole for size in pushed),
            "pull": tuple(self.element * count for count in pulled),
        }
        return replace(self, stages=sizes)

    def _is_local(self, rank: int) -> bool:
        """Whether a whole pipeline stage is on node 0, with the only server."""
        return (
            len(self.held) == 1
            and not self.is_dedicated
            and not self.degrees.has_near_stages
            and (rank + 1) * self.degrees.plane <= self.cluster.devices_per_node
        )

    def _busy(self, pattern: str, rank: int) -> Ratio:
        """What ranks send on average while one sends all it has, over that [1]."""
        if pattern not in self.stages:
            return 1.0
        stages = self.stages[pattern]
        own = stages[rank]
        return sum(min(own, other) for other in stages) / (own * len(stages))

    @property
    def is_away(self) -> bool:
        """Whether what nodes push leaves them."""
        return self.cluster.num_nodes > 1 or self.is_dedicated

    @property
    def copies(self) -> Count:
        """Devices of a node that hold the same part of the parameters [1]."""
        return copies_in_node(self.degrees, self.cluster)

    @property
    def of_node(self) -> Count:
        """Different parts of the parameters on a node [1]."""
        return self.cluster.devices_per_node / self.copies

    @property
    def _latency(self) -> Seconds:
        cluster = self.cluster
        latency = link_fit(cluster.fabric, self.profile).transfer
        if self.is_away:
            latency += link_fit(cluster.network, self.profile).transfer
        return latency

    def _inside(self, size: Bytes) -> Seconds:
        """Time of all devices' copies inside a node."""
        devices, host = self.cluster.devices_per_node, self.profile.host
        if self.place == "host":
            beside = min(devices, host.per_root)
            return host_copy_time(size, beside, host.device, host.root)
        if self.copies == 1:
            return 0.0
        fabric = self.cluster.fabric
        rate = link_fit(fabric, self.profile).efficiency * fabric.bandwidth
        sent = server_exchange(size, self.copies, self.parts, is_colocated=True)
        return sent.port_bytes / rate

    def _sums(self, size: Bytes) -> Seconds:
        """Time of the fullest host's sums, for its node and as a server."""
        degrees, rate = self.degrees, self.profile.host.sum
        own = 0.0
        if self.place == "host":
            own = self.of_node * summing_time(size, self.copies, rate)
            if self.is_away and self.copies > 1:
                own += self.of_node * self.compressing * size / rate
        if not self.is_away and self.place != "host":
            return own
        part = degrees.tensor * degrees.pipeline * size / self.servers
        senders = degrees.replicas / self.copies
        return own + summing_time(part, senders + _UPDATE_PASSES, self.sum_rate)


def copies_in_node(degrees: Degrees, cluster: Cluster) -> Count:
    """Devices of a node that hold the same part of the parameters [1]."""
    return ranks_per_node(degrees.span("data"), cluster.devices_per_node)


def plan_servers(plan: Plan, cluster: Cluster, profile: Profile) -> Servers | None:
    """Servers of a plan; None if its replicas agree without."""
    synchronization = plan.synchronization
    if synchronization.scheme != "parameter-server":
        return None
    count = synchronization.servers or cluster.num_nodes
    sizes = variables(plan.build_model())
    is_whole = synchronization.whole_variables
    degrees = plan.parallelism.degrees
    copies = copies_in_node(degrees, cluster)
    element = element_bytes(plan.training.gradient_precision)
    gradients = Gradients(sum(sizes), element)
    size = gradients.numbers * gradients.element
    works = compressing(synchronization, gradients)
    return Servers(
        place=synchronization.sum_on,
        cluster=cluster,
        degrees=degrees,
        profile=profile,
        held=held_parts(sizes, count) if is_whole else (1 / count,) * count,
        servers=busy_servers(sizes, count) if is_whole else float(count),
        parts=copies if synchronization.sum_on == "devices" else busy_servers(sizes, int(copies)),
        element=element_bytes(plan.training.precision),
        whole=size / sent_bytes(synchronization, gradients),
        compressing=sum(work.size for work in works) / size,
        is_dedicated=synchronization.dedicated_servers,
        sum_rate=server_rate(synchronization.server_device, profile),
    )


def server_rate(device_name: str | None, profile: Profile) -> BytesPerSecond:
    """Rate at which a server's host reads and writes what it adds [B/s].

    Args:
        device_name: its processor; None for a host as the profile has it.
        profile: of the workers.
    """
    if device_name is None:
        return profile.host.sum
    host = device(device_name)
    return host.memory_bandwidth * load_profile(host.profile).memory_efficiency


def server_nodes(count: int, nodes: int, *, is_dedicated: bool = False) -> list[int]:
    """Nodes of some servers: evenly on all, or hosts of their own behind these.

    >>> server_nodes(2, 8)
    [0, 4]
    >>> server_nodes(2, 8, is_dedicated=True)
    [8, 9]
    """
    if is_dedicated:
        return list(range(nodes, nodes + count))
    return [number * nodes // count for number in range(count)]


def variables(model: Model) -> tuple[Count, ...]:
    """Parameters of each operator that has any, in forward order [1]."""
    operators = (op for layer in model.layers for op in layer.operators)
    return tuple(float(op.parameters) for op in operators if op.parameters)


def busy_servers(sizes: tuple[Count, ...], count: int) -> Count:
    """All parameters over those of the fullest server [1].

    Each variable goes to the server that has least so far, in the order of the model.

    >>> busy_servers((6.0, 1.0, 2.0), 2)
    1.5
    """
    loads = [0.0] * count
    for size, server in zip(sizes, assigned(sizes, count), strict=True):
        loads[server] += size
    return sum(loads) / max(loads)


def held_parts(sizes: tuple[Count, ...], count: int) -> tuple[Ratio, ...]:
    """Part of all parameters on each server, where variables stay whole [1].

    >>> held_parts((6.0, 1.0, 1.0), 2)
    (0.75, 0.25)
    """
    loads = [0.0] * count
    for size, server in zip(sizes, assigned(sizes, count), strict=True):
        loads[server] += size
    return tuple(load / sum(sizes) for load in loads)


def assigned(sizes: tuple[Count, ...], count: int) -> tuple[int, ...]:
    """Server of each variable: the one that has least so far, of `count`.

    >>> assigned((6.0, 1.0, 2.0), 2)
    (0, 1, 1)
    """
    loads = [0.0] * count
    chosen = []
    for size in sizes:
        chosen.append(loads.index(min(loads)))
        loads[chosen[-1]] += size
    return tuple(chosen)
