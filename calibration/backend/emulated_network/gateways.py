"""Add the gateways and cables that packets need between sites, or between workers with uplinks.

A prediction leaves out the links that never limit. The added cables follow the predicted ones, so
every predicted link keeps its index.

At a site without tiers, such as a ring, a message to another site is predicted to use one cable of
each of its two hosts. The nodes at the other ends of those cables then reach the gateways.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np
from numpy.typing import ArrayLike
from typing_extensions import override

from rehearsal.topologies.graphs.network import CableArray, Network, build_network
from rehearsal.topologies.graphs.ragged_arrays import IntArray
from rehearsal.topologies.graphs.route_table import Routes, concat_routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.site_network import SiteNetwork
from rehearsal.units import BytesPerSecond, Seconds

_SPARE_CAPACITY = 10  # of a cable that must not limit, over the links that it leads to


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class GatewayNetwork(RoutedNetwork):
    """Hosts behind one gateway use the routes of `local`, and the others a shortest path."""

    local: RoutedNetwork
    gateway_of_host: IntArray

    @override
    def routes(
        self, pairs: ArrayLike, *, bundled: bool = False, flows: IntArray | None = None
    ) -> Routes:
        """Return the routes of host pairs. See `RoutedNetwork.routes`."""
        endpoints = np.asarray(pairs, np.int64).reshape(-1, 2)
        is_remote = np.not_equal(*self.gateway_of_host[endpoints].T)
        remote_routes = RoutedNetwork.routes(self, endpoints[is_remote])
        routes = concat_routes([self.local.routes(endpoints[~is_remote]), remote_routes])
        return routes.select(np.argsort(np.argsort(is_remote, kind="stable")))


class FlatSites(GatewayNetwork):
    """Sites without tiers, at which every node has a cable to the gateway."""

    @override
    def routes(
        self, pairs: ArrayLike, *, bundled: bool = False, flows: IntArray | None = None
    ) -> Routes:
        """Return the predicted routes, joined up by the cables to and from the gateways."""
        network = self.network
        predicted = self.local.routes(pairs)
        ends = list(zip(network.source.tolist(), network.target.tolist(), strict=True))
        paths = []
        for index, (sender, receiver) in enumerate(np.reshape(pairs, (-1, 2)).tolist()):
            links = predicted.for_pair(index)[0].tolist()
            if self.gateway_of_host[sender] != self.gateway_of_host[receiver]:
                out_gateway, in_gateway = ends[links[-1]]  # wide-area links are numbered last
                first = next((ends[link][1] for link in links if ends[link][0] == sender), sender)
                last = next(
                    (ends[link][0] for link in links if ends[link][1] == receiver), receiver
                )
                links += ends.index((first, out_gateway)), ends.index((in_gateway, last))
            paths.append(sorted(links))
        offsets = np.cumsum([0, *map(len, paths)])
        link = np.fromiter(chain(*paths), np.int64)
        return Routes(offsets, link, np.ones(len(link)), predicted.latency)


def connect_gateways(sites: SiteNetwork) -> GatewayNetwork:
    """Connect each site's top tier, or all its nodes if it has no tiers, to its gateway."""
    network = sites.network
    num_sites = len(sites.sites)
    first_switch = network.num_hosts
    first_gateway = network.num_nodes - num_sites
    rate = _SPARE_CAPACITY * (num_sites - 1) * network.bandwidth[sites.between_sites].max()
    cables = []
    for index, site in enumerate(site.network for site in sites.sites):
        hosts = np.flatnonzero(sites.site_of_host == index)
        nodes = np.append(hosts, first_switch + np.arange(site.num_switches))
        if site.levels:
            nodes = nodes[np.equal(site.levels, max(site.levels))]
        cables.append(CableArray(nodes, first_gateway + index, rate, 0))
        first_switch += site.num_switches
    return (GatewayNetwork if sites.site.network.levels else FlatSites)(
        network=_extend(network, cables),
        spread="one",
        failed=sites.failed,
        local=sites,
        gateway_of_host=sites.site_of_host,
    )


def add_uplinks(
    local: RoutedNetwork, uplink_of_host: Sequence[int], bandwidth: BytesPerSecond, latency: Seconds
) -> GatewayNetwork:
    """Put the hosts behind uplinks to a common switch. `latency` is that of two uplinks."""
    network = local.network
    num_uplinks = max(uplink_of_host) + 1
    gateways = network.num_nodes + np.arange(num_uplinks)
    gateway_of_host = gateways[list(uplink_of_host)]
    cables = [
        CableArray(np.arange(network.num_hosts), gateway_of_host, _SPARE_CAPACITY * bandwidth, 0),
        CableArray(gateways, gateways[-1] + 1, bandwidth, latency / 2),
    ]
    labels = [*(f"gateway {index}" for index in range(num_uplinks)), "internet"]
    return GatewayNetwork(
        network=_extend(network, cables, labels),
        spread="one",
        failed=tuple(range(network.num_links)),  # for the routes between gateways
        local=local,
        gateway_of_host=gateway_of_host,
    )


def _extend(
    network: Network, cables: Sequence[CableArray], switches: Sequence[str] = ()
) -> Network:
    """Return a network with further cables and switches."""
    columns = network.source, network.target, network.bandwidth, network.latency
    return build_network(
        network.name,
        network.num_hosts,
        [CableArray(*(column[::2] for column in columns)), *cables],
        num_switches=network.num_switches + len(switches),
        labels=[*network.labels, *switches],
    )
