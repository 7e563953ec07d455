"""Route the sends of a collective's rounds over the links of a network.

All process groups run the same rounds. With n ranks per group, rank r of group g is participant g
(n + 1) + r. The extra index r = n is the group's switch, which only in-network reduction uses.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import chain, pairwise
from typing import NamedTuple, overload

import numpy as np
from typing_extensions import override

from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.network.byte_stream_latency import spread_ring_latency
from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.simulator.engines.network.flow_table import select_flows
from rehearsal.simulator.engines.network.network_table import NETWORK_TABLE
from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.network import GraphError
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, factorize, segment_sum
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.units import Bytes, Seconds

MAX_CACHED_MESSAGES = 20_000  # without repetitions
# Each message that ends changes the rates of the others, so wide rounds are slow to simulate.
MIN_WIDE_MESSAGES = 64  # per round
_BYTES_PER_HOP: Bytes = 60
_BYTES_PER_ROUND: Bytes = 3000


def reduction_tree_routes(
    router: Router, endpoints: IntArray, sender: IntArray, receiver: IntArray
) -> Routes:
    """Return the routes of sends to and from a reducing switch, group by group.

    A group's routes must form a tree, whose most central switch is the root. Switches reduce and
    multicast, so each link carries the message once. It is therefore listed on the route of only
    the first rank below it.

    Assumes: half of a route's latency lies on each side of the switch.

    Raises:
        GraphError: A group's routes form no tree, or a send is between two ranks.
    """
    # In a round, the index after a group's last rank stands for the switch.
    switch = endpoints.shape[1]
    if np.any((sender == switch) == (receiver == switch)):
        raise GraphError("in-network reduction only sends to or from the switch")
    links: list[list[int]] = []
    latency: list[FloatArray] = []
    rank = np.where(sender == switch, receiver, sender)
    for group in endpoints:
        uplinks, downlinks, root_latency = _tree_branches(router, group)
        sends = zip(rank.tolist(), (sender == switch).tolist(), strict=True)
        links += [downlinks[rank] if is_downward else uplinks[rank] for rank, is_downward in sends]
        latency.append(root_latency[rank])
    offsets = np.cumsum([0, *map(len, links)])
    link = np.array([link for route in links for link in route], np.int64)
    return Routes(offsets, link, np.ones(len(link)), np.concatenate(latency))


def _tree_branches(
    router: Router, group: IntArray
) -> tuple[list[list[int]], list[list[int]], FloatArray]:
    """Return each rank's uplinks and downlinks, and its latency to the root.

    The routes to and from the first rank determine the tree.
    """
    num_ranks = len(group)
    first_endpoint = np.full(len(group), group[0])
    from_first = np.stack([first_endpoint, group], 1)
    to_first = np.stack([group, first_endpoint], 1)
    to_next = np.stack([group, np.roll(group, -1)], 1)
    routes = router.routes(np.concatenate([from_first, to_first, to_next]))
    link_sets = [set(routes.for_pair(pair)[0].tolist()) for pair in range(3 * num_ranks)]
    outbound, inbound, neighbour_routes = (
        link_sets[section_index * num_ranks : (section_index + 1) * num_ranks]
        for section_index in range(3)
    )
    for rank, link_set in enumerate(neighbour_routes):
        next_rank = (rank + 1) % num_ranks
        upward_links = inbound[rank] - inbound[next_rank]
        downward_links = outbound[next_rank] - outbound[rank]
        if link_set != upward_links | downward_links or np.any(routes.fraction != 1):
            raise GraphError(
                "in-network reduction needs switches in a tree: the routes of "
                f"endpoints {group[rank]} and {group[next_rank]} do not go through one; "
                "choose another algorithm"
            )
    inbound_counts = Counter(chain(*inbound))  # ranks that reach the first one over a link
    outbound_counts = Counter(chain(*outbound))
    upward_links = {link for link, count in inbound_counts.items() if 2 * count <= num_ranks}
    upward_links |= {link for link, count in outbound_counts.items() if 2 * count > num_ranks}
    uplinks: list[list[int]] = [[] for _ in group]
    downlinks: list[list[int]] = [[] for _ in group]
    _assign_links(uplinks, upward_links, inbound_counts, inbound, is_on_route=True)
    _assign_links(uplinks, upward_links, outbound_counts, outbound, is_on_route=False)
    down_links = (set(inbound_counts) | set(outbound_counts)) - upward_links
    _assign_links(downlinks, down_links, outbound_counts, outbound, is_on_route=True)
    _assign_links(downlinks, down_links, inbound_counts, inbound, is_on_route=False)
    # Half of the mean one-way latency; the first rank gets the mean of the others.
    root_latency = (routes.latency[num_ranks : 2 * num_ranks] + routes.latency[:num_ranks]) / 4
    root_latency[0] = root_latency[1:].mean() if num_ranks > 1 else 0.0
    return uplinks, downlinks, root_latency


def _assign_links(
    branches: list[list[int]],
    candidate_links: set[int],
    use_counts: dict[int, int],
    link_sets: list[set[int]],
    *,
    is_on_route: bool,
) -> None:
    """Assign each candidate link to the first rank on its far side from the root."""
    for link in sorted(candidate_links & set(use_counts)):
        owner_rank = next(
            rank for rank, links in enumerate(link_sets) if (link in links) == is_on_route
        )
        branches[owner_rank].append(link)


class LinkLoad(NamedTuple):
    """The bytes and messages that one repetition of a round puts on each of its links.

    Fields:
        link: Link indices in ascending order.
        size: Bytes on each link.
        num_messages: Messages on each link; fractional if they split over paths.
    """

    link: IntArray
    size: FloatArray
    num_messages: FloatArray


@dataclass(frozen=True, eq=False)
class RoutedRound:
    """One round of a collective's concurrent messages with routes, run `count` times.

    Fields:
        sender, receiver: Participant indices across all groups.
        flows: Links of each message; none if it transfers nothing.
        latency: How long each message waits in every repetition [s].
        route_latency: One-way latency of each message's route [s].
    """

    sender: IntArray
    receiver: IntArray
    size: FloatArray
    count: int
    flows: Flows
    latency: FloatArray
    route_latency: FloatArray

    @cached_property
    def load(self) -> LinkLoad:
        """The bytes and messages of one repetition on the links in use."""
        offsets, hop_links, fraction, _ = self.flows
        hop_bytes = np.repeat(self.size, np.diff(offsets)) * fraction
        if len(hop_links) > hop_links.max(initial=0):  # then summing over all links is faster
            num_messages = segment_sum(hop_links, fraction, 0)
            link = np.flatnonzero(num_messages)
            return LinkLoad(link, segment_sum(hop_links, hop_bytes, 0)[link], num_messages[link])
        link, link_index = factorize(hop_links)
        size = segment_sum(link_index, hop_bytes, len(link))
        num_messages = segment_sum(link_index, fraction, len(link))
        order = np.argsort(link, kind="stable")
        return LinkLoad(link[order], size[order], num_messages[order])


class RoutedRounds(Sequence[RoutedRound]):
    """A collective's rounds for all its groups, with the routes of their messages.

    Small collectives are routed once and cached. Large ones route each round on access, because
    multipath routes would fill the memory.

    Fields:
        endpoints: One row for each group.
        num_messages: Total over all groups and repetitions.
        num_distinct_messages: The same without repetitions.
        is_wide: Whether one group sends at least `MIN_WIDE_MESSAGES` in a round.
        is_chained: Whether each message has an endpoint that was in the previous round.
    """

    def __init__(  # noqa: PLR0913 - four inputs and three options
        self,
        router: Router,
        groups: Sequence[Sequence[int]],
        rounds: Sequence[Round],
        latency: Seconds,
        *,
        bundled: bool = False,
        streams_rings: bool = False,
        crossings: int = 1,
    ) -> None:
        """Route the rounds, merging consecutive equal ones.

        Args:
            groups: Endpoints of each group, in participant order.
            latency: Per-message latency, added to that of the route.
            bundled: Whether to use only one link per bundle of equally loaded links.
            streams_rings: Whether the ranks of a ring go on before their own sends have arrived.
            crossings: How often a message waits for the latency of its route.

        Raises:
            GraphError: Groups differ in size, an endpoint is not in the network, or in-network
                reduction finds no tree of switches.
        """
        self.router = router
        self._latency = latency
        self._bundled = bundled
        self._streams_rings = streams_rings
        self._crossings = crossings
        self.endpoints = _validate_endpoints(router, groups)
        self._rounds = _merge_equal_rounds(rounds)
        sends_per_round = [len(round_.sender) * len(groups) for round_ in self._rounds]
        repetitions = [round_.count for round_ in self._rounds]
        self.num_messages = sum(
            num_sends * count for num_sends, count in zip(sends_per_round, repetitions, strict=True)
        )
        self.num_distinct_messages = sum(sends_per_round)
        self.is_wide = any(len(round_.sender) >= MIN_WIDE_MESSAGES for round_ in self._rounds)
        self.is_chained = _is_chained(self._rounds)
        self.is_cached = self.num_distinct_messages <= MAX_CACHED_MESSAGES
        self._cached_rounds = self._route(self._rounds) if self.is_cached else None

    @property
    def num_steps(self) -> int:
        """The number of rounds with their repetitions."""
        return sum(round_.count for round_ in self._rounds)

    @property
    def longest_latency(self) -> Seconds:
        """The one-way latency of the longest route."""
        return max((float(round_.route_latency.max()) for round_ in self), default=0.0)

    def estimate_memory(self) -> Bytes:
        """Estimate the memory of the rounds, with the loads and flows derived from them."""
        num_hops = self.num_distinct_messages  # without their routes, only the loads are kept
        if self._cached_rounds is not None:
            num_hops = sum(len(round_.flows.link) for round_ in self._cached_rounds)
        return _BYTES_PER_HOP * num_hops + _BYTES_PER_ROUND * len(self)

    def iter_sends(self) -> Iterator[tuple[IntArray, IntArray, FloatArray]]:
        """Yield each round's sending and receiving endpoints, and the bytes of all repetitions.

        A switch that reduces loads the links as if each rank sent its buffer to the next.
        """
        endpoints = self.endpoints
        switch = self.endpoints.shape[1]
        for sender, receiver, size, count in self._rounds:
            is_sent = sender != switch
            target = np.where(receiver == switch, (sender + 1) % switch, receiver)
            yield (
                endpoints[:, sender[is_sent]].ravel(),
                endpoints[:, target[is_sent]].ravel(),
                np.tile(count * size[is_sent], len(endpoints)),
            )

    def expand_bundles(self, loads: FloatArray) -> FloatArray:
        """Copy each simulated link's load to the equally loaded links that it represents."""
        return loads[self.router.representative] if self._bundled else loads

    @override
    def __len__(self) -> int:
        """Return the number of distinct rounds."""
        return len(self._rounds)

    @overload
    def __getitem__(self, index: int) -> RoutedRound: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[RoutedRound]: ...

    @override
    def __getitem__(self, index: int | slice) -> RoutedRound | Sequence[RoutedRound]:
        """Return one routed round, or a slice of them."""
        if self._cached_rounds is not None:
            return self._cached_rounds[index]
        if isinstance(index, slice):
            return self._route(self._rounds[index])
        return self._route_one(index)

    @lru_cache(maxsize=1)  # noqa: B019 - holds one round of one instance
    def _route_one(self, index: int) -> RoutedRound:
        return self._route([self._rounds[index]])[0]

    def _route(self, rounds: Sequence[Round]) -> list[RoutedRound]:
        """Route several rounds with one call of the router."""
        if not rounds:
            return []
        endpoints = self.endpoints
        sender = np.concatenate([round_.sender for round_ in rounds]).astype(np.int64)
        receiver = np.concatenate([round_.receiver for round_ in rounds]).astype(np.int64)
        size = np.concatenate([round_.size for round_ in rounds]).astype(np.float64)
        routes = self._route_sends(sender, receiver)

        # Participants are numbered across groups. Each group has one spare index, for its switch.
        group = np.arange(len(endpoints))[:, np.newaxis]
        group_offset = group * (endpoints.shape[1] + 1)
        round_offsets = np.cumsum([0, *(len(round_.sender) for round_ in rounds)]).tolist()
        routed_rounds = []
        for round_, round_start, round_end in zip(
            rounds, round_offsets, round_offsets[1:], strict=False
        ):
            # `routes` has all sends of the first group, then those of the second, and so on.
            route_indices = (group * len(sender) + np.arange(round_start, round_end)).ravel()
            sizes = np.tile(size[round_start:round_end], len(endpoints))
            senders = (group_offset + sender[round_start:round_end]).ravel()
            receivers = (group_offset + receiver[round_start:round_end]).ravel()
            route_latency = routes.latency[route_indices]
            latency = self._crossings * route_latency + self._latency
            if self._streams_rings and round_.count > 1 and route_latency.any():
                latency = spread_ring_latency(senders, receivers, latency, round_.count)
            routed_rounds.append(
                RoutedRound(
                    sender=senders,
                    receiver=receivers,
                    size=sizes,
                    count=round_.count,
                    flows=_routes_to_flows(routes, route_indices, sizes),
                    latency=latency,
                    route_latency=route_latency,
                )
            )
        return routed_rounds

    def _route_sends(self, sender: IntArray, receiver: IntArray) -> Routes:
        """Return the routes of all sends, group by group."""
        endpoints = self.endpoints
        if max(sender.max(), receiver.max()) == endpoints.shape[1]:
            return reduction_tree_routes(self.router, endpoints, sender, receiver)
        pairs = np.stack([endpoints[:, sender].ravel(), endpoints[:, receiver].ravel()], 1)
        return _route_pairs(self.router, pairs.tobytes(), bundled=self._bundled)


