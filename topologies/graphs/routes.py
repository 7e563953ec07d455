"""Routes: for every pair of hosts, which share of its bytes crosses which link.

Two choices make a route. `paths` says which paths may be used: the `shortest` by hops,
those that go `up-down` in a network of tiers, or the one in `dimension-order` of a
grid. `spread` says how they are used: `one` of them, the least in latency and then by
link number; `split` evenly over all of them, as ideal multipath does; or `hashed`, at
every hop one of the next links by a hash of the pair, as real ECMP does.

Regular topologies compute their routes (`layouts.py`). A pair with a failed link on
some of its paths keeps the others. Other graphs, and pairs with none, are searched.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal, NamedTuple, get_args

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.arrays import Booleans, Floats, Integers, expand, sums
from rehearsal.topologies.graphs.dimension_order import dimension_order
from rehearsal.topologies.graphs.layouts import Block, Request, Spread
from rehearsal.topologies.graphs.near import near_steps
from rehearsal.topologies.graphs.network import CutError, GraphError, Network
from rehearsal.topologies.graphs.paths import (
    UNREACHED,
    Moves,
    block_size,
    core,
    distances,
    moves,
    moves_between,
)
from rehearsal.topologies.graphs.walking import Choice, Step, walk

Paths = Literal["shortest", "up-down", "dimension-order"]
_PAIRS = 1 << 12  # whose healthy paths are held at once, to bound memory


@dataclass(frozen=True, slots=True, eq=False)
class Routes:
    """Links of many pairs, one after the other.

    Fields:
        start: where each pair's links begin, with the end behind the last.
        link: the links, ascending in each pair.
        fraction: share of the pair's bytes that crosses the link [1].
        latency: of each pair, summed over its links; the mean of its paths [s].
    """

    start: Integers
    link: Integers
    fraction: Floats
    latency: Floats

    def of(self, pair: int) -> tuple[Integers, Floats]:
        """Links of a pair and the fraction on each."""
        part = slice(int(self.start[pair]), int(self.start[pair + 1]))
        return self.link[part], self.fraction[part]

    def loads(self, amounts: ArrayLike, num_links: int) -> Floats:
        """Load of each link when every pair sends an amount.

        Args:
            amounts: of each pair, or one for all; bytes, or a rate.
            num_links: of the network [1].
        """
        pairs = len(self.start) - 1
        hop_amounts = np.repeat(np.broadcast_to(amounts, pairs), np.diff(self.start))
        return sums(self.link, hop_amounts * self.fraction, num_links)

    def rows(self, pairs: Integers) -> Routes:
        """Routes of some of the pairs, in the order asked for."""
        start = np.append(0, np.cumsum(self.start[pairs + 1] - self.start[pairs]))
        _, place = expand(self.start, pairs)
        return Routes(start, self.link[place], self.fraction[place], self.latency[pairs])


def stacked(tables: Sequence[Routes]) -> Routes:
    """Routes of the pairs of several tables, one table after the other."""
    counts = np.concatenate([np.diff(table.start) for table in tables])
    return Routes(
        np.append(0, np.cumsum(counts)),
        np.concatenate([table.link for table in tables]),
        np.concatenate([table.fraction for table in tables]),
        np.concatenate([table.latency for table in tables]),
    )


def routes(  # noqa: PLR0913 - two arguments and five options
    network: Network,
    pairs: ArrayLike,
    *,
    paths: Paths = "shortest",
    spread: Spread = "split",
    seed: int = 0,
    failed: Iterable[int] = (),
    bundled: bool = False,
) -> Routes:
    """Routes of some pairs of hosts; a host to itself crosses no link.

    Args:
        network: nodes and links.
        pairs: rows of sender and receiver.
        paths: that may be used; where a failed link is on the one path in
            dimension order, that pair takes a shortest path instead.
        spread: over these paths.
        seed: of the hash.
        failed: links that carry nothing.
        bundled: list only the links that represent bundles; see `representatives`.

    Raises:
        CutError: some pair is separated by the failed links.
        GraphError: the network has no such paths.
    """
    ends = np.asarray(pairs, np.int64).reshape(-1, 2)
    gone = tuple(sorted(set(failed)))
    _check(network, ends, paths, spread, gone)
    if paths == "dimension-order":
        return _in_dimension_order(network, ends, gone)
    if network.layout is None:
        return _searched(network, ends, gone, paths=paths, spread=spread, seed=seed)
    bundles = _bundles(network, gone)
    is_bundled = bundled and spread == "split"
    request = Request(ends[:, 0], ends[:, 1], spread, seed, bundles.faulty if is_bundled else None)
    computed = _computed(network, request, bundles)
    if not gone:
        return computed
    return _around_failures(network, request, computed, gone, paths)


def _around_failures(
    network: Network, request: Request, computed: Routes, gone: tuple[int, ...], paths: Paths
) -> Routes:
    """Computed routes, with new ones for the pairs whose paths cross failed links."""
    bundles, is_bundled = _bundles(network, gone), request.faulty is not None
    ends, (spread, seed) = np.stack(request[:2], 1), request[2:4]
    every = computed
    if not is_bundled:
        all_paths = request._replace(spread="split", faulty=bundles.faulty)
        every = _computed(network, all_paths, bundles)
    owner = np.repeat(np.arange(len(ends)), np.diff(every.start))
    is_left = np.zeros(len(ends), bool)
    is_left[owner[np.isin(every.link, gone)]] = True
    tables, rerouted = [computed], []
    hit = np.flatnonzero(is_left & (network.num_switches > 0))
    for first in range(0, len(hit), _PAIRS):
        some = hit[first : first + _PAIRS]
        part = request._replace(sender=ends[some, 0], receiver=ends[some, 1])
        has_path, found = _surviving(network, part, bundles, gone)
        tables.append(found)
        rerouted.append(some[has_path])
        is_left[some[has_path]] = False
    found = _searched(network, ends[is_left], gone, paths=paths, spread=spread, seed=seed)
    if is_bundled:
        keep = bundles.representative[found.link] == found.link
        start = np.append(0, np.cumsum(keep))[found.start]
        found = Routes(start, found.link[keep], found.fraction[keep], found.latency)
    changed = np.concatenate([*rerouted, np.flatnonzero(is_left)])
    row = np.arange(len(ends))
    row[changed] = len(ends) + np.arange(len(changed))
    return stacked([*tables, found]).rows(row)


def representatives(network: Network, spread: Spread, failed: Iterable[int]) -> Integers:
    """For each link, the one that represents its bundle; itself if it is in none.

    The links of a bundle have equal bandwidths, and equal loads under any traffic.
    """
    if network.layout is None or spread != "split":
        return np.arange(network.num_links)
    return _bundles(network, tuple(sorted(set(failed)))).representative


class _Bundles(NamedTuple):
    """Bundles of a regular topology.

    Fields:
        faulty: failed and degraded links.
        representative: of each link.
        size: links that each link represents [1].
        latency: of each representative, summed over its bundle [s].
    """

    faulty: Integers
    representative: Integers
    size: Integers
    latency: Floats


@lru_cache(maxsize=4)
def _bundles(network: Network, failed: tuple[int, ...]) -> _Bundles:
    assert network.layout is not None
    faulty = np.array([*failed, *network.slowed], np.int64)
    representative = network.layout.representatives(faulty)
    unequal = np.flatnonzero(network.bandwidth != network.bandwidth[representative])
    if len(unequal):  # a caller has replaced the bandwidths
        faulty = np.union1d(faulty, unequal)
        representative = network.layout.representatives(faulty)
    latency = sums(representative, network.latency, network.num_links)
    size = np.bincount(representative, minlength=network.num_links)
    return _Bundles(faulty, representative, size, latency)


def _computed(network: Network, request: Request, bundles: _Bundles) -> Routes:
    """Routes of a regular topology, as if no link had failed."""
    assert network.layout is not None
    blocks: list[Block] = list(network.layout.blocks(request))
    delays = network.latency if request.faulty is None else bundles.latency
    start = np.zeros(len(request.sender) + 1, np.int64)
    for block in blocks:
        start[block.pair + 1] = len(block.fraction)
    np.cumsum(start, out=start)
    link, fraction = np.empty(start[-1], np.int64), np.empty(start[-1])
    latency = np.zeros(len(request.sender))
    for block in blocks:
        place = start[block.pair, None] + np.arange(len(block.fraction))
        link[place], fraction[place] = block.link, block.fraction
        hops = delays[block.link]
        if (hops == hops[0]).all():
            hops = hops[:1]
        # Sorted, so that rounding does not depend on the direction of the route.
        latency[block.pair] = np.sort(hops * block.fraction).sum(axis=1)
    return Routes(start, link, fraction, latency)


def _surviving(
    network: Network, request: Request, bundles: _Bundles, gone: tuple[int, ...]
) -> tuple[Booleans, Routes]:
    """Which pairs keep a shortest path of the healthy network, and their routes.

    Each pair's healthy paths become states of its own, and all end in state 0, so one
    search serves all pairs. A link that represents a bundle counts with the bundle's
    share of the healthy traffic that leaves its node.
    """
    sender, receiver = request.sender, request.receiver
    healthy = _computed(network, request._replace(spread="split"), bundles)
    pair, link = np.repeat(np.arange(len(sender)), np.diff(healthy.start)), healthy.link
    first = (pair + 1) * network.num_nodes
    is_last = network.target[link] == receiver[pair]
    keys, source = np.unique(np.append(0, first + network.source[link]), return_inverse=True)
    source = source[1:]
    target = np.searchsorted(keys, np.where(is_last, 0, first + network.target[link]))
    works = ~np.isin(link, gone)
    ways = source[works], target[works], link[works]
    graph = moves_between(network, keys % network.num_nodes, *ways)
    if request.faulty is not None:
        share = healthy.fraction * bundles.size[link]
        share /= sums(source, share, len(keys))[source]
        graph = replace(graph, weight=share[works])
    reached = distances(graph, np.zeros(1, np.int64))
    start = np.searchsorted(keys, (np.arange(len(sender)) + 1) * network.num_nodes + sender)
    has_path = reached.hops[0, start] != UNREACHED
    start = start[has_path]
    choice = Choice(request.spread, request.seed, sender[has_path], receiver[has_path])
    steps = walk(graph, reached, np.zeros_like(start), start, choice)
    found = _collect(network, len(start), steps)
    if request.faulty is not None:
        found = replace(found, fraction=found.fraction / bundles.size[found.link])
    return has_path, found


def _searched(  # noqa: PLR0913 - as `routes`
    network: Network,
    ends: Integers,
    gone: tuple[int, ...],
    *,
    paths: Paths,
    spread: Spread,
    seed: int,
) -> Routes:
    """Routes on any graph, by a breadth-first search from each receiver."""
    if not len(ends):
        return _collect(network, 0, [])
    up_down = paths == "up-down"
    graph, state, up, down = core(network, up_down=up_down, failed=gone)
    apart = np.flatnonzero(ends[:, 0] != ends[:, 1])
    sender, receiver = ends[apart].T
    start, end = state[sender], state[receiver + up_down * network.num_nodes]
    if spread == "hashed":
        first = same = np.arange(len(apart))
    else:  # pairs between the same two switches take the same paths
        key = start * graph.num_states + end
        _, first, same = np.unique(key, return_index=True, return_inverse=True)
    choice = Choice(spread, seed, sender[first], receiver[first])
    try:
        steps = _steps(graph, start[first], end[first], choice)
    except _UnreachedError as lost:
        raise _cut(network, gone, lost.args[0], up_down=up_down) from None
    between = _collect(network, len(first), steps).rows(same)
    steps = [(np.repeat(apart, np.diff(between.start)), between.link, between.fraction)]
    for link in (up[sender], down[receiver]):
        has = np.flatnonzero(link >= 0)
        steps.append((apart[has], link[has], np.ones(len(has))))
    return _collect(network, len(ends), steps)


class _UnreachedError(Exception):
    """A pair has no path; the argument is its receiver."""


def _steps(graph: Moves, start: Integers, end: Integers, choice: Choice) -> list[Step]:
    """Steps of pairs from one state to another, which may be the same."""
    apart = np.flatnonzero(start != end)
    is_near, near = near_steps(graph, start[apart], end[apart], choice.of(apart))
    steps = [(apart[which], links, shares) for which, links, shares in near]
    far = apart[~is_near]
    destinations, of = np.unique(end[far], return_inverse=True)
    block = block_size(graph)
    for first in range(0, len(destinations), block):
        is_mine = (of >= first) & (of < first + block)
        mine, row = far[is_mine], of[is_mine] - first
        chunk = destinations[first : first + block]
        reached = distances(graph, chunk, (row, start[mine]))
        lost = mine[reached.hops[row, start[mine]] == UNREACHED]
        if len(lost):
            raise _UnreachedError(int(choice.receiver[lost[0]]))
        walked = walk(graph, reached, row, start[mine], choice.of(mine))
        steps += [(mine[which], links, shares) for which, links, shares in walked]
    return steps


def _collect(network: Network, num_pairs: int, steps: list[Step]) -> Routes:
    """Steps in any order as routes."""
    none = np.zeros(0, np.int64)
    pair = np.concatenate([none, *(step[0] for step in steps)])
    link = np.concatenate([none, *(step[1] for step in steps)])
    share = np.concatenate([np.zeros(0), *(step[2] for step in steps)])
    key, inverse = np.unique(pair * network.num_links + link, return_inverse=True)
    fraction = sums(inverse, share, len(key))
    pair, link = np.divmod(key, max(network.num_links, 1))
    start = np.zeros(num_pairs + 1, np.int64)
    np.cumsum(np.bincount(pair, minlength=num_pairs), out=start[1:])
    delay = fraction * network.latency[link]
    return Routes(start, link, fraction, sums(pair, delay, num_pairs))


def _in_dimension_order(network: Network, ends: Integers, failed: tuple[int, ...]) -> Routes:
    """The one path in dimension order, or a shortest one around failures."""
    pair, link = dimension_order(network, ends)
    hit = np.unique(pair[np.isin(link, failed)])
    keep = ~np.isin(pair, hit)
    steps = [(pair[keep], link[keep], np.ones(int(keep.sum())))]
    if len(hit):
        around = routes(network, ends[hit], spread="one", failed=failed)
        which = np.repeat(hit, np.diff(around.start))
        steps.append((which, around.link, around.fraction))
    return _collect(network, len(ends), steps)


def _check(
    network: Network, ends: Integers, paths: Paths, spread: Spread, failed: tuple[int, ...]
) -> None:
    if paths not in get_args(Paths) or spread not in get_args(Spread):
        raise GraphError(
            f"unknown routing paths = {paths!r}, spread = {spread!r}; allowed"
            f" paths: {', '.join(get_args(Paths))}; allowed spread:"
            f" {', '.join(get_args(Spread))}"
        )
    if ends.size and not 0 <= ends.min() <= ends.max() < network.num_hosts:
        raise GraphError(f"host indices are 0 to {network.num_hosts - 1} in {network.name}")
    if failed and not 0 <= failed[0] <= failed[-1] < network.num_links:
        raise GraphError(f"link indices are 0 to {network.num_links - 1} in {network.name}")
    if paths == "up-down" and not network.levels:
        raise GraphError(f"up-down routing requires switch tiers, and {network.name} has none")


def _cut(network: Network, failed: tuple[int, ...], target: int, *, up_down: bool) -> CutError:
    """An error that names the smaller side of the hosts that reach a target."""
    graph = moves(network, up_down=up_down, failed=failed)
    hosts = np.arange(network.num_hosts)
    end = np.array([target + (network.num_nodes if up_down else 0)])
    apart = distances(graph, end).hops[0, hosts] == UNREACHED
    apart[target] = False
    is_smaller = 2 * int(apart.sum()) <= len(hosts)
    side = np.flatnonzero(apart if is_smaller else ~apart).tolist()
    names = ", ".join(network.labels[host] for host in side)
    others = network.labels[target] if is_smaller else "the other hosts"
    over = " over up-down paths" if up_down else ""
    return CutError(
        (
            f"{network.name} is partitioned by {failed_cables(failed)}: {names} cannot"
            f" reach {others}{over}"
        ),
        side,
    )


def failed_cables(failed: Iterable[int]) -> str:
    """Number of cables that some failed links stand for.

    >>> failed_cables([2, 3])
    '1 failed link'
    """
    number = len({link // 2 for link in failed})
    return f"{number} failed link{'s' * (number != 1)}"
