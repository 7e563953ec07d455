"""Limits of a node that hold however many cables it has: TCP copies and PCIe slots.

Each limit is a pair of further links per node, one for each direction, numbered after
those of the graph. Messages cross them at the sending and the receiving node. Cables
keep their own rates, so that oversubscription and cross traffic act on those.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import inf
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.arrays import Floats, Integers
from rehearsal.topologies.graphs.routes import Routes
from rehearsal.topologies.units import BytesPerSecond


class HostLimits(NamedTuple):
    """What a node sends, or receives, at most; infinite where cables bind first.

    Fields:
        per_node: endpoints of the graph that are one node [1].
        total: of all messages [B/s].
        collectives: of the messages of collectives [B/s].
    """

    per_node: int = 1
    total: BytesPerSecond = inf
    collectives: BytesPerSecond = inf

    def on(self, router: Router, *, is_collective: bool = False) -> Router:
        """A graph with these limits, for collectives or for other messages."""
        if self.total == self.collectives == inf:
            return router
        return _limited(router, self, is_collective)


NO_LIMITS = HostLimits()


@dataclass(frozen=True, eq=False)
class _Limited:
    """A router with the links of `HostLimits`."""

    graph: Router
    limits: HostLimits
    is_collective: bool

    @property
    def num_endpoints(self) -> int:
        return self.graph.num_endpoints

    @property
    def _num_nodes(self) -> int:
        return -(-self.num_endpoints // self.limits.per_node)

    @property
    def _rates(self) -> list[BytesPerSecond]:
        limits = self.limits
        return [rate for rate in (limits.total, limits.collectives) if rate < inf]

    @cached_property
    def bandwidth(self) -> Floats:
        return np.append(self.graph.bandwidth, np.repeat(self._rates, 2 * self._num_nodes))

    @cached_property
    def representative(self) -> Integers:
        added = np.arange(len(self.graph.bandwidth), len(self.bandwidth))
        return np.append(self.graph.representative, added)

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        routes = self.graph.routes(pairs, bundled=bundled)
        nodes = np.asarray(pairs, np.int64).reshape(-1, 2) // self.limits.per_node
        count = len(self._rates) if self.is_collective else self.limits.total < inf
        is_apart = nodes[:, 0] != nodes[:, 1]
        blocks = self._num_nodes * np.arange(2 * count)
        added = len(self.graph.bandwidth) + blocks + np.tile(nodes[is_apart], int(count))
        places = np.repeat(routes.start[1:][is_apart], len(blocks))
        return Routes(
            routes.start + len(blocks) * np.append(0, np.cumsum(is_apart)),
            np.insert(routes.link, places, added.ravel()),
            np.insert(routes.fraction, places, 1.0),
            routes.latency,
        )

    def describe(self) -> str:
        return self.graph.describe()

    def link_name(self, link: int) -> str:
        added = link - len(self.graph.bandwidth)
        if added < 0:
            return self.graph.link_name(link)
        return f"host of node {added % self._num_nodes}"


_limited = lru_cache(maxsize=4)(_Limited)  # all traffic shares its arrays