def _validate_endpoints(router: Router, groups: Sequence[Sequence[int]]) -> IntArray:
    group_sizes = {len(group) for group in groups}
    if len(group_sizes) != 1:
        raise GraphError(f"groups of {sorted(group_sizes)} ranks; all groups must be of one size")
    endpoints = np.array(groups, np.int64)
    last_endpoint = router.num_endpoints - 1
    if endpoints.size and not 0 <= endpoints.min() <= endpoints.max() <= last_endpoint:
        raise GraphError(f"a group has endpoints beyond 0 … {last_endpoint}")
    return endpoints


def _merge_equal_rounds(rounds: Sequence[Round]) -> list[Round]:
    """Merge consecutive equal rounds and drop empty ones."""
    merged: list[Round] = []
    for round_ in rounds:
        if not len(round_.sender) or not round_.count:
            continue
        if merged and _have_equal_sends(merged[-1], round_):
            merged[-1] = merged[-1]._replace(count=merged[-1].count + round_.count)
        else:
            merged.append(round_)
    return merged


def _have_equal_sends(first: Round, second: Round) -> bool:
    """Return whether two rounds send the same messages, in any order."""
    if len(first.size) != len(second.size) or first.size.max() != second.size.max():
        return False
    sends = np.stack(first[:3])
    other_sends = np.stack(second[:3])
    return np.array_equal(sends[:, np.lexsort(sends)], other_sends[:, np.lexsort(other_sends)])


