"""Pricing: a body's work on a cluster, as a `Price`. Both engines read prices here.

The way of a number: the plan's device, links and profile are gathered once in a
`Pricer`; every kernel and message of a body is priced by the formulas in
`rehearsal.simulator.cost_models.formulas`; prices compose in order.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import lru_cache

from rehearsal.models.mixture import ROUTING
from rehearsal.models.work import Work
from rehearsal.simulator.cost_models.collectives.options import Options
from rehearsal.simulator.cost_models.collectives.use import algorithm_for
from rehearsal.simulator.cost_models.formulas.elementwise import minimum
from rehearsal.simulator.cost_models.formulas.messages import exchange_time, transfer_time
from rehearsal.simulator.pricing.all_to_all import exchange_group
from rehearsal.simulator.pricing.choice import algorithm_on_graph, choose, chosen_time
from rehearsal.simulator.pricing.host_rates import host_rates
from rehearsal.simulator.pricing.kernels import Achieved, formula_time
from rehearsal.simulator.pricing.known_groups import (
    KnownGroups,
    KnownItems,
    known_groups,
    known_kernels,
    known_rates,
)
from rehearsal.simulator.pricing.link_fits import adapter_rate, node_rate
from rehearsal.simulator.pricing.measured_kernels import measured_time
from rehearsal.simulator.pricing.nccl.places import nccl_generation
from rehearsal.simulator.pricing.neighbours import busiest
from rehearsal.simulator.pricing.placement import (
    Group,
    Placement,
    placed_group,
    placement,
    ranks_per_node,
    spread,
)
from rehearsal.simulator.pricing.price import Price, blocking, in_a_row, kernel, message
from rehearsal.simulator.pricing.servers import Servers
from rehearsal.simulator.pricing.textbook import AUTO, Allowed, Way, runs_gloo, usual_algorithm
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.workload import (
    FEW_BYTES,
    Axis,
    Beside,
    Body,
    HostTask,
    Item,
    Message,
    Pattern,
    Phase,
    Repeat,
)
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.kernels import KernelTable
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import BytesPerSecond, FlopPerSecond, Ratio, Seconds

_OF_LISTS = frozenset({"all-gather", "reduce-scatter"})
_OF_LAYERS = frozenset({"tensor", "context", "expert", "expert-inside"})
"""Axes whose collectives a layer's Python code issues."""
_OF_SHARDS = frozenset({"all-gather", "reduce-scatter"})

_known_time = lru_cache(maxsize=4096)(chosen_time)
"""The same for one plan, whose collectives come back in the next."""

_known_choice = lru_cache(maxsize=4096)(choose)
"""The same for one plan, whose report asks for it at every message."""


