"""Bandwidth limits of a node that hold for any number of links: TCP and PCIe.

Each limit adds two virtual links per node, one per direction, numbered after the graph's links.
Messages cross them at the sending and the receiving node. Physical links keep their rates, so
oversubscription and cross traffic still act on them.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from math import inf
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.routing import Routes
from rehearsal.topologies.units import BytesPerSecond


class HostLimits(NamedTuple):
    """The bandwidth limits that a node's host imposes; infinite if its links are slower.

    Fields:
        total: Limit for all messages.
        several_gpus: Limit for messages in which several GPUs of the node take part.
    """

    endpoints_per_node: int = 1
    total: BytesPerSecond = inf
    several_gpus: BytesPerSecond = inf

    def apply_to(self, router: Router, *, one_process: bool = False) -> Router:
        """Return a router that enforces the limits for one process per node, or for several."""
        if self.total == self.several_gpus == inf:
            return router
        return _HostLimitedRouter(router, self, one_process)


NO_LIMITS = HostLimits()


@dataclass(frozen=True, eq=False)
class _HostLimitedRouter:
    """A router that adds virtual links to enforce each host's bandwidth limits."""

    graph: Router
    limits: HostLimits
    one_process: bool

    @property
    def num_endpoints(self) -> int:
        return self.graph.num_endpoints

    @property
    def _num_nodes(self) -> int:
        return -(-self.num_endpoints // self.limits.endpoints_per_node)

    @property
    def _rates(self) -> list[BytesPerSecond]:
        return [rate for rate in (self.limits.total, self.limits.several_gpus) if rate < inf]

    @cached_property
    def bandwidth(self) -> FloatArray:
        return np.append(self.graph.bandwidth, np.repeat(self._rates, 2 * self._num_nodes))

    @cached_property
    def representative(self) -> IntArray:
        virtual_links = np.arange(len(self.graph.bandwidth), len(self.bandwidth))
        return np.append(self.graph.representative, virtual_links)

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        routes = self.graph.routes(pairs, bundled=bundled)
        nodes = np.asarray(pairs, np.int64).reshape(-1, 2) // self.limits.endpoints_per_node
        # The total limit comes first in `_rates`, and is the only one for a single process.
        num_limits = self.limits.total < inf if self.one_process else len(self._rates)
        is_inter_node = nodes[:, 0] != nodes[:, 1]
        link_offsets = self._num_nodes * np.arange(2 * num_limits)
        end_nodes = np.tile(nodes[is_inter_node], int(num_limits))
        virtual_links = len(self.graph.bandwidth) + link_offsets + end_nodes
        insert_at = np.repeat(routes.offsets[1:][is_inter_node], len(link_offsets))
        return Routes(
            routes.offsets + len(link_offsets) * np.append(0, np.cumsum(is_inter_node)),
            np.insert(routes.link, insert_at, virtual_links.ravel()),
            np.insert(routes.fraction, insert_at, 1.0),
            routes.latency,
        )

    def describe(self) -> str:
        return self.graph.describe()

    def link_name(self, link: int) -> str:
        virtual_index = link - len(self.graph.bandwidth)
        if virtual_index < 0:
            return self.graph.link_name(link)
        return f"host of node {virtual_index % self._num_nodes}"
