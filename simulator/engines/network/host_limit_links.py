"""Bandwidth limits of a node that hold for any number of links: TCP and PCIe.

Each limit adds two virtual links per node, GPU or cable, one per direction, numbered after the
graph's links. Messages cross them at the sender and at the receiver, and those of cables also at
each host that forwards. Physical links keep their rates, so oversubscription and cross traffic
still act on them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import inf
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.network import Network
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, segment_sum
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.units import BytesPerSecond


class HostLimits(NamedTuple):
    """The bandwidth limits that a node's host imposes; infinite if its links are slower.

    Fields:
        total: Limit for all messages that the node's own processes send or receive.
        several_gpus: Limit for messages in which several GPUs of the node take part.
        each_gpu: Limit for each GPU in a group that leaves the node, also towards its neighbours.
        all_cables: Limit for all bytes on the cables of a host that has several, which include
            forwarded messages and cross traffic.
        each_cable, each_shared_cable: As `total` and `several_gpus`, for each of those cables.
        network: The graph of those cables, whose links the router numbers first.
    """

    endpoints_per_node: int = 1
    total: BytesPerSecond = inf
    several_gpus: BytesPerSecond = inf
    each_gpu: BytesPerSecond = inf
    all_cables: BytesPerSecond = inf
    each_cable: BytesPerSecond = inf
    each_shared_cable: BytesPerSecond = inf
    network: Network | None = None

    @lru_cache(maxsize=8)  # noqa: B019 - routes are cached by the identity of the router
    def apply_to(
        self, router: Router, *, one_process: bool = False, within_node: bool = False
    ) -> Router:
        """Return a router that enforces the limits; its links are the same for all options.

        Args:
            one_process: Whether one process sends for the whole node.
            within_node: Whether the groups that send each stay within a node.
        """
        router = self.apply_to_cross_traffic(router, len(router.bandwidth))
        for rate, applies in ((self.each_cable, True), (self.each_shared_cable, not one_process)):
            if self.network and rate < inf:
                router = _limit_each_cable(router, rate, self.network, applies=applies)
        for rate, block_size, applies in (
            (self.total, self.endpoints_per_node, True),
            (self.several_gpus, self.endpoints_per_node, not one_process),
            (self.each_gpu, 1, not within_node),
        ):
            if rate < inf:
                router = _LimitedRouter(router, rate, block_size, applies)
        return router

    def apply_to_cross_traffic(self, router: Router, num_physical_links: int) -> Router:
        """Return a router that enforces only `all_cables`, which holds for other programs too.

        Args:
            router: The whole graph, or only its network between nodes.
            num_physical_links: The links of the whole graph.
        """
        if self.network is None or self.all_cables == inf:
            return router
        network = self.network
        hosts = find_limited_hosts(self.network, self.all_cables)
        outbound, inbound = np.full((2, network.num_nodes), -1)
        outbound[hosts], inbound[hosts] = np.arange(2 * len(hosts)).reshape(2, -1)
        limits_by_link = np.c_[outbound[network.source], inbound[network.target]]
        names = [f"all cables of {network.labels[host]}" for host in hosts] * 2
        return _CableRouter(router, self.all_cables, names, limits_by_link, num_physical_links)


NO_LIMITS = HostLimits()


def find_limited_hosts(network: Network, rate: BytesPerSecond) -> IntArray:
    """Return the hosts that have several cables, which together carry more than `rate`."""
    num_cables, bandwidth = (
        np.bincount(network.source, weights, network.num_nodes)[: network.num_hosts]
        for weights in (None, network.bandwidth)
    )
    return np.flatnonzero((num_cables > 1) & (bandwidth > rate))


def _limit_each_cable(
    router: Router, rate: BytesPerSecond, network: Network, *, applies: bool
) -> Router:
    """Return a router that holds each direction of the hosts' cables to `rate`."""
    links = np.flatnonzero(np.minimum(network.source, network.target) < network.num_hosts)
    limits_by_link = np.full((network.num_links, 1), -1)
    if applies:
        limits_by_link[links, 0] = range(len(links))
    names = [f"NICs of {network.link_name(link)}" for link in links.tolist()]
    return _CableRouter(router, rate, names, limits_by_link, len(router.bandwidth))


