"""Routing: rounds between participants become messages between endpoints, with routes.

All groups do the same rounds. Participant p of group g is number g (n + 1) + p here,
and n of each group is its switch, which only in-network reduction uses.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import NamedTuple, overload

import numpy as np
from typing_extensions import override

from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.engines.network.fair import Flows
from rehearsal.simulator.engines.network.jobs import subset
from rehearsal.simulator.engines.network.reduction_tree import tree_routes
from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.arrays import Floats, Integers, renumbered, sums
from rehearsal.topologies.graphs.network import GraphError
from rehearsal.topologies.graphs.routes import Routes
from rehearsal.topologies.units import Seconds

MAX_KEPT = 20_000  # messages of different rounds


class Load(NamedTuple):
    """What one repetition of a round puts on the links that it uses.

    Fields:
        link: these links, ascending.
        size: on each [B].
        messages: on each, in fractions where they split [1].
    """

    link: Integers
    size: Floats
    messages: Floats


@dataclass(frozen=True, eq=False)
class RoutedRound:
    """Messages that may run at once, `count` times in a row.

    Fields:
        sender, receiver: participants, numbered through all groups.
        size: of each message [B].
        count: repetitions [1].
        flows: the links of each message; none where nothing has to move.
        latency: of each message, that of its route included [s].
    """

    sender: Integers
    receiver: Integers
    size: Floats
    count: int
    flows: Flows
    latency: Floats

    @cached_property
    def load(self) -> Load:
        """Bytes and messages of one repetition on the links in use."""
        start, hops, share, _ = self.flows
        link, of = renumbered(hops)
        size = sums(of, np.repeat(self.size, np.diff(start)) * share, len(link))
        order = np.argsort(link, kind="stable")
        return Load(link[order], size[order], sums(of, share, len(link))[order])


class RoutedRounds(Sequence[RoutedRound]):
    """The rounds of all groups with the routes of their messages.

    All are placed at once and kept, unless they are many; then each is placed anew
    whenever it is asked for, since routes over many paths would fill the memory.

    Fields:
        num_messages: of all groups and repetitions [1].
        num_different: the same, but of repetitions only the first [1].
        is_chained: whether each message has an end that took part in the round before.
        is_kept: whether all rounds are held with their routes.
    """

    def __init__(
        self,
        router: Router,
        groups: Sequence[Sequence[int]],
        rounds: Sequence[Round],
        latency: Seconds,
        *,
        bundled: bool = False,
    ) -> None:
        """Place rounds; equal ones in a row become one.

        Args:
            router: of the network.
            groups: endpoints of each, in the order of participants.
            rounds: of each group.
            latency: of a message, added to that of its route [s].
            bundled: put messages only on the links that represent bundles.

        Raises:
            GraphError: groups are of different sizes, an endpoint is not in the
                network, or a reduction in the network meets no tree of switches.
        """
        self._router, self._latency, self._bundled = router, latency, bundled
        self._endpoints = _endpoints(router, groups)
        self._rounds = _merged(rounds)
        sends = [len(round_.sender) * len(groups) for round_ in self._rounds]
        counts = [round_.count for round_ in self._rounds]
        self.num_messages = sum(n * count for n, count in zip(sends, counts, strict=True))
        self.num_different = sum(sends)
        self.is_chained = _is_chained(self._rounds)
        self.is_kept = self.num_different <= MAX_KEPT
        self._kept = self._placed(self._rounds) if self.is_kept else None

    def moved(self, places: int) -> RoutedRounds:
        """The same rounds of groups whose endpoints are some places further."""
        groups = (self._endpoints + places).tolist()
        return RoutedRounds(
            self._router, groups, self._rounds, self._latency, bundled=self._bundled
        )

    def on_all_links(self, loads: Floats) -> Floats:
        """Loads of every link, given those of the links that the routes list."""
        return loads[self._router.representative] if self._bundled else loads

    @override
    def __len__(self) -> int:
        """Different rounds."""
        return len(self._rounds)

    @overload
    def __getitem__(self, index: int) -> RoutedRound: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[RoutedRound]: ...

    @override
    def __getitem__(self, index: int | slice) -> RoutedRound | Sequence[RoutedRound]:
        """A round, or some of them."""
        if self._kept is not None:
            return self._kept[index]
        if isinstance(index, slice):
            return self._placed(self._rounds[index])
        return self._latest(index)

    @lru_cache(maxsize=1)  # noqa: B019 - holds one round of one instance
    def _latest(self, index: int) -> RoutedRound:
        return self._placed([self._rounds[index]])[0]

    def _placed(self, rounds: Sequence[Round]) -> list[RoutedRound]:
        """Some rounds with routes, which are asked for in one call."""
        if not rounds:
            return []
        endpoints = self._endpoints
        sender = np.concatenate([round_.sender for round_ in rounds]).astype(np.int64)
        receiver = np.concatenate([round_.receiver for round_ in rounds]).astype(np.int64)
        size = np.concatenate([round_.size for round_ in rounds]).astype(np.float64)
        routes = _routes(self._router, endpoints, sender, receiver, bundled=self._bundled)
        group = np.arange(len(endpoints))[:, np.newaxis]
        base = group * (endpoints.shape[1] + 1)
        cuts = np.cumsum([0, *(len(round_.sender) for round_ in rounds)]).tolist()
        result = []
        for round_, first, last in zip(rounds, cuts, cuts[1:], strict=False):
            row = (group * len(sender) + np.arange(first, last)).ravel()
            sizes = np.tile(size[first:last], len(endpoints))
            result.append(
                RoutedRound(
                    sender=(base + sender[first:last]).ravel(),
                    receiver=(base + receiver[first:last]).ravel(),
                    size=sizes,
                    count=round_.count,
                    flows=_without_bytes(routes, row, sizes),
                    latency=routes.latency[row] + self._latency,
                )
            )
        return result


def _endpoints(router: Router, groups: Sequence[Sequence[int]]) -> Integers:
    sizes = {len(group) for group in groups}
    if len(sizes) != 1:
        raise GraphError(f"groups of {sorted(sizes)} ranks; all groups must be of one size")
    endpoints = np.array(groups, np.int64)
    last = router.num_endpoints - 1
    if endpoints.size and not 0 <= endpoints.min() <= endpoints.max() <= last:
        raise GraphError(f"a group has endpoints beyond 0 … {last}")
    return endpoints


def _merged(rounds: Sequence[Round]) -> list[Round]:
    """Rounds with equal ones in a row as one, and without empty ones."""
    merged: list[Round] = []
    for round_ in rounds:
        if not len(round_.sender) or not round_.count:
            continue
        if merged and all(map(np.array_equal, merged[-1][:3], round_[:3])):
            count = merged[-1].count + round_.count
            merged[-1] = merged[-1]._replace(count=count)
        else:
            merged.append(round_)
    return merged


def _routes(
    router: Router, endpoints: Integers, sender: Integers, receiver: Integers, *, bundled: bool
) -> Routes:
    """Routes of all sends of the first group, then of the next."""
    switch = endpoints.shape[1]
    if max(sender.max(), receiver.max()) == switch:
        return tree_routes(router, endpoints, sender, receiver)
    ends = np.stack([endpoints[:, sender].ravel(), endpoints[:, receiver].ravel()], 1)
    return router.routes(ends, bundled=bundled)


def _without_bytes(routes: Routes, row: Integers, size: Floats) -> Flows:
    """Some routes as flows; those without bytes lose their links."""
    weight = np.ones(len(routes.latency))
    flows = Flows(routes.start, routes.link, routes.fraction, weight)
    if len(row) < len(weight):
        flows = subset(flows, row)
    if np.all(size > 0):
        return flows
    counts = np.diff(flows.start)
    keep = np.repeat(size > 0, counts)
    start = np.zeros(len(size) + 1, np.int64)
    np.cumsum(np.where(size > 0, counts, 0), out=start[1:])
    return Flows(start, flows.link[keep], flows.share[keep], flows.weight)


def _is_chained(rounds: Sequence[Round]) -> bool:
    """Whether each message has an end that took part in the round before."""
    for before, after in pairwise(rounds):
        ends = [participants.max() for participants in (*before[:2], *after[:2])]
        takes_part = np.zeros(max(ends) + 1, bool)
        takes_part[before.sender] = takes_part[before.receiver] = True
        if not np.all(takes_part[after.sender] | takes_part[after.receiver]):
            return False
    return True
