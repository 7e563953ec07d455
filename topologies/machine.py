"""The whole machine: equal nodes with devices inside, joined by a network.

Endpoints are devices, numbered node by node. Links are numbered too: first those of
the network, then those of node 0, of node 1 and so on. Between two nodes a message
goes from the device to its adapter, over the network from host to host, and from an
adapter to the device. A host's link in the network stands for all adapters of the node
together; each adapter's own rate limits its link inside the node.

Where the hosts of a network are devices themselves (rails), a `Wiring` alone is the
machine.

Limits: which adapter a message leaves by does not depend on where it goes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.arrays import Floats, Integers, expand, sums
from rehearsal.topologies.graphs.figures import Figures, figures
from rehearsal.topologies.graphs.network import GraphError, wired
from rehearsal.topologies.graphs.nodes import Node, adapter_shares, node_routes
from rehearsal.topologies.graphs.routes import Routes, stacked
from rehearsal.topologies.graphs.wiring import Wiring


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Machine:
    """Nodes with devices inside, joined by a network.

    Fields:
        wiring: the network between nodes; its host k is node k.
        node: what is inside each node.
        num_nodes: in use, the first hosts of the wiring; 0 for all [1].
        bandwidth: of every link [B/s].
        representative: for each link, the one that represents its bundle.

    Raises:
        GraphError: the wiring has fewer hosts, or several nodes have no adapter.
    """

    wiring: Wiring
    node: Node
    num_nodes: int = 0
    bandwidth: Floats = field(init=False)
    representative: Integers = field(init=False, repr=False)
    # Inside a node: between all its ends, then from each device out, then to it in.
    _inside: Routes = field(init=False)

    def __post_init__(self) -> None:
        """Find the ways inside a node, once for all nodes."""
        hosts = self.wiring.num_endpoints
        num_nodes = self.num_nodes or hosts
        if not 1 <= num_nodes <= hosts:
            raise GraphError(f"{num_nodes} nodes cannot be placed on {hosts} hosts")
        if num_nodes > 1 and not self.node.num_adapters:
            raise GraphError(f"{num_nodes} nodes have no NICs; each needs at least one")
        inside = node_routes(self.node)
        shares = adapter_shares(self.node, inside)
        ways = [_by_adapter(self.node, inside, shares, outwards=o) for o in (True, False)]
        bandwidth = self._bandwidths(num_nodes)
        inner = np.arange(self.wiring.network.num_links, len(bandwidth))
        derived = {
            "num_nodes": num_nodes,
            "bandwidth": bandwidth,
            "representative": np.append(self.wiring.representative, inner),
            "_inside": stacked([inside, *ways]),
        }
        for name, value in derived.items():
            object.__setattr__(self, name, value)

    def _bandwidths(self, num_nodes: int) -> Floats:
        inner = np.tile(self.node.network.bandwidth, num_nodes)
        bandwidth = np.concatenate([self.wiring.bandwidth, inner])
        bandwidth.flags.writeable = False
        return bandwidth

    @property
    def num_endpoints(self) -> int:
        """Devices of all nodes [1]."""
        return self.num_nodes * self.node.num_devices

    @property
    def figures(self) -> Figures:
        """Figures of the network between the nodes, without its failed links."""
        return figures(self.wiring.network, self.wiring.failed)

    def link_name(self, link: int) -> str:
        """`from → to`, with the number of the node for links inside one."""
        outer = self.wiring.network.num_links
        if link < outer:
            return self.wiring.link_name(link)
        node, inner = divmod(link - outer, self.node.network.num_links)
        return f"node {node}: {self.node.network.link_name(inner)}"

    def describe(self) -> str:
        """One line on the nodes and one on the network between them."""
        node = self.node
        many = "s" * (node.num_adapters != 1)
        inside = f"{node.network.name} devices, {node.num_adapters} NIC{many}"
        nodes = f"{self.num_nodes} node{'s' * (self.num_nodes != 1)} of a {inside}"
        return f"{nodes}\n{self.wiring.describe()}"

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Routes of some pairs of devices; links ascend in each pair.

        Args:
            pairs: rows of sender and receiver.
            bundled: list only the links that represent bundles.

        Raises:
            CutError: failed links separate the nodes of some pair.
            GraphError: there is no such device.
        """
        ends = np.asarray(pairs, np.int64).reshape(-1, 2)
        if ends.size and not 0 <= ends.min() <= ends.max() < self.num_endpoints:
            raise GraphError(f"device indices are 0 to {self.num_endpoints - 1}")
        node, device = np.divmod(ends, self.node.num_devices)
        devices, size = self.node.num_devices, self.node.network.num_hosts
        hosts, host_pair = _distinct(node, self.wiring.num_endpoints)
        between = self.wiring.routes(hosts, bundled=bundled)
        # Three stretches for each pair: the network, the lower node, the higher node.
        rows, first = np.zeros((2, len(ends), 3), np.int64)
        rows[:, 0] = len(self._inside.latency) + host_pair
        rows[:, 1:] = size * size + device + (0, devices)
        first[:, 1:] = self.wiring.network.num_links + node * self.node.network.num_links
        falls, near = node[:, 0] > node[:, 1], node[:, 0] == node[:, 1]
        for column in (rows, first):
            column[falls, 1:] = column[falls, :0:-1]
        rows[near, 1] = device[near, 0] * size + device[near, 1]
        rows[near, 2] = 0  # from device 0 to itself: no link
        parts = stacked([self._inside, between]).rows(rows.ravel())
        link = parts.link + np.repeat(first.ravel(), np.diff(parts.start))
        delay = parts.latency.reshape(-1, 3)
        latency = delay[:, 0] + (delay[:, 1] + delay[:, 2])
        return Routes(parts.start[::3], link, parts.fraction, latency)


def _distinct(ends: Integers, base: int) -> tuple[Integers, Integers]:
    """Each pair once, and which of these every row is."""
    key, which = np.unique(ends[:, 0] * base + ends[:, 1], return_inverse=True)
    return np.stack(np.divmod(key, base), 1), which


def _by_adapter(node: Node, inside: Routes, shares: Floats, *, outwards: bool) -> Routes:
    """Way of each device to its adapters, or back from them."""
    size, devices = node.network.num_hosts, node.num_devices
    device, adapter = np.nonzero(shares)
    share = shares[device, adapter]
    end = devices + adapter
    row = device * size + end if outwards else end * size + device
    of, place = expand(inside.start, row)
    num_links = max(node.network.num_links, 1)
    key = device[of] * num_links + inside.link[place]
    used, inverse = np.unique(key, return_inverse=True)
    fraction = sums(inverse, share[of] * inside.fraction[place], len(used))
    start = np.searchsorted(used, np.arange(devices + 1) * num_links)
    latency = sums(device, share * inside.latency[row], devices)
    return Routes(start, used % num_links, fraction, latency)


@cache
def alone() -> Wiring:
    """Network of a machine of one node: a host without links."""
    return Wiring(network=wired("one node", 1, []))
