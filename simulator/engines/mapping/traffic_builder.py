"""What does a message of this plan put on which links? From the mesh to the network.

A `TrafficBuilder` knows where the ranks sit and which algorithm a collective uses; it
makes the `Traffic` that engines run or price.

A collective has the latency of the protocol that it takes on the ideal switch, and
ends no sooner than there: that price holds what the library achieves on idle links.
Behind switches, trees and chains are a steady flow on all their edges at once: NCCL
pipelines their chunks and overlaps a tree's reduction with its broadcast. The time to
fill that pipeline is in the price on the ideal switch.

Limits: all groups that one folded op stands for begin and end together. Links carry
bytes at the rate of their first protocol. Trees and chains over several nodes put only
their messages between nodes on links.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from math import inf
from typing import Literal, NamedTuple

import numpy as np

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.cost_models.collectives.options import DEFAULTS, Options
from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.cost_models.collectives.use import Collective, algorithm_for
from rehearsal.simulator.cost_models.formulas.all_reduces import chain_and_trees, switches_and_trees
from rehearsal.simulator.cost_models.formulas.collectives import grain_of
from rehearsal.simulator.engines.mapping.cables import has_switches
from rehearsal.simulator.engines.mapping.effort import check_messages
from rehearsal.simulator.engines.mapping.grids import grid_shape, grids, snakes
from rehearsal.simulator.engines.mapping.hosts import Hosts
from rehearsal.simulator.engines.mapping.mesh import Group, Mesh
from rehearsal.simulator.engines.mapping.rings import Rings
from rehearsal.simulator.engines.mapping.server_messages import server_messages
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.host_limits import NO_LIMITS, HostLimits
from rehearsal.simulator.lowering.message_ops import Sent
from rehearsal.simulator.pricing.servers import Servers
from rehearsal.simulator.pricing.textbook import AUTO, Way
from rehearsal.simulator.primitives.workload import Message, Transfer
from rehearsal.topologies.graphs.arrays import Integers, grouped, renumbered
from rehearsal.topologies.units import Bytes, Seconds

_USUAL = {"broadcast": "chain", "reduce": "chain"}
_SAME = 1 - 1e-9  # ratio of times that rounding leaves
_RINGS = frozenset({"ring", "bidirectional-ring"})
_IN_ORDER = frozenset({"multi-ring", "hierarchical"})
_OVER_NODES = {"double-binary-tree": chain_and_trees, "nvls-tree": switches_and_trees}
_PIPELINED = frozenset({*_OVER_NODES, "chain"})


class Arrangement(NamedTuple):
    """How a message is carried: all that its sends follow from.

    Fields:
        pattern: what it does; `send` for a message between two devices.
        algorithm: of a collective; empty for a send.
        groups: devices in the order of participants; all do the same at once.
        size: of each group, in NCCL's convention for the pattern [B].
        options: choices within the algorithm.
    """

    pattern: Pattern | Literal["send"]
    algorithm: str
    groups: tuple[Group, ...]
    size: Bytes
    options: Options = DEFAULTS


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class TrafficBuilder:
    """Makes traffic of messages; it remembers what it has made.

    Fields:
        router: links and routes between devices.
        mesh: which device has which rank.
        hosts: latencies and limits at either end.
        rings: in which order groups form rings.
        algorithm: of the all-reduce between replicas, or `auto`.
        usual: algorithm of a collective that `auto` leaves to the devices' library.
        on_switch: price of a collective by an algorithm on the ideal switch; None where
            that is no lower bound.
        limits: of each node, beside those of its links.
        bundled: simulate one link for each bundle of equally loaded links.
        servers: of parameters, if there are any.
        options: choices within algorithms, beside those that follow from the places.
        chosen: collectives so far, and what the first of each kind does.
        made: traffic so far, also of others on the same machine.
    """

    router: Router
    mesh: Mesh
    hosts: Hosts
    rings: Rings
    algorithm: str
    usual: Callable[[Message], str]
    on_switch: Callable[[Message, str], Way | None]
    limits: HostLimits = NO_LIMITS
    bundled: bool = False
    servers: Servers | None = None
    options: Options = DEFAULTS
    chosen: dict[Collective, Traffic] = field(default_factory=dict)
    made: dict[tuple[object, ...], Traffic] = field(default_factory=dict, repr=False)
    _served_by: dict[tuple[object, ...], Traffic] = field(default_factory=dict)

    def shares_links(self, sent: Sent, *, has_plain_nodes: bool) -> bool:
        """Whether a message crosses links that others may need.

        Args:
            sent: message and place.
            has_plain_nodes: whether nodes are switches, on which nothing is shared.
        """
        if sent.message.pattern in {"push", "pull"}:
            return self.servers is not None and self.servers.cluster.num_nodes > 1
        groups = self.mesh.groups(sent.message, sent.roles)
        if len(groups[0]) < 2:
            return False
        return not has_plain_nodes or any(map(self.hosts.is_spread, groups))

    def traffic(self, sent: Sent) -> Traffic:
        """Traffic of a message."""
        message = sent.message
        groups = tuple(self.mesh.groups(message, sent.roles))
        if message.sends:
            return self._exchanged(message.sends, groups)
        match message.pattern:
            case "send" | "neighbour-exchange":
                return self._sent(message, groups)
            case "push" | "pull":
                return self._served(message, groups)
            case pattern:
                return self._collective(pattern, message, groups)

    def arrangement(self, sent: Sent) -> Arrangement | None:
        """Arrangement of a message; None for neighbours that send unlike sizes.

        A message from each to the next around a ring is an exchange of such pairs.
        """
        message = sent.message
        groups = tuple(self.mesh.groups(message, sent.roles))
        if message.sends:
            return None
        match message.pattern:
            case "send":
                return Arrangement("send", "", groups, message.size)
            case "neighbour-exchange" as pattern:
                count = len(groups[0])
                pairs = tuple((rank, (rank + 1) % count) for rank in range(count))
                options = Options(pairs=pairs)
                return Arrangement(pattern, "direct", groups, message.size, options)
            case pattern:
                name = self._name(message)
                return self.arranged(pattern, message.size, groups, name)

    def _collective(self, pattern: Pattern, message: Message, groups: tuple[Group, ...]) -> Traffic:
        """Traffic of a collective, by the algorithm that it takes."""
        name = self._name(message)
        ideal = self.on_switch(message, name)
        traffic = self.placed(pattern, message.size, groups, name, ideal)
        self._note(message, groups, name, traffic)
        return traffic

    def _note(
        self, message: Message, groups: tuple[Group, ...], name: str, traffic: Traffic
    ) -> None:
        """Remember the first collective of each kind, and its algorithm."""
        kind = Collective(
            message.pattern,
            message.axis,
            float(message.size),
            len(groups[0]),
            name,
            self.hosts.fit(groups).protocol,
        )
        self.chosen.setdefault(kind, traffic)

    def _name(self, message: Message) -> str:
        """Algorithm of a collective.

        Behind switches it is that of the ideal switch. On other graphs a plan chooses
        that of the all-reduce between replicas, and where it leaves that to the library
        of the devices, so are gathers and reduce-scatters.
        """
        named = algorithm_for(message, self.algorithm)
        if has_switches(self.router) or (named or self.algorithm) == AUTO:
            return self.usual(message)
        return named or _USUAL.get(message.pattern, "ring")

    def placed(
        self,
        pattern: Pattern,
        size: Bytes,
        groups: tuple[Group, ...],
        name: str,
        ideal: Way | None = None,
    ) -> Traffic:
        """Traffic of a collective under an arrangement.

        Args:
            pattern: what it does.
            size: in NCCL's convention for the pattern [B].
            groups: devices of each group in rank order; all do the same at once.
            name: of the algorithm.
            ideal: its price on the ideal switch.

        Raises:
            GraphError: failed links cut a group apart, or its switches cannot add.
        """
        key = (pattern, size, groups, name, ideal)
        if key not in self.made:
            way = self.arranged(pattern, size, groups, name)
            self.made[key] = self._placed(way, ideal)
        elif name in _RINGS | _IN_ORDER:
            self.rings.all_ordered(groups)  # which reports tell, also of kept traffic
        return self.made[key]

    def _placed(self, way: Arrangement, ideal: Way | None = None) -> Traffic:
        pattern, name, ends, size, options = way
        start, per_node = self.hosts.fit(ends).start, options.per_node
        is_piped = name in _PIPELINED and any(map(self.hosts.is_spread, ends))
        if ideal and is_piped and has_switches(self.router):
            devices, flow = self._steady_flow(way)
            traffic = self._carried([devices], [flow], 0.0, ideal.latency, is_collective=True)
            return replace(traffic, least=ideal.time)
        if is_piped and 1 < per_node < len(ends[0]):
            inner_steps: float = per_node - 1
            if name in _OVER_NODES:
                num_nodes = len(ends[0]) // per_node
                levels = _OVER_NODES[name](size, per_node, num_nodes, options.grain)
                inner_steps, name = levels.inner_steps, "double-binary-tree"
            else:  # pieces shrink with the part of the buffer that each rank sends
                options = replace(options, grain=options.grain / per_node**2)
            start += inner_steps * self.hosts.fabric.hop
            # The library's channels spread the buffer over the NICs of all ranks.
            ends = tuple(g[place::per_node] for g in ends for place in range(per_node))
            size /= per_node
        check_messages(
            self.router, (pattern, name), ends, options.num_servers, bundled=self.bundled
        )
        rounds = TABLE[pattern, name].rounds(len(ends[0]), size, options)  # type: ignore[index]  # no send
        latency = self.hosts.hop(ends[0])
        own = start + latency * sum(round_.count for round_ in rounds)
        if ideal and ideal.latency < own * _SAME:
            start, latency = (each * ideal.latency / own for each in (start, latency))
        elif ideal and own < ideal.latency * _SAME:
            start += ideal.latency - own
        traffic = self._carried(ends, rounds, latency, start, is_collective=True)
        return replace(
            traffic, cpu_cost=self.hosts.cpu_cost(way.groups), least=ideal.time if ideal else 0.0
        )

    def _steady_flow(self, way: Arrangement) -> tuple[Group, Round]:
        """Devices, and all that the trees or chains of all groups send between nodes.

        Each channel has one GPU on every node of its group, and an equal part of the
        buffer, which spreads it over the NICs of all ranks.
        """
        assert way.pattern != "send"
        name = "chain" if way.algorithm == "chain" else "double-binary-tree"
        whole = replace(way.options, grain=inf)
        senders, receivers, sizes = [], [], []
        for group in filter(self.hosts.is_spread, way.groups):
            channels = _channels(np.array(group), self.hosts.per_node)
            nodes, count = channels.shape
            sends = _all_sends(way.pattern, name, nodes, way.size / count, whole)
            senders.append(channels[sends.sender].ravel())
            receivers.append(channels[sends.receiver].ravel())
            sizes.append(np.repeat(sends.size, count))
        ends = np.concatenate([*senders, *receivers])
        devices, places = np.unique(ends, return_inverse=True)
        sender, receiver = places.reshape(2, -1)
        flow = Round(sender, receiver, np.concatenate(sizes), 1)
        return tuple(devices.tolist()), flow

    def _carried(
        self,
        groups: Sequence[Group],
        rounds: Sequence[Round],
        latency: Seconds,
        start: Seconds = 0.0,
        *,
        is_collective: bool = False,
    ) -> Traffic:
        """Rounds on the graph, within the limits of its nodes."""
        traffic = Traffic.place(
            self.limits.on(self.router, is_collective=is_collective),
            groups,
            rounds,
            latency=latency,
            start=start,
            cpu_cost=self.hosts.cpu_cost(groups),
            bundled=self.bundled,
        )
        return replace(traffic, num_cables=len(self.router.bandwidth))

    def arranged(
        self, pattern: Pattern, size: Bytes, groups: tuple[Group, ...], name: str
    ) -> Arrangement:
        """Participants in order: rings go where links are free.

        Args:
            pattern: what it does.
            size: in NCCL's convention for the pattern [B].
            groups: devices of each group in rank order; all do the same at once.
            name: of the algorithm.
        """
        if name == "torus-2d":
            return self._in_rows(size, groups)
        num_rings = 1
        if name in _RINGS:
            rings = list(map(self.rings.turned, self.rings.all_ordered(groups)))
            num_rings = len(rings[0])
            groups = tuple(ring for several in rings for ring in several)
        elif name in _IN_ORDER:
            groups = tuple(self.rings.all_ordered(groups))
        options = self.options_of(groups[0])
        given = Arrangement(pattern, name, groups, size / num_rings, options)
        if name == "multi-ring" and self.rings.places == "auto":
            shape, per_node = grid_shape(self.router), self.hosts.per_node
            turned = snakes(groups, shape, per_node)
            return self._soonest([given, *(given._replace(groups=g) for g in turned)])
        return given

    def _in_rows(self, size: Bytes, groups: tuple[Group, ...]) -> Arrangement:
        """Rows and columns of a torus, along the better dimensions of a grid."""
        options = self.options_of(groups[0])
        given = Arrangement("all-reduce", "torus-2d", groups, size, options)
        shape, per_node = grid_shape(self.router), self.hosts.per_node
        ways = [
            given._replace(groups=grid.groups, options=replace(options, columns=grid.columns))
            for grid in grids(groups, shape, per_node, self.rings.part)
        ]
        return self._soonest(ways or [given])

    def _soonest(self, ways: list[Arrangement]) -> Arrangement:
        """The way that is done first if rounds wait for their busiest link."""
        if len(ways) == 1:
            return ways[0]
        return min(ways, key=lambda way: self._placed(way).paced_time())

    def _sent(self, message: Message, groups: tuple[Group, ...]) -> Traffic:
        """Traffic of one message between two devices, or around a ring."""
        size, is_ring = message.size, message.pattern == "neighbour-exchange"
        key = (message.pattern, size, groups)
        if key not in self.made:
            latency = self.hosts.fit(groups).transfer
            rounds = [_to_the_next(size, len(groups[0]), is_ring=is_ring)]
            self.made[key] = self._carried(groups, rounds, latency, is_collective=is_ring)
        return self.made[key]

    def _exchanged(self, sends: tuple[Transfer, ...], groups: tuple[Group, ...]) -> Traffic:
        """Traffic of neighbours that send to each other at once."""
        key = ("neighbour-exchange", sends, groups)
        if key not in self.made:
            latency = self.hosts.fit(groups).transfer
            sources, targets, sizes = zip(*sends, strict=True)
            ends = np.array([sources, targets], np.int64)
            rounds = [Round(ends[0], ends[1], np.array(sizes, float), 1)]
            self.made[key] = self._carried(groups, rounds, latency)
        return self.made[key]

    def _served(self, message: Message, groups: tuple[Group, ...]) -> Traffic:
        """Traffic between some devices' nodes and all parameter servers.

        What is done inside nodes comes first.
        """
        key = (message.pattern, message.size, groups)
        if key not in self._served_by:
            assert self.servers is not None, "somebody has what is pushed"
            home = self.mesh.first // self.hosts.per_node
            ends, round_ = server_messages(message, groups, self.hosts, self.servers, home)
            inside = self.servers.time_in_nodes(message.pattern, message.size, message.pair[0])
            cpu_cost = self.hosts.cpu_cost(groups)
            # Nothing crosses the network if the only server is on the sender's node.
            traffic = self._carried([ends or groups[0]], [round_], 0.0, inside)
            self._served_by[key] = replace(traffic, cpu_cost=cpu_cost)
        self._note(message, groups, "sharded", self._served_by[key])
        return self._served_by[key]

    def options_of(self, group: Group) -> Options:
        """Options of algorithms that follow from a group's place."""
        nodes = self.hosts.nodes(group)
        counts = set(Counter(nodes).values())
        per_node = counts.pop() if len(counts) == 1 else 1
        rate = self.hosts.outside if self.hosts.is_spread(group) else self.hosts.inside
        grain = grain_of(self.hosts.hop(group), rate)
        return replace(self.options, per_node=per_node, grain=grain)


@lru_cache(maxsize=16)
def _all_sends(pattern: Pattern, name: str, num_ranks: int, size: Bytes, options: Options) -> Round:
    """The sends of all rounds of a collective as one round."""
    rounds = TABLE[pattern, name].rounds(num_ranks, size, options)
    return Round(
        np.concatenate([each.sender for each in rounds]),
        np.concatenate([each.receiver for each in rounds]),
        np.concatenate([each.size * each.count for each in rounds]),
        1,
    )


def _channels(group: Integers, per_node: int) -> Integers:
    """Devices of a group with a row for each node; short rows repeat their devices."""
    _, node = renumbered(group // per_node)
    members, start = grouped(node, int(node.max()) + 1)
    counts = np.diff(start)[:, None]
    places = start[:-1, None] + np.arange(counts.max()) % counts
    return np.asarray(group[members[places]])


def _to_the_next(size: Bytes, num_ranks: int, *, is_ring: bool) -> Round:
    """A send of each rank to the next; of the last only around a ring."""
    sender = np.arange(num_ranks if is_ring else num_ranks - 1)
    receiver = (sender + 1) % num_ranks
    return Round(sender, receiver, np.full(len(sender), size), 1)
