"""Shortest paths of regular topologies, computed from host numbers without a search.

A layout knows how its generator numbers the cables. It gives the same routes as the
search in `paths.py`, for every spread; the tests compare them.

Bundles: where traffic is split evenly over all shortest paths, healthy spines are
interchangeable, so the links from one switch to all of them always carry equal loads.
One link can represent such a bundle. A route across a k-ary fat-tree then has 6 links
instead of 2 + k + k² / 2. A spine with a failed or degraded cable is in no bundle.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple, Protocol

import numpy as np

from rehearsal.topologies.graphs.arrays import Booleans, Floats, Integers
from rehearsal.topologies.graphs.ecmp import hashed_index

Spread = Literal["one", "split", "hashed"]


class Block(NamedTuple):
    """Routes of pairs whose links have the same fractions and the same order.

    Fields:
        pair: index of each pair.
        link: one row for each pair.
        fraction: of a pair's bytes, for each column [1].
    """

    pair: Integers
    link: Integers
    fraction: Floats


class Request(NamedTuple):
    """Pairs to route.

    Fields:
        sender, receiver: hosts; they may be equal.
        spread: over the shortest paths.
        seed: of the hash.
        faulty: failed and degraded links, to list only the representative of each
            bundle; None to list all links.
    """

    sender: Integers
    receiver: Integers
    spread: Spread
    seed: int
    faulty: Integers | None

    def choice(self, pair: Integers, node: Integers, count: int) -> Integers:
        """Next hop that single-path routing takes at a node, as a column."""
        if self.spread == "one":
            return np.zeros((len(pair), 1), np.int64)
        salt = (self.seed, self.sender[pair], self.receiver[pair], node.ravel())
        return hashed_index(count, salt)[:, None]


class Layout(Protocol):
    """The structure of a regular topology."""

    def blocks(self, request: Request) -> Iterator[Block]:
        """Routes of all pairs of different hosts."""

    def hops(self, sender: Integers, receiver: Integers) -> Integers:
        """Links on a shortest path; the arguments broadcast [1]."""

    def representatives(self, faulty: Integers) -> Integers:
        """For each link, the one that represents its bundle."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tiers:
    """A Clos network of one to three tiers: star, leaf-spine or fat-tree.

    Cables are those of the hosts, then pod by pod leaf to spine and spine to core.

    Fields:
        hosts_per_leaf: hosts on each leaf [1].
        leaves, spines: switches of each pod [1].
        cores: above each spine [1].
        pods: of leaves and spines [1].
    """

    hosts_per_leaf: int
    leaves: int = 1
    spines: int = 0
    cores: int = 0
    pods: int = 1

    @property
    def _hosts(self) -> int:
        return self.pods * self.leaves * self.hosts_per_leaf

    @property
    def _pod_cables(self) -> int:
        return (self.leaves + self.cores) * self.spines

    def hops(self, sender: Integers, receiver: Integers) -> Integers:
        """Links on a shortest path; the arguments broadcast [1]."""
        sizes = (1, self.hosts_per_leaf, self.hosts_per_leaf * self.leaves)
        return np.asarray(sum(2 * (sender // n != receiver // n) for n in sizes))

    def representatives(self, faulty: Integers) -> Integers:
        """For each link, the one that represents its bundle."""
        spine, core = self._classes(faulty)
        leaf = np.arange(self.leaves)[:, None]
        pod = np.arange(self.pods)[:, None, None]
        lower = self._uplink(pod * self.leaves + leaf, spine)
        upper = self._core_link(pod, spine[:, None], core)
        above = [part.reshape(self.pods, -1) for part in (lower, upper)]
        return _both_ways(self._hosts, np.concatenate(above, 1))

    def blocks(self, request: Request) -> Iterator[Block]:
        """Routes of all pairs of different hosts."""
        sender, receiver = request.sender, request.receiver
        hops = self.hops(sender, receiver)
        spines, cores = np.arange(self.spines), np.arange(self.cores)
        if request.faulty is not None:
            spines, cores = map(_distinct, self._classes(request.faulty))
        for pair in _partition(hops > 0, hops + (sender < receiver)):
            ends = sender[pair, None], receiver[pair, None]
            leaf = [end // self.hosts_per_leaf for end in ends]
            pod = [each // self.leaves for each in leaf]
            columns = _up_and_down(ends, 1.0)
            is_split, tiers = request.spread == "split", hops[pair[0]] // 2
            spine, share = spines[None], 1.0
            if tiers > 1:
                if not is_split:
                    spine = request.choice(pair, self._hosts + leaf[0], self.spines)
                share = 1 / self.spines if is_split else 1.0
                columns += _up_and_down([self._uplink(at, spine) for at in leaf], share)
            if tiers > 2:
                if is_split:
                    spine = np.repeat(spines, len(cores))[None]
                    core, share = np.tile(cores, len(spines))[None], share / self.cores
                else:
                    first = self._hosts + self.pods * self.leaves + pod[0] * self.spines
                    core = request.choice(pair, first + spine, self.cores)
                cables = [self._core_link(at, spine, core) for at in pod]
                columns += _up_and_down(cables, share)
            yield _block(pair, columns)

    def _uplink(self, leaf: Integers, spine: Integers) -> Integers:
        pod, place = np.divmod(leaf, self.leaves)
        first = self._hosts + pod * self._pod_cables + place * self.spines
        return np.asarray(first + spine)

    def _core_link(self, pod: Integers, spine: Integers, core: Integers) -> Integers:
        first = self._hosts + pod * self._pod_cables + self.leaves * self.spines
        return np.asarray(first + (spine * self.cores + core))

    def _classes(self, faulty: Integers) -> tuple[Integers, Integers]:
        """Representative of each spine of a pod, and of each core of a spine."""
        cable = faulty[faulty >= 2 * self._hosts] // 2 - self._hosts
        place = cable % max(self._pod_cables, 1) - self.leaves * self.spines
        spine, core = np.divmod(place[place >= 0], max(self.cores, 1))
        spine = np.append(spine, place[place < 0] % max(self.spines, 1))
        return _classes(self.spines, spine), _classes(self.cores, core)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rails:
    """A rail-optimized network, whose hosts are GPUs.

    Cables are each host's to its server and to its leaf, then leaf to spine.

    Fields:
        rails: hosts of a server [1].
        per_group: servers that share leaves [1].
        groups: of servers [1].
        spines: above all leaves [1].
        is_fabric_quicker: whether a link inside a server has no more latency than one
            outside.
    """

    rails: int
    per_group: int
    groups: int
    spines: int
    is_fabric_quicker: bool

    @property
    def _hosts(self) -> int:
        return self.groups * self.per_group * self.rails

    def hops(self, sender: Integers, receiver: Integers) -> Integers:
        """Links on a shortest path; the arguments broadcast [1]."""
        is_near = sender // self.rails == receiver // self.rails
        is_near |= self._leaf(sender) == self._leaf(receiver)
        return np.where(is_near, 2 * (sender != receiver), 4)

    def representatives(self, faulty: Integers) -> Integers:
        """For each link, the one that represents its bundle."""
        leaf = np.arange(self.groups * self.rails)[:, None]
        return _both_ways(2 * self._hosts, self._uplink(leaf, self._classes(faulty)))

    def blocks(self, request: Request) -> Iterator[Block]:
        """Routes of all pairs of different hosts."""
        sender, receiver = request.sender, request.receiver
        kind, spine = self._paths(request)
        # What decides the order of a route's links.
        order = 2 * (sender < receiver) + (sender % self.rails < receiver % self.rails)
        order += 4 * (self._leaf(sender) < self._leaf(receiver))
        spines = np.arange(self.spines)
        if request.faulty is not None:
            spines = _distinct(self._classes(request.faulty))
        for pair in _partition(sender != receiver, 8 * kind + order):
            ends = sender[pair, None], receiver[pair, None]
            taken = spines[None] if request.spread == "split" else spine[pair, None]
            width = self.spines if request.spread == "split" else 1
            yield _block(pair, self._columns(kind[pair[0]], ends, taken, width))

    def _paths(self, request: Request) -> tuple[Integers, Integers]:
        """Kind of each pair's route, and its spine under single-path routing."""
        sender, receiver = request.sender, request.receiver
        leaf, size = self._leaf(sender), self.per_group * self.rails
        kind = np.where(sender // size == receiver // size, _ALL_PATHS, _SPINE)
        kind[leaf == self._leaf(receiver)] = _SAME_LEAF
        kind[sender // self.rails == receiver // self.rails] = _SAME_SERVER
        spine = np.zeros(len(kind), np.int64)
        if request.spread == "split":
            return kind, spine
        node = self._hosts + self._hosts // self.rails + leaf
        far, near = np.flatnonzero(kind == _SPINE), np.flatnonzero(kind == _ALL_PATHS)
        spine[far] = request.choice(far, node[far], self.spines).ravel()
        if request.spread == "one":
            is_inside = self.is_fabric_quicker or not self.spines
            kind[near] = _FABRIC_FIRST if is_inside else _SPINE
            return kind, spine
        # A leaf's next hops are the receiver's server, by its host, and the spines.
        spine[near] = request.choice(near, node[near], 1 + self.spines).ravel() - 1
        kind[near] = np.where(spine[near] < 0, _FABRIC_LAST, _SPINE)
        # Of all paths, one begins inside the sender's server; see `walking.hashed`.
        path = request.choice(near, sender[near], 2 + self.spines).ravel()
        kind[near[path == 0]] = _FABRIC_FIRST
        return kind, spine

    def _columns(
        self, kind: int, ends: tuple[Integers, Integers], spine: Integers, width: int
    ) -> list[_Columns]:
        """Links of routes of one kind, which are split over `width` spines."""
        sender, receiver = ends
        inside, nic = [2 * end for end in ends], [2 * end + 1 for end in ends]
        if kind in {_SAME_SERVER, _SAME_LEAF}:
            return _up_and_down(inside if kind == _SAME_SERVER else nic, 1.0)
        uplinks = [self._uplink(self._leaf(end), spine) for end in ends]
        if kind == _SPINE:
            return _up_and_down(nic, 1.0) + _up_and_down(uplinks, 1 / width)
        # The hosts that relay: on each end's server, and on the other end's rail.
        shift = receiver % self.rails - sender % self.rails
        first, last = 2 * (sender + shift), 2 * (receiver - shift)
        before = [2 * inside[0], 2 * first + 1, 2 * (first + 1)]
        after = [2 * (last + 1) + 1, 2 * last, 2 * inside[1] + 1]
        out, into = 2 * nic[0], 2 * nic[1] + 1
        if kind != _ALL_PATHS:
            links = [*before, into] if kind == _FABRIC_FIRST else [out, *after]
            return [(link, 1.0) for link in links]
        share = 1 / (width + 2)
        return [
            *((link, share) for link in before + after),
            *_up_and_down(nic, (width + 1) / (width + 2)),
            *_up_and_down(uplinks, share),
        ]

    def _leaf(self, host: Integers) -> Integers:
        return host // (self.per_group * self.rails) * self.rails + host % self.rails

    def _uplink(self, leaf: Integers, spine: Integers) -> Integers:
        return 2 * self._hosts + leaf * self.spines + spine

    def _classes(self, faulty: Integers) -> Integers:
        """Representative of each spine."""
        cable = faulty[faulty >= 4 * self._hosts] // 2 - 2 * self._hosts
        return _classes(self.spines, cable % max(self.spines, 1))


# Kinds of routes on rails. Between two rails of one group, a path changes rails inside
# the sender's server, inside the receiver's, or at a spine; split routing uses all.
_SAME_SERVER, _SAME_LEAF, _SPINE, _FABRIC_FIRST, _FABRIC_LAST, _ALL_PATHS = range(6)


@dataclass(frozen=True, slots=True)
class Circle:
    """A ring of three or more hosts; cable i leads from host i to the next."""

    hosts: int

    def hops(self, sender: Integers, receiver: Integers) -> Integers:
        """Links on a shortest path; the arguments broadcast [1]."""
        ahead = (receiver - sender) % self.hosts
        return np.asarray(np.minimum(ahead, self.hosts - ahead))

    def representatives(self, faulty: Integers) -> Integers:
        """Each link itself: a ring has no bundles."""
        del faulty
        return np.arange(2 * self.hosts)

    def blocks(self, request: Request) -> Iterator[Block]:
        """Routes of all pairs of different hosts."""
        sender, receiver = request.sender, request.receiver
        hops = self.hops(sender, receiver)
        forward = (sender + hops) % self.hosts == receiver
        backward = (receiver + hops) % self.hosts == sender
        if request.spread != "split":
            tied = np.flatnonzero(forward & backward)
            # The lower link of a host leads backward, except at host 0.
            is_lower = request.choice(tied, sender[tied], 2).ravel() == 0
            forward[tied] = is_lower == (sender[tied] == 0)
            backward[tied] = ~forward[tied]
        for pair in _partition(hops > 0, 4 * hops + 2 * forward + backward):
            steps, columns = np.arange(hops[pair[0]]), []
            if forward[pair[0]]:
                columns.append(2 * ((sender[pair, None] + steps) % self.hosts))
            if backward[pair[0]]:
                columns.append(2 * ((receiver[pair, None] + steps) % self.hosts) + 1)
            link = np.sort(np.concatenate(columns, 1))
            yield Block(pair, link, np.full(link.shape[1], 1 / len(columns)))


_Columns = tuple[Integers, float]
"""Links, one row for each pair, and the fraction of its bytes on each of them."""


def _up_and_down(cables: Sequence[Integers], fraction: float) -> list[_Columns]:
    """Links up the sender's cables and down the receiver's."""
    return [(2 * cables[0], fraction), (2 * cables[1] + 1, fraction)]


def _block(pair: Integers, columns: Sequence[_Columns]) -> Block:
    """Routes with ascending links; those of the first pair show the order of all."""
    used = sorted((c for c in columns if c[0].size), key=lambda c: c[0][0, 0])
    link = np.concatenate([link for link, _ in used], 1)
    widths = [link.shape[1] for link, _ in used]
    return Block(pair, link, np.repeat([fraction for _, fraction in used], widths))


def _partition(is_routed: Booleans, key: Integers) -> Iterator[Integers]:
    """Indices of the routed pairs with each value of a small key."""
    for value in np.flatnonzero(np.bincount(key[is_routed])):
        yield np.flatnonzero(is_routed & (key == value))


def _classes(count: int, faulty: Integers) -> Integers:
    """Representative of each switch: itself if faulty, else the first healthy one."""
    is_faulty = np.bincount(faulty, minlength=count) > 0
    first = is_faulty.argmin() if count else 0
    return np.where(is_faulty, np.arange(count), first)


def _distinct(representative: Integers) -> Integers:
    return np.flatnonzero(representative == np.arange(len(representative)))


def _both_ways(host_cables: int, others: Integers) -> Integers:
    """Representatives of links, given those of the cables between switches."""
    cable = np.append(np.arange(host_cables), others)
    return (2 * cable[:, None] + np.arange(2)).ravel()
