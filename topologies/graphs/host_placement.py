"""Choose the host of each node, so that the nodes' traffic loads the busiest links least.

This is the search behind `placement = "auto"`. The other rules, and the choice among them, are in
`simulator/prediction/placement/node_placement.py`.

This quadratic assignment problem is NP-hard, so a seeded local search solves it within a limit on
its work. The search first orders the hosts by the graph's structure alone. Its result therefore
does not depend on their numbers, which only give the placement to beat.

Limits: on more than about 64 hosts, the limit leaves few moves beyond a tour of the cables.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

import numpy as np

from rehearsal.topologies.graphs.network import PartitionError
from rehearsal.topologies.graphs.placement_moves import list_moves
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, segment_sum
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork

MAX_PLACED_HOSTS = 256  # the search routes all pairs
_STEPS_PER_HOST = 5
_MAX_WORK = 12_000_000  # pairs of nodes in all moves that are compared
_MAX_ROUTED_MOVES = 128  # of each step
_DIGITS = 9  # smaller differences come from summation order


def find_best_hosts(routed: RoutedNetwork, traffic: FloatArray) -> IntArray:
    """Return the host of each node; node k stays on host k unless another placement is better.

    Args:
        traffic: Bytes by phase, sender and receiver. Phases run one after another. With n senders,
            the first n hosts are used.
    """
    if not (is_used := traffic.any((1, 2))).all():
        traffic = traffic[is_used]
    num_hosts = traffic.shape[1]
    is_pair = ~np.eye(num_hosts, dtype=bool)
    if num_hosts == 1 or not any(np.ptp(phase[is_pair]) for phase in traffic):  # all are alike
        return np.arange(num_hosts)
    network = routed.network
    # Every variant of a plan builds this key, so it has only the few pairs that communicate.
    sending = np.flatnonzero(traffic > 0)
    amounts = traffic.take(sending)
    rates = network.bandwidth / network.bandwidth.max()
    arrays = network.source, rates, sending, amounts / amounts.max()
    contents = (array.round(_DIGITS).tobytes() for array in arrays)
    key = num_hosts, routed.paths, routed.spread, routed.failed, *contents
    with suppress(PartitionError):  # the prediction reports it if the job needs those hosts
        return _search_cached(_Search(key, routed, traffic))
    return np.arange(num_hosts)


@dataclass(frozen=True)
class _Search:
    """A search for a placement. Those with equal keys share one cached result."""

    key: tuple[object, ...]
    routed: RoutedNetwork = field(compare=False)
    traffic: FloatArray = field(compare=False)

    def run(self) -> IntArray:
        """Return the best placement found."""
        given = np.arange(self.traffic.shape[1])
        _, sender, receiver = self._pairs
        given_routes = self.routed.routes(np.stack([sender, receiver], 1), bundled=True)
        if self._measure(given_routes)[0, 0] <= self._port_times()[:, -1].sum() + 10**-_DIGITS:
            return given
        routes, distance, tour = _survey_hosts(self.routed, len(given))
        found = self._improve(tour, routes, distance)
        return self._select_best(np.array([given, tour, *found]), routes)

    def _improve(self, hosts: IntArray, routes: Routes, distance: FloatArray) -> list[IntArray]:
        """Return the placements that a descent visits.

        From a local optimum it jumps away, unless the only phase is as fast as the hosts' own
        cables allow. Several phases may overlap, so shorter routes still help them.
        """
        _, sender, receiver = self._pairs
        num_steps = min(_MAX_WORK // (len(hosts) ** 2 * len(sender)), _STEPS_PER_HOST * len(hosts))
        moves = list_moves(len(hosts))
        random = np.random.default_rng(0)
        visited = [hosts]
        lower_bound = self._port_times().max() + 10**-_DIGITS
        for _ in range(num_steps):
            lengths = moves.sum_lengths(
                distance[np.ix_(hosts, hosts)], sender, receiver, self._amounts
            )
            shortest = np.argsort(lengths.round(_DIGITS), kind="stable")[:_MAX_ROUTED_MOVES]
            candidates = np.vstack([hosts, hosts[moves.to_permutations(shortest)]])
            busiest, norm, mean = self._measure_hosts(candidates, routes)
            best = (norm + mean).round(_DIGITS).argmin()
            hosts = candidates[best]
            if best == 0 and busiest[0] <= lower_bound:  # a sum over the phases
                break
            if best == 0:
                hosts = self._select_best(np.array(visited), routes)
                for move in moves.to_permutations(random.choice(len(lengths), 3)):
                    hosts = hosts[move]
            visited.append(hosts)
        return visited

    @cached_property
    def _pairs(self) -> tuple[IntArray, ...]:
        """The phase, sender and receiver of each pair of nodes that communicates."""
        return self.traffic.nonzero()

    @cached_property
    def _amounts(self) -> FloatArray:
        return np.asarray(self.traffic[self._pairs] / self.traffic.max())

    def _port_times(self) -> FloatArray:
        """Return each phase's send times if the k-th busiest node has the k-th best-connected host.

        The busiest node comes last. No placement sends a phase faster than any of its times.
        """
        network = self.routed.network
        rates = self.routed.bandwidth / self.routed.bandwidth.max()
        rates[list(self.routed.failed)] = 10**-_DIGITS
        rates = np.sort(np.bincount(network.source, rates)[: network.num_hosts])
        sent = np.sort(self.traffic.sum(2)) / self.traffic.max()
        return np.asarray(sent / rates[-sent.shape[1] :])

    def _measure(self, routes: Routes) -> FloatArray:
        """Return the maximum, a norm and the mean of the links' times, for each placement.

        `routes` has those of all sending pairs for the first placement, then for the second, and
        so on. All are sums over the phases.
        """
        phase = self._pairs[0]
        num_links = len(self.routed.bandwidth)
        shape = (len(routes.latency) // len(phase), len(self.traffic), num_links)
        rows = np.arange(shape[0])[:, None] * shape[1] + phase
        hops = np.diff(routes.offsets)
        amounts = np.repeat(np.tile(self._amounts, shape[0]), hops)
        times = amounts * _time_per_byte(self.routed, routes)
        cells = np.repeat(rows.ravel(), hops) * num_links + routes.link
        loads = segment_sum(cells, times, int(np.prod(shape))).reshape(shape)
        bundle_sizes = _count_bundled_links(self.routed)
        # Unlike the maximum, the 8-norm falls when one of several busiest links is relieved.
        norms = np.square(np.square(np.square(loads))).dot(bundle_sizes) ** (1 / 8)
        means = loads.dot(bundle_sizes) / (num_links - len(self.routed.failed))
        return np.asarray(np.sum([loads.max(2), norms, means], 2).round(_DIGITS))

    def _measure_hosts(self, placements: IntArray, routes: Routes) -> FloatArray:
        """Return `_measure` for rows of hosts, given the routes between all pairs of hosts."""
        _, sender, receiver = self._pairs
        pairs = placements[:, sender] * placements.shape[1] + placements[:, receiver]
        return self._measure(routes.select(pairs.ravel()))

    def _select_best(self, placements: IntArray, routes: Routes) -> IntArray:
        """Return the placement with the least loads; ties go to the first.

        The mean counts too, because long routes meet more of the traffic that the bound omits.
        """
        busiest, _, mean = self._measure_hosts(placements, routes)
        return np.asarray(placements[(busiest + mean).round(_DIGITS).argmin()])


_search_cached = lru_cache(maxsize=128)(_Search.run)


@lru_cache(maxsize=4)
def _survey_hosts(routed: RoutedNetwork, num_hosts: int) -> tuple[Routes, FloatArray, IntArray]:
    """Return the routes and distances between all pairs of hosts, and a tour, for any traffic."""
    routes = routed.routes(np.stack(np.divmod(np.arange(num_hosts**2), num_hosts), 1), bundled=True)
    times = _time_per_byte(routed, routes) * _count_bundled_links(routed)[routes.link]
    distance = np.diff(np.append(0, times.cumsum())[routes.offsets])
    distance = (distance / distance.max()).round(6).reshape(num_hosts, -1)
    return routes, distance, order_by_structure(distance + distance.T)


def _time_per_byte(routed: RoutedNetwork, routes: Routes) -> FloatArray:
    bandwidth = routed.bandwidth
    return np.asarray(routes.fraction * bandwidth.max() / bandwidth[routes.link])


def _count_bundled_links(routed: RoutedNetwork) -> IntArray:
    """Return how many equally loaded links each link of a bundled route stands for."""
    return np.bincount(routed.representative, minlength=len(routed.bandwidth))


def order_by_structure(distance: FloatArray) -> IntArray:
    """Return a nearest-neighbour tour of the hosts, in which no tie depends on their numbers.

    Ties go by a colour that hashes a host's distances to the colours of all others, as in the
    Weisfeiler-Leman test. Hosts of one colour are interchangeable in all but contrived graphs.
    """
    lengths, length_index = np.unique(distance.round(5), return_inverse=True)
    random = np.random.default_rng(0)
    num_hosts = len(distance)
    length_hash = random.integers(1 << 62, size=len(lengths))[length_index].reshape(distance.shape)
    colour_hash = random.integers(1 << 62, size=num_hosts + 1)
    colour = np.zeros(num_hosts, np.int64)
    remaining = np.zeros(num_hosts)
    tour = []
    for _ in range(num_hosts):
        for _ in range(2):
            colour = np.unique(length_hash @ colour_hash[colour], return_inverse=True)[1]
        tour.append(int(np.lexsort((colour, remaining))[0]))
        colour[tour[-1]] = num_hosts  # it now differs from the hosts that were like it
        remaining = distance[tour[-1]].round(5)
        remaining[tour] = np.inf
    return np.array(tour)
