"""Bandwidth limits of a node that hold for any number of links: TCP and PCIe.

Each limit adds two virtual links per node or GPU, one per direction, numbered after the graph's
links. Messages cross them at the sender and at the receiver. Physical links keep their rates, so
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
        each_gpu: Limit for each GPU in a group that leaves the node, also towards its neighbours.
    """

    endpoints_per_node: int = 1
    total: BytesPerSecond = inf
    several_gpus: BytesPerSecond = inf
    each_gpu: BytesPerSecond = inf

    def apply_to(
        self, router: Router, *, one_process: bool = False, within_node: bool = False
    ) -> Router:
        """Return a router that enforces the limits; its links are the same for all options.

        Args:
            one_process: Whether one process sends for the whole node.
            within_node: Whether the groups that send each stay within a node.
        """
        for rate, block_size, applies in (
            (self.total, self.endpoints_per_node, True),
            (self.several_gpus, self.endpoints_per_node, not one_process),
            (self.each_gpu, 1, not within_node),
        ):
            if rate < inf:
                router = _LimitedRouter(router, rate, block_size, applies)
        return router


NO_LIMITS = HostLimits()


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