@dataclass(frozen=True, eq=False)
class _CableRouter:
    """A router in which the bytes on some cables also cross virtual links of one rate.

    Fields:
        names: The name of each virtual link.
        limits_by_link: For each link between nodes, the indices of its virtual links, or -1.
        first_link: The number of the first virtual link.
    """

    graph: Router
    rate: BytesPerSecond
    names: Sequence[str]
    limits_by_link: IntArray
    first_link: int

    @property
    def num_endpoints(self) -> int:
        return self.graph.num_endpoints

    @cached_property
    def bandwidth(self) -> FloatArray:
        return np.append(self.graph.bandwidth, np.full(len(self.names), self.rate))

    @cached_property
    def representative(self) -> IntArray:
        return np.append(self.graph.representative, self.first_link + np.arange(len(self.names)))

    @cached_property
    def _virtual_links(self) -> IntArray:
        """For each link of the graph, the numbers of its virtual links, or -1."""
        limits = self.limits_by_link
        links = np.full((self.first_link, limits.shape[1]), -1)
        links[: len(limits)] = np.where(limits < 0, -1, self.first_link + limits)
        return links

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        routes = self.graph.routes(pairs, bundled=bundled)
        num_pairs = len(routes.latency)
        num_links = self.first_link + len(self.names)
        virtual_links = self._virtual_links[routes.link]
        hop, end = np.nonzero(virtual_links >= 0)
        pair = np.repeat(np.arange(num_pairs), np.diff(routes.offsets))[hop]
        # A route that splits over several paths may use several cables of one host.
        ids, inverse = np.unique(pair * num_links + virtual_links[hop, end], return_inverse=True)
        pair, link = np.divmod(ids, num_links)
        fraction = segment_sum(inverse, routes.fraction[hop], len(ids))
        insert_at = routes.offsets[1:][pair]
        return Routes(
            routes.offsets + np.searchsorted(pair, np.arange(num_pairs + 1)),
            np.insert(routes.link, insert_at, link),
            np.insert(routes.fraction, insert_at, fraction),
            routes.latency,
        )

    def describe(self) -> str:
        return self.graph.describe()

    def link_name(self, link: int) -> str:
        if link < self.first_link:
            return self.graph.link_name(link)
        return self.names[link - self.first_link]


@dataclass(frozen=True, eq=False)
class _LimitedRouter:
    """A router that limits what each block of consecutive endpoints sends and receives.

    Fields:
        applies: Whether routes cross the virtual links. If not, they only keep their numbers.
    """

    graph: Router
    rate: BytesPerSecond
    block_size: int
    applies: bool

    @property
    def num_endpoints(self) -> int:
        return self.graph.num_endpoints

    @property
    def _num_blocks(self) -> int:
        return -(-self.num_endpoints // self.block_size)

    @cached_property
    def bandwidth(self) -> FloatArray:
        return np.append(self.graph.bandwidth, np.full(2 * self._num_blocks, self.rate))

    @cached_property
    def representative(self) -> IntArray:
        virtual_links = np.arange(len(self.graph.bandwidth), len(self.bandwidth))
        return np.append(self.graph.representative, virtual_links)

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        routes = self.graph.routes(pairs, bundled=bundled)
        if not self.applies:
            return routes
        blocks = np.asarray(pairs, np.int64).reshape(-1, 2) // self.block_size
        leaves_block = blocks[:, 0] != blocks[:, 1]
        virtual_links = len(self.graph.bandwidth) + blocks[leaves_block] + (0, self._num_blocks)
        insert_at = np.repeat(routes.offsets[1:][leaves_block], 2)
        return Routes(
            routes.offsets + 2 * np.append(0, np.cumsum(leaves_block)),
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
        return f"host of endpoint {virtual_index % self._num_blocks * self.block_size}"