@dataclass(frozen=True, slots=True)
class Pricer:
    """Everything that turns work into seconds.

    Fields:
        cluster: devices, links and how many.
        profile: fitted constants of the device and its links.
        peak: dense rate of the plan's number format [FLOP/s].
        narrow_peak: that of products whose factors are cast to a narrower one
            [FLOP/s].
        degrees: ranks of each mesh axis.
        algorithm: of the all-reduce between replicas, or `auto`.
        servers: of parameters, if there are any.
        kernels: measured in the plan's number format, if the profile has them.
        pace: times of kernels over what the formulas say, from a measured step [1].
        lateness: times of kernels on the slowest device over their mean [1].
        achieved: what the device achieves, for the formulas of kernels.
    """

    cluster: Cluster
    profile: Profile
    peak: FlopPerSecond
    degrees: Degrees
    algorithm: str
    narrow_peak: FlopPerSecond = 0.0
    servers: Servers | None = None
    kernels: KernelTable | None = None
    pace: Ratio = 1.0
    lateness: Ratio = 1.0
    _repeated: dict[tuple[int, Phase], tuple[tuple[Item, ...], Price]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _of_items: KnownItems = field(default_factory=KnownItems, init=False, repr=False, compare=False)
    _of_kernels: KnownItems = field(init=False, repr=False, compare=False)
    _factor: Ratio = field(init=False, repr=False, compare=False)
    _times: dict[tuple[object, ...], Seconds] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _groups: KnownGroups = field(init=False, repr=False, compare=False)
    achieved: Achieved = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        """Gather what is asked for at every kernel and message."""
        cluster, profile = self.cluster, self.profile
        achieved = known_rates(cluster.device, profile, self.peak, self.narrow_peak)
        # The record is frozen for everyone else; nobody has seen it yet.
        object.__setattr__(self, "achieved", achieved)
        known = known_groups(cluster, profile, self.degrees)
        object.__setattr__(self, "_groups", known)
        factor = self.pace * profile.in_step * self.lateness
        if cluster.num_devices > 1:
            factor = factor * profile.crowding
        object.__setattr__(self, "_factor", factor)
        kernels = known_kernels(achieved, self.kernels, factor)
        object.__setattr__(self, "_of_kernels", kernels)

    def body(self, body: Body) -> Price:
        """Price of a body on one rank."""
        return self._once(body.items, body.phase)

    def items(self, items: Iterable[Item], phase: Phase) -> Price:
        """Price of items in a row; each is remembered, as in `_once`."""
        prices = []
        for item in items:
            known = self._of_kernels if isinstance(item, Work) else self._of_items
            key = (id(item), phase)
            entry = known.get(key)
            if entry is None or entry[0] is not item:
                entry = known[key] = (item, self.item(item, phase))
            prices.append(entry[1])
        return prices[0] if len(prices) == 1 else in_a_row(prices)

    def item(self, item: Item, phase: Phase) -> Price:
        """Price of one kernel, message, host task or repetition."""
        if isinstance(item, Work):
            price = kernel(self.kernel_time(item), self.kernel_host_time(item, phase))
            return blocking(price) if self.profile.is_blocking else price
        if isinstance(item, Message):
            price = message(self.message_time(item), self.message_host_time(item))
            is_blocking = self.profile.is_blocking and phase != "message"
            return blocking(price) if is_blocking else price
        if isinstance(item, Repeat):
            return self._once(item.items, item.phase or phase).repeat(item.count)
        if isinstance(item, Beside):
            works = self.items(item.works, phase)
            sent = self.item(item.message, phase)
            return sent.beside(works, self.profile.overlap_slowdown)
        if isinstance(item, HostTask) and item.kind in {"update", "copy"}:
            return kernel(self._offload_time(item, phase), 0.0)
        if isinstance(item, HostTask):
            is_pass = item.kind == "pass"
            time = self.profile.host_pass if is_pass else self.profile.host_step
            return Price(0.0, time, time, 0.0, 0.0)
        return kernel(item.time, 0.0)

    def _offload_time(self, task: HostTask, phase: Phase) -> Seconds:
        """Time that a GPU waits for the CPU optimizer, or for overlapped copies."""
        rates = host_rates(self.cluster, self.profile)
        if task.kind == "update":
            return (task.sent + task.received) / rates.copy + task.moved / rates.update
        copies = max(task.sent, task.received) / rates.copy
        return max(copies - self._once(task.overlapped, phase).issued, 0.0)

    def _once(self, items: tuple[Item, ...], phase: Phase) -> Price:
        """Price of items that recur, such as a block's in every stage.

        Remembered by identity; the items are kept with it and compared, because a
        copied or unpickled pricer has the ids of other objects.
        """
        key = (id(items), phase)
        entry = self._repeated.get(key)
        if entry is None or entry[0] is not items:
            entry = self._repeated[key] = (items, self.items(items, phase))
        return entry[1]

    def kernel_time(self, work: Work) -> Seconds:
        """Device time of a kernel, or of the several that `work` names."""
        time = _slowdown(work, self.profile) * self.formula_time(work)
        if work.kind == "grouped":
            time = time + work.batch * self.profile.expert_time
        return self._factor * time

    @property
    def copy_bandwidth(self) -> BytesPerSecond:
        """What large element-wise kernels reach within a step [B/s]."""
        slowdown = self.profile.in_step * self.profile.elementwise_slowdown
        return self.achieved.bandwidth / slowdown

    def formula_time(self, work: Work) -> Seconds:
        """Time by measured kernels, or else by the formulas, before pace."""
        if self.kernels is not None:
            time = measured_time(work, self.kernels)
            if time is not None:
                return time
        return formula_time(work, self.achieved)

    def kernel_host_time(self, work: Work, phase: Phase) -> Seconds:
        """Host time to issue a kernel: eager dispatch, by phase."""
        is_backward = phase == "backward"
        profile = self.profile
        per_launch = profile.host_backward if is_backward else profile.host_forward
        if work.filtering or work.kind == "maps":
            per_launch *= profile.maps_host
        routing = profile.host_moe if work.name in ROUTING else 0.0
        return work.launches * per_launch + routing

    def message_host_time(self, item: Message) -> Seconds:
        """Host time to issue a message; a group of one issues none."""
        if item.time is not None:
            return 0.0
        if self.group(item).num_ranks <= 1:
            return 0.0
        time = self.profile.host_message
        if item.axis in _OF_LAYERS:
            time = time + self.profile.host_collective
        elif item.axis == "shard" and item.pattern in _OF_SHARDS:
            time = time + self.profile.host_sharded
        return time

    def message_time(self, item: Message) -> Seconds:
        """Time of a message on idle links; a group of one takes none."""
        if item.time is not None:
            return item.time
        if item.pattern in {"push", "pull"}:
            return self._served_time(item)
        ring = self.group(item)
        if ring.num_ranks <= 1:
            return 0.0
        if item.sends:
            return self._exchange_time(item, ring)
        if item.pattern in {"send", "neighbour-exchange"}:
            return transfer_time(item.size, ring.transfer, _one_sender(ring))
        return self._collective_time(item, ring)

    def _collective_time(self, item: Message, ring: Group) -> Seconds:
        """Time of a collective; blocks send the same again and again."""
        key = (item.pattern, item.axis, item.size, item.pair)
        if key not in self._times:
            self._times[key] = self._new_collective_time(item, ring)
        return self._times[key]

    def _new_collective_time(self, item: Message, ring: Group) -> Seconds:
        item = self._as_run(item)
        collective = (item.pattern, item.size, ring, self.allowed(item))
        try:
            time = float(_known_time(*collective))
        except TypeError:  # the arrays of a fit have no hash
            time = chosen_time(*collective)  # type: ignore[arg-type]  # no send
        if item.pattern in _OF_LISTS and self.profile.part_copy:
            time = time + ring.num_ranks * self.profile.part_copy
        return time

    def _as_run(self, item: Message) -> Message:
        """A collective as its library runs it: gloo scatters what it has summed whole.

        Source: pytorch/pytorch, torch/csrc/distributed/c10d/ProcessGroupGloo.cpp,
            `reduce_scatter_tensor_coalesced`.
        """
        if item.pattern != "reduce-scatter" or not runs_gloo(self.cluster):
            return item
        return replace(item, pattern="all-reduce")

    def _served_time(self, item: Message) -> Seconds:
        """Time of a push to the plan's servers, or of a pull."""
        assert self.servers is not None
        return self.servers.time(item.pattern, item.size, item.pair[0])

    def _exchange_time(self, item: Message, group: Group) -> Seconds:
        """Time of an exchange between neighbours."""
        cluster, profile = self.cluster, self.profile
        load = busiest(item.sends, cluster.devices_per_node)
        return exchange_time(
            load.device,
            load.node,
            group.transfer,
            inside=adapter_rate(cluster.fabric, profile),
            outside=node_rate(cluster, profile, is_collective=False),
        )

    def allowed(self, item: Message) -> Allowed:
        """Algorithms and protocols of a collective."""
        name, offered = algorithm_for(item, self.algorithm), self.profile.algorithms
        is_sum = item.pattern == "all-reduce" and not self.cluster.backend
        if name is None and is_sum and not offered:
            # Tensor ranks of V100 take longer than NCCL expects (dlperf-gpt-v100).
            return Allowed("ring")
        if name is None:
            usual = usual_algorithm(item.pattern, self.cluster, self.profile)  # type: ignore[arg-type]  # no send
            return Allowed(usual, offered=offered)
        if item.axis in FEW_BYTES and self._knows_library:
            return Allowed(offered=offered)
        if item.axis != "data" or item.pattern != "all-reduce":
            return Allowed(name)
        inside = ranks_per_node(self.degrees.placed("data"), self.cluster.devices_per_node)
        options = Options(per_node=inside)  # type: ignore[arg-type]  # a whole number
        if name == AUTO:
            name = usual_algorithm(item.pattern, self.cluster, self.profile)
        return Allowed(name, offered=offered, options=options)

    @property
    def _knows_library(self) -> bool:
        """Whether it is known what is chosen: by NCCL, a fork of it, or MPI."""
        return bool(self.cluster.backend) or nccl_generation(self.cluster) is not None

    def choice(self, item: Message) -> Way:
        """Algorithm and protocol of a collective of one plan on idle links."""
        if item.pattern in {"push", "pull"}:
            return Way("sharded", "simple", self._served_time(item), 1)
        item = self._as_run(item)
        return _known_choice(item.pattern, item.size, self.group(item), self.allowed(item))

    def way_of(self, item: Message, algorithm: str) -> Way:
        """How a collective of one plan runs on the ideal switch by an algorithm."""
        way = self.choice(item)
        if way.algorithm == algorithm:
            return way._replace(time=self.message_time(item))
        allowed = self.allowed(item)._replace(algorithm=algorithm)
        return _known_choice(item.pattern, item.size, self.group(item), allowed)

    def algorithm_on_graph(self, item: Message, *, has_switches: bool) -> str:
        """Algorithm of a collective of one plan whose links form a graph.

        Args:
            item: the collective.
            has_switches: whether hosts are joined by switches.
        """
        group, allowed = self.group(item), self.allowed(item)
        return algorithm_on_graph(
            item.pattern,  # type: ignore[arg-type]  # no send
            item.size,
            group,
            allowed,
            has_switches=has_switches,
        )

    def is_inside(self, item: Message) -> bool:
        """Whether a message is a sum or the like that stays in a node."""
        is_sum = item.pattern in {"all-reduce", *_OF_LISTS} and not item.sends
        return item.time is not None or (is_sum and self.group(item).num_nodes == 1)

    def group(self, item: Message) -> Group:
        """Ring that a message runs on, or what an exchange has of links.

        A few bytes of a library whose choice is not known have the first protocol.
        """
        key = (item.axis, item.pair, item.pattern)
        known = self._groups.of_messages
        found = known.get(key)
        if found is None:
            found = known[key] = self._new_group(*key)
        return found

    def _new_group(self, axis: Axis, pair: tuple[int, int], pattern: Pattern) -> Group:
        if pattern == "all-to-all":
            return exchange_group(axis, self.degrees, self.cluster, self.profile)
        placed = _placement(axis, pair, pattern, self.degrees, self.cluster.devices_per_node)
        rings = self._groups.rings
        found = rings.get(placed)
        if found is None:
            found = rings[placed] = self._new_ring(placed)
        return found

    def _new_ring(self, placed: Placement) -> Group:
        ring = placed_group(placed, self.cluster, self.profile)
        has_first = placed.axis in FEW_BYTES and not self._knows_library
        return replace(ring, lanes=()) if has_first else ring


@lru_cache(maxsize=4096)
def _placement(
    axis: Axis, pair: tuple[int, int], pattern: Pattern, degrees: Degrees, per_node: int
) -> Placement:
    """Placement of a message's group in a mesh, whatever joins its devices."""
    over = spread(axis, degrees, per_node, pair)
    if axis == "pipeline" and pattern != "send":
        axis = "embedding"  # likewise a collective of two stages, under its limits
    return placement(axis, degrees, per_node, over)


def _slowdown(work: Work, profile: Profile) -> Ratio:
    """What software and site add to a kind of kernel [1]."""
    match work.kind:
        case "matrix":
            return profile.gemm_slowdown
        case "grouped":
            return profile.gemm_slowdown * profile.grouped_slowdown
        case "attention":
            return profile.attention_slowdown
        case "memory":
            return profile.elementwise_slowdown
    return 1.0


def _one_sender(ring: Group) -> BytesPerSecond:
    """Bandwidth from one rank to another: through its own NICs, not all of its node."""
    if ring.nics is None or ring.num_nodes <= 1:
        return ring.bandwidth
    return minimum(ring.bandwidth, ring.nics.transfer)
