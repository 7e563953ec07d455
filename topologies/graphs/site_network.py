"""Identical networks at several sites, with one wide-area cable between every two sites.

Each site has a gateway. A message to another site climbs to the top tier of its own network,
crosses the cable between the two gateways, and descends to its receiver.

Limits: the links between a network and its gateway never limit. In a network without tiers, such as
a torus or rails, a message to another site uses only the cables of its two hosts.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
from numpy.typing import ArrayLike
from typing_extensions import override

from rehearsal.topologies.graphs.network import CableArray, GraphError, Network, build_network
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, IntArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.routing import Routes
from rehearsal.topologies.units import BytesPerSecond, Seconds, format_quantity


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class SiteNetwork(RoutedNetwork):
    """Copies of one routed network, joined by wide-area cables.

    The links of site 0 are numbered first, then those of site 1 and so on, then the wide-area ones.

    Fields:
        site: The network of each site.
        site_of_host, local_host: For each host, its site and its index in `site`.
        hosts_per_node: More than 1 if the hosts are GPUs, as on rails.
        wide_area_links: The link from each site (row) to each other site (column).
    """

    site: RoutedNetwork
    site_of_host: IntArray = field(repr=False)
    local_host: IntArray = field(repr=False)
    hosts_per_node: int
    wide_area_links: IntArray = field(repr=False)

    @override
    def __post_init__(self) -> None:
        """Repeat the bundles of equally loaded links for every site."""
        representative = np.arange(self.network.num_links)
        first_links = self.first_link(np.arange(self.num_sites))[:, None]
        site_links = (first_links + self.site.representative).ravel()
        representative[: len(site_links)] = site_links
        object.__setattr__(self, "representative", representative)

    @property
    def num_sites(self) -> int:
        """The number of sites."""
        return len(self.wide_area_links)

    @property
    def between_sites(self) -> slice:
        """The indices of the wide-area links; those among the first k sites come first."""
        return slice(self.num_sites * self.site.network.num_links, self.network.num_links)

    @property
    @override
    def needs_route_per_pair(self) -> bool:
        """Always true: the graph has no links that lead to the gateways."""
        return True

    def first_link(self, sites: IntArray) -> IntArray:
        """Return the index of each site's first link."""
        return sites * self.site.network.num_links

    @override
    def describe(self) -> str:
        """Return a summary of one site's topology, and the rate between sites."""
        rate = format_quantity(float(self.bandwidth[-1]), "B/s")
        return f"{self.num_sites} sites, {rate} between any two, each a {self.site.describe()}"

    @override
    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return the routes of host pairs. See `RoutedNetwork.routes`."""
        endpoints = np.asarray(pairs, np.int64).reshape(-1, 2)
        if endpoints.size and not 0 <= endpoints.min() <= endpoints.max() < self.num_endpoints:
            raise GraphError(f"host indices are 0 to {self.num_endpoints - 1}")
        sites, hosts = self.site_of_host[endpoints], self.local_host[endpoints]
        is_remote = sites[:, 0] != sites[:, 1]
        local, remote = np.flatnonzero(~is_remote), np.flatnonzero(is_remote)
        # The way to and from a gateway is half of a route to and from the far end of the site.
        sender, receiver = hosts[remote].T
        leg_ends = [
            hosts[local],
            np.stack([sender, self._opposite_host(sender)], 1),
            np.stack([self._opposite_host(receiver), receiver], 1),
        ]
        legs = self.site.routes(np.concatenate(leg_ends), bundled=bundled)
        leg_pair = np.concatenate([local, remote, remote])
        leg_site = np.concatenate([sites[local, 0], sites[remote, 0], sites[remote, 1]])
        leg_host = np.concatenate([hosts[local, 0], sender, receiver])
        direction = np.repeat([0, 1, -1], list(map(len, leg_ends)))
        leg = np.repeat(np.arange(len(leg_pair)), np.diff(legs.offsets))
        is_used = self._is_on_leg(legs.link, leg_host[leg], direction[leg])
        leg = leg[is_used]
        wide_area_link = self.wide_area_links[sites[remote, 0], sites[remote, 1]]
        pair = np.append(leg_pair[leg], remote)
        link = np.append(legs.link[is_used] + self.first_link(leg_site[leg]), wide_area_link)
        fraction = np.append(legs.fraction[is_used], np.ones(len(remote)))
        latency = np.zeros(len(endpoints))
        latency[local] = legs.latency[: len(local)]
        is_wide_area = is_remote[pair]
        hop_latency = self.network.latency[link[is_wide_area]] * fraction[is_wide_area]
        np.add.at(latency, pair[is_wide_area], hop_latency)
        order = np.argsort(pair * self.network.num_links + link, kind="stable")
        offsets = np.searchsorted(pair[order], np.arange(len(endpoints) + 1))
        return Routes(offsets, link[order], fraction[order], latency)

    def _opposite_host(self, hosts: IntArray) -> IntArray:
        """Return the host that is half of the site's nodes further on."""
        num_hosts = self.site.num_endpoints
        return (hosts + num_hosts // self.hosts_per_node // 2 * self.hosts_per_node) % num_hosts

    def _is_on_leg(self, link: IntArray, host: IntArray, direction: IntArray) -> BoolArray:
        """Return which links lead from `host` to the gateway (direction 1) or back (-1).

        Direction 0 is a route within a site, which keeps all its links.
        """
        network = self.site.network
        source, target = network.source[link], network.target[link]
        if network.levels:
            levels = np.array(network.levels)
            return np.asarray(direction * (levels[target] - levels[source]) >= 0)
        return np.asarray((direction == 0) | (np.where(direction > 0, source, target) == host))


def connect_sites(  # noqa: PLR0913 - the sites, their cable and the order of their nodes
    site: RoutedNetwork,
    num_sites: int,
    *,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    nodes_per_site: int,
    nodes_per_block: int,
    hosts_per_node: int = 1,
) -> SiteNetwork:
    """Join copies of a network with one cable between every two.

    Args:
        nodes_per_site: The nodes that the job uses at each site.
        nodes_per_block: Blocks of this many consecutive nodes go to the sites in turn. The nodes
            that the job does not use follow, and go to the sites one by one.
    """
    inner = site.network
    host = np.arange(inner.num_hosts)
    is_used = host < nodes_per_site * hosts_per_node
    block_size = np.where(is_used, nodes_per_block, 1) * hosts_per_node
    sites = np.arange(num_sites)[:, None]
    hosts = (host // block_size * num_sites + sites) * block_size + host % block_size
    switches = hosts.size + sites * inner.num_switches + np.arange(inner.num_switches)
    vertices = np.hstack([hosts, switches])
    second, first = np.tril_indices(num_sites, -1)
    cables = [
        CableArray(
            vertices[:, inner.source[::2]],
            vertices[:, inner.target[::2]],
            inner.bandwidth[::2],
            inner.latency[::2],
        ),
        CableArray(vertices.size + first, vertices.size + second, bandwidth, latency),
    ]
    wide_area_links = np.zeros((num_sites, num_sites), np.int64)
    wide_area_links[first, second] = num_sites * inner.num_links + 2 * np.arange(len(first))
    wide_area_links[second, first] = wide_area_links[first, second] + 1
    site_of_host, local_host = np.divmod(np.argsort(hosts.ravel()), inner.num_hosts)
    network = build_network(
        f"{num_sites} sites of a {inner.name}",
        hosts.size,
        cables,
        num_switches=switches.size + num_sites,
        labels=_list_labels(inner, num_sites, hosts_per_node),
    )
    return SiteNetwork(
        network=network,
        paths=site.paths,
        spread=site.spread,
        seed=site.seed,
        failed=tuple(
            index * inner.num_links + link for index in range(num_sites) for link in site.failed
        ),
        site=site,
        site_of_host=site_of_host,
        local_host=local_host,
        hosts_per_node=hosts_per_node,
        wide_area_links=wide_area_links,
    )


def _list_labels(inner: Network, num_sites: int, hosts_per_node: int) -> list[str]:
    """Name all hosts by their node index, then each site's switches, then the gateways."""
    hosts = (divmod(host, hosts_per_node) for host in range(num_sites * inner.num_hosts))
    sites = [f"site {index}" for index in range(num_sites)]
    return [
        *(f"host {node}" + f".{gpu}" * (hosts_per_node > 1) for node, gpu in hosts),
        *(f"{site} {label}" for site in sites for label in inner.labels[inner.num_hosts :]),
        *sites,
    ]