@NETWORK_TABLE.keep(lambda routes: 2 * routes.link.nbytes + 4 * routes.latency.nbytes)
def _route_pairs(router: Router, pairs: bytes, *, bundled: bool) -> Routes:
    """Route the rows of (sender, receiver) in `pairs`; a collective has them at all its sizes."""
    return router.routes(np.frombuffer(pairs, np.int64).reshape(-1, 2), bundled=bundled)


def _routes_to_flows(routes: Routes, route_indices: IntArray, size: FloatArray) -> Flows:
    """Convert the selected routes to flows; empty messages get no links."""
    weight = np.ones(len(routes.latency))
    flows = Flows(routes.offsets, routes.link, routes.fraction, weight)
    if len(route_indices) < len(weight):
        flows = select_flows(flows, route_indices)
    if np.all(size > 0):
        return flows
    hops_per_flow = np.diff(flows.offsets)
    keep = np.repeat(size > 0, hops_per_flow)
    offsets = np.zeros(len(size) + 1, np.int64)
    np.cumsum(np.where(size > 0, hops_per_flow, 0), out=offsets[1:])
    return Flows(offsets, flows.link[keep], flows.fraction[keep], flows.weight)


def _is_chained(rounds: Sequence[Round]) -> bool:
    """Return whether each message has an endpoint that was in the previous round."""
    for previous, current in pairwise(rounds):
        max_indices = [participants.max() for participants in (*previous[:2], *current[:2])]
        takes_part = np.zeros(max(max_indices) + 1, bool)
        takes_part[previous.sender] = takes_part[previous.receiver] = True
        if not np.all(takes_part[current.sender] | takes_part[current.receiver]):
            return False
    return True
