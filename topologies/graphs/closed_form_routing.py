"""Shortest paths of regular topologies, computed from host indices without a search.

Each class knows how its topology numbers the cables, and gives the same routes as the breadth-first
search under every multipath policy. Only rails differ: they prefer a spine to a GPU that forwards.

A bundle is a set of links that always carry equal loads, such as those from one switch to all
healthy spines when traffic is split evenly over the shortest paths. Listing one representative per
bundle shortens a route across a k-ary fat-tree from 2 + k + k² / 2 links to 6. A spine with a
failed or degraded cable is in no bundle.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray

MultipathPolicy = Literal["one", "split", "hashed"]


class RouteBlock(NamedTuple):
    """A batch of routes with the same number of links and the same traffic fraction on each.

    Fields:
        pair: Index of each host pair in the `RouteRequest`.
        link: One row of links per pair.
        fraction: Fraction of a pair's bytes on each column of `link`.
    """

    pair: IntArray
    link: IntArray
    fraction: FloatArray


class RouteRequest(NamedTuple):
    """A batch of host pairs to route.

    Fields:
        sender, receiver: Host indices, which may be equal.
        spread: Use `one` shortest path, `split` evenly over all, or take a `hashed` one (ECMP).
        seed: Seed of the ECMP hash, with a row for each pair and a column for each of its flows.
            A route lists a link between switches once for every flow. Rings take only one flow.
        faulty: Failed and degraded links. If not None, routes list only one of each set of equally
            loaded parallel links.
    """

    sender: IntArray
    receiver: IntArray
    spread: MultipathPolicy
    seed: IntArray
    faulty: IntArray | None

    def for_pairs(self, pairs: IntArray) -> RouteRequest:
        """Return the same request for a subset of the host pairs."""
        return self._replace(
            sender=self.sender[pairs], receiver=self.receiver[pairs], seed=self.seed[pairs]
        )

    def choose_next_hop(self, pair: IntArray, node: IntArray, num_next_hops: int) -> IntArray:
        """Return the next hop that each flow takes at `node`, with a row for each pair."""
        if self.spread == "one":
            return np.zeros((len(pair), 1), np.int64)
        ends = self.sender[pair, None], self.receiver[pair, None]
        return ecmp_index(num_next_hops, (self.seed[pair], *ends, node))


class ClosedFormRouting(Protocol):
    """Closed-form routing for a regular topology."""

    def iter_route_blocks(self, request: RouteRequest) -> Iterator[RouteBlock]:
        """Yield the routes of all requested pairs of distinct hosts."""

    def hops(self, sender: IntArray, receiver: IntArray) -> IntArray:
        """Return the shortest-path hop count. The arguments broadcast."""

    def representatives(self, faulty: IntArray) -> IntArray:
        """Return, for each link, the one link that stands for all equally loaded parallel links."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClosRouting:
    """A Clos network of one to three tiers: star, leaf-spine or fat-tree.

    The host cables are numbered first. Each pod's leaf-to-spine and spine-to-core cables follow.

    Fields:
        leaves, spines: Switches per pod.
        cores: Core switches per spine.
    """

    hosts_per_leaf: int
    leaves: int = 1
    spines: int = 0
    cores: int = 0
    pods: int = 1

    @property
    def _num_hosts(self) -> int:
        return self.pods * self.leaves * self.hosts_per_leaf

    @property
    def _cables_per_pod(self) -> int:
        return (self.leaves + self.cores) * self.spines

    def hops(self, sender: IntArray, receiver: IntArray) -> IntArray:
        """Return the shortest-path hop count. The arguments broadcast."""
        subtree_sizes = (1, self.hosts_per_leaf, self.hosts_per_leaf * self.leaves)
        # A route leaves each subtree that lacks the receiver by one hop up, and later one down.
        num_tiers = sum(sender // size != receiver // size for size in subtree_sizes)
        return np.asarray(2 * num_tiers)

    def representatives(self, faulty: IntArray) -> IntArray:
        """Return, for each link, the one link that stands for all equally loaded parallel links."""
        spine, core = self._switch_representatives(faulty)
        leaf = np.arange(self.leaves)[:, None]
        pod = np.arange(self.pods)[:, None, None]
        leaf_cables = self._uplink_cable(pod * self.leaves + leaf, spine)
        core_cables = self._core_cable(pod, spine[:, None], core)
        switch_cables = [cables.reshape(self.pods, -1) for cables in (leaf_cables, core_cables)]
        return _link_representatives(self._num_hosts, np.concatenate(switch_cables, 1))

    def iter_route_blocks(self, request: RouteRequest) -> Iterator[RouteBlock]:
        """Yield the routes of all requested pairs of distinct hosts."""
        sender, receiver = request.sender, request.receiver
        hops = self.hops(sender, receiver)
        spines = np.arange(self.spines)
        cores = np.arange(self.cores)
        if request.faulty is not None:
            representatives = self._switch_representatives(request.faulty)
            spines, cores = map(_unique_representatives, representatives)
        # The routes of a block have the same length and order of links. `hops` is even, so the
        # key's lowest bit can hold the direction.
        for pair in _iter_pair_groups(hops > 0, hops + (sender < receiver)):
            endpoints = sender[pair, None], receiver[pair, None]
            leaf = [endpoint // self.hosts_per_leaf for endpoint in endpoints]
            pod = [leaf_index // self.leaves for leaf_index in leaf]
            link_columns = _up_and_down_links(endpoints, 1.0)
            is_split = request.spread == "split"
            num_tiers = hops[pair[0]] // 2
            spine = spines[None]
            traffic_fraction = 1.0
            # Hosts on different leaves go through a spine: all of them if split, else a chosen one.
            if num_tiers > 1:
                if not is_split:
                    spine = request.choose_next_hop(pair, self._num_hosts + leaf[0], self.spines)
                traffic_fraction = 1 / (self.spines if is_split else spine.shape[1])
                cables = [self._uplink_cable(leaf_index, spine) for leaf_index in leaf]
                link_columns += _up_and_down_links(cables, traffic_fraction)
            # Hosts in different pods also go through one of that spine's cores.
            if num_tiers > 2:
                if is_split:
                    spine = np.repeat(spines, len(cores))[None]
                    core = np.tile(cores, len(spines))[None]
                    traffic_fraction = traffic_fraction / self.cores
                else:
                    first_spine = self._num_hosts + self.pods * self.leaves + pod[0] * self.spines
                    core = request.choose_next_hop(pair, first_spine + spine, self.cores)
                cables = [self._core_cable(pod_index, spine, core) for pod_index in pod]
                link_columns += _up_and_down_links(cables, traffic_fraction)
            yield _build_route_block(pair, link_columns)

    def _uplink_cable(self, leaf: IntArray, spine: IntArray) -> IntArray:
        pod, offset = np.divmod(leaf, self.leaves)
        first_cable = self._num_hosts + pod * self._cables_per_pod + offset * self.spines
        return np.asarray(first_cable + spine)

    def _core_cable(self, pod: IntArray, spine: IntArray, core: IntArray) -> IntArray:
        first_cable = self._num_hosts + pod * self._cables_per_pod + self.leaves * self.spines
        return np.asarray(first_cable + (spine * self.cores + core))

    def _switch_representatives(self, faulty: IntArray) -> tuple[IntArray, IntArray]:
        """Return the switch that stands in for each spine of a pod and each core of a spine."""
        cable = faulty[faulty >= 2 * self._num_hosts] // 2 - self._num_hosts
        offset = cable % max(self._cables_per_pod, 1) - self.leaves * self.spines
        spine, core = np.divmod(offset[offset >= 0], max(self.cores, 1))
        spine = np.append(spine, offset[offset < 0] % max(self.spines, 1))
        spine_representatives = _assign_representatives(self.spines, spine)
        return spine_representatives, _assign_representatives(self.cores, core)


@dataclass(frozen=True, slots=True, kw_only=True)
class RailRouting:
    """A rail-optimized network whose hosts are GPUs.

    Each host's two cables, to its server and to its leaf, are numbered first. The leaf-to-spine
    cables follow.

    A route leaves by the sender's own NIC, and so changes rails at a spine. Only a network without
    spines changes them inside the sender's server. Whether a message avoids the spines by using
    another GPU's NIC is the choice of the communication library, not of the network.

    Fields:
        rails: Hosts per server.
    """

    rails: int
    servers_per_group: int
    groups: int
    spines: int

    @property
    def _num_hosts(self) -> int:
        return self.groups * self.servers_per_group * self.rails

    def hops(self, sender: IntArray, receiver: IntArray) -> IntArray:
        """Return the shortest-path hop count. The arguments broadcast."""
        shares_switch = sender // self.rails == receiver // self.rails
        shares_switch |= self._leaf(sender) == self._leaf(receiver)
        return np.where(sender == receiver, 0, np.where(shares_switch, 2, 4))

    def representatives(self, faulty: IntArray) -> IntArray:
        """Return, for each link, the one link that stands for all equally loaded parallel links."""
        leaf = np.arange(self.groups * self.rails)[:, None]
        uplinks = self._uplink_cable(leaf, self._spine_representatives(faulty))
        return _link_representatives(2 * self._num_hosts, uplinks)

    def iter_route_blocks(self, request: RouteRequest) -> Iterator[RouteBlock]:
        """Yield the routes of all requested pairs of distinct hosts."""
        sender, receiver = request.sender, request.receiver
        route_kind = self._classify_routes(sender, receiver)
        # These comparisons determine the order of a route's links.
        rail_bit = np.where(sender % self.rails < receiver % self.rails, 1, 0)
        host_bit = np.where(sender < receiver, 2, 0)
        leaf_bit = np.where(self._leaf(sender) < self._leaf(receiver), 4, 0)
        order_key = leaf_bit + host_bit + rail_bit
        spines = np.arange(self.spines)
        if request.faulty is not None:
            spines = _unique_representatives(self._spine_representatives(request.faulty))
        for pair in _iter_pair_groups(sender != receiver, 8 * route_kind + order_key):
            endpoints = sender[pair, None], receiver[pair, None]
            kind = route_kind[pair[0]]
            used_spines = spines[None]
            num_spines = self.spines
            if kind == _SPINE and request.spread != "split":
                leaf_node = (
                    self._num_hosts + self._num_hosts // self.rails + self._leaf(endpoints[0])
                )
                used_spines = request.choose_next_hop(pair, leaf_node, self.spines)
                num_spines = used_spines.shape[1]
            link_columns = self._link_columns(kind, endpoints, used_spines, num_spines)
            yield _build_route_block(pair, link_columns)

    def _classify_routes(self, sender: IntArray, receiver: IntArray) -> IntArray:
        """Return the kind of each pair's route."""
        route_kind = np.full(len(sender), _SPINE if self.spines else _FABRIC_FIRST)
        route_kind[self._leaf(sender) == self._leaf(receiver)] = _SAME_LEAF
        route_kind[sender // self.rails == receiver // self.rails] = _SAME_SERVER
        return route_kind

    def _link_columns(
        self, kind: int, endpoints: tuple[IntArray, IntArray], spine: IntArray, num_spines: int
    ) -> list[_LinkColumns]:
        """Return the links of routes of one kind, split over `num_spines` spines."""
        # Host h has cable 2h to its server's fabric, and cable 2h + 1 to its leaf.
        # Cable k is link 2k away from the host and link 2k + 1 towards it.
        sender, receiver = endpoints
        fabric_cables = [2 * endpoint for endpoint in endpoints]
        nic_cables = [2 * endpoint + 1 for endpoint in endpoints]
        if kind in {_SAME_SERVER, _SAME_LEAF}:
            return _up_and_down_links(fabric_cables if kind == _SAME_SERVER else nic_cables, 1.0)
        if kind == _SPINE:
            uplinks = [self._uplink_cable(self._leaf(endpoint), spine) for endpoint in endpoints]
            return _up_and_down_links(nic_cables, 1.0) + _up_and_down_links(uplinks, 1 / num_spines)

        relay = find_rail_relay(sender, receiver, self.rails)
        to_relay = _up_and_down_links([fabric_cables[0], 2 * relay], 1.0)
        return to_relay + _up_and_down_links([2 * relay + 1, nic_cables[1]], 1.0)

    def _leaf(self, host: IntArray) -> IntArray:
        return host // (self.servers_per_group * self.rails) * self.rails + host % self.rails

    def _uplink_cable(self, leaf: IntArray, spine: IntArray) -> IntArray:
        return 2 * self._num_hosts + leaf * self.spines + spine

    def _spine_representatives(self, faulty: IntArray) -> IntArray:
        cable = faulty[faulty >= 4 * self._num_hosts] // 2 - 2 * self._num_hosts
        return _assign_representatives(self.spines, cable % max(self.spines, 1))


# Kinds of routes in a rail-optimized network.
_SAME_SERVER, _SAME_LEAF, _SPINE, _FABRIC_FIRST = range(4)


def find_rail_relay(sender: IntArray, receiver: IntArray, num_rails: int) -> IntArray:
    """Return the GPU of each sender's server that is on its receiver's rail."""
    return sender - sender % num_rails + receiver % num_rails


@dataclass(frozen=True, slots=True)
class RingRouting:
    """A ring of three or more hosts, in which cable i connects host i to the next."""

    hosts: int

    def hops(self, sender: IntArray, receiver: IntArray) -> IntArray:
        """Return the shortest-path hop count. The arguments broadcast."""
        forward_hops = (receiver - sender) % self.hosts
        return np.asarray(np.minimum(forward_hops, self.hosts - forward_hops))

    def representatives(self, faulty: IntArray) -> IntArray:
        """Map each link to itself, since a ring has no equally loaded parallel links."""
        del faulty
        return np.arange(2 * self.hosts)

    def iter_route_blocks(self, request: RouteRequest) -> Iterator[RouteBlock]:
        """Yield the routes of all requested pairs of distinct hosts."""
        sender, receiver = request.sender, request.receiver
        hops = self.hops(sender, receiver)
        forward = (sender + hops) % self.hosts == receiver
        backward = (receiver + hops) % self.hosts == sender
        if request.spread != "split":
            tied = np.flatnonzero(forward & backward)
            # The lower link of a host leads backward, except at host 0.
            is_lower = request.choose_next_hop(tied, sender[tied, None], 2).ravel() == 0
            forward[tied] = is_lower == (sender[tied] == 0)
            backward[tied] = ~forward[tied]
        for pair in _iter_pair_groups(hops > 0, 4 * hops + 2 * forward + backward):
            steps = np.arange(hops[pair[0]])
            link_columns = []
            if forward[pair[0]]:
                link_columns.append(2 * ((sender[pair, None] + steps) % self.hosts))
            if backward[pair[0]]:
                link_columns.append(2 * ((receiver[pair, None] + steps) % self.hosts) + 1)
            link = np.sort(np.concatenate(link_columns, 1))
            yield RouteBlock(pair, link, np.full(link.shape[1], 1 / len(link_columns)))


_LinkColumns = tuple[IntArray, float]
"""Links with one row per pair, and the fraction of a pair's bytes that each link carries."""


def _up_and_down_links(cables: Sequence[IntArray], fraction: float) -> list[_LinkColumns]:
    """Return the links up the sender's cables and down the receiver's."""
    return [(2 * cables[0], fraction), (2 * cables[1] + 1, fraction)]


def _build_route_block(pair: IntArray, columns: Sequence[_LinkColumns]) -> RouteBlock:
    """Assemble a `RouteBlock`, sorting all routes' links in the first route's order."""
    sorted_columns = sorted(
        (column for column in columns if column[0].size), key=lambda column: column[0][0, 0]
    )
    link = np.concatenate([link for link, _ in sorted_columns], 1)
    widths = [link.shape[1] for link, _ in sorted_columns]
    return RouteBlock(
        pair, link, np.repeat([traffic_fraction for _, traffic_fraction in sorted_columns], widths)
    )


def _iter_pair_groups(is_routed: BoolArray, key: IntArray) -> Iterator[IntArray]:
    """Yield the indices of the routed host pairs that share each value of `key`."""
    for value in np.flatnonzero(np.bincount(key[is_routed])):
        yield np.flatnonzero(is_routed & (key == value))


def _assign_representatives(num_switches: int, faulty: IntArray) -> IntArray:
    """Map each faulty switch to itself and all others to the first healthy one."""
    is_faulty = np.bincount(faulty, minlength=num_switches) > 0
    first_healthy = is_faulty.argmin() if num_switches else 0
    return np.where(is_faulty, np.arange(num_switches), first_healthy)


def _unique_representatives(representative: IntArray) -> IntArray:
    return np.flatnonzero(representative == np.arange(len(representative)))


def _link_representatives(num_host_cables: int, switch_cables: IntArray) -> IntArray:
    """Expand the stand-in cable of each inter-switch cable to a stand-in for every link."""
    cable = np.append(np.arange(num_host_cables), switch_cables)
    return (2 * cable[:, None] + np.arange(2)).ravel()


def ecmp_index(num_next_hops: int | IntArray, hash_inputs: tuple[int | IntArray, ...]) -> IntArray:
    """Return the index of the equal-cost next hop that each flow takes, by an ECMP hash.

    Args:
        num_next_hops: Choices per flow, or one count for all flows.
        hash_inputs: The seed, then each flow's sender, receiver and current node.
    """
    digest = np.zeros(np.broadcast(*hash_inputs).shape, np.uint64)
    for hash_input in hash_inputs:
        digest = _splitmix64(digest + np.asarray(hash_input).astype(np.uint64))
    return (digest % np.asarray(num_next_hops, np.uint64)).astype(np.int64)


def _splitmix64(value: NDArray[np.uint64]) -> NDArray[np.uint64]:
    # The sums and products are meant to wrap around modulo 2^64.
    value = value + np.uint64(0x9E3779B97F4A7C15)
    value ^= value >> np.uint64(30)
    value *= np.uint64(0xBF58476D1CE4E5B9)
    value ^= value >> np.uint64(27)
    value *= np.uint64(0x94D049BB133111EB)
    value ^= value >> np.uint64(31)
    return value
