"""Networks at several sites, with one wide-area cable between every two sites.

Each site has a gateway. A message to another site climbs to the top tier of its own network,
crosses the cable between the two gateways, and descends to its receiver.

Limits: the links between a network and its gateway never limit. In a network without tiers, such as
a torus or rails, a message to another site uses only the cables of its two hosts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
from numpy.typing import ArrayLike
from typing_extensions import override

from rehearsal.topologies.graphs.network import CableArray, GraphError, Network, build_network
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, IntArray
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.units import BytesPerSecond, Seconds, format_quantity, parse_quantity

_MIN_SITE_LATENCY = parse_quantity("0.1 ms", "s")  # 20 km of fibre


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class SiteNetwork(RoutedNetwork):
    """The routed networks of several sites, joined by wide-area cables.

    The links of site 0 are numbered first, then those of site 1 and so on, then the wide-area ones.

    Fields:
        sites: The network of each site. Sites of the same size share one.
        first_links: The index of each site's first link, and then of the first wide-area link.
        site_of_host, local_host: For each host, its site and its index in that site's network.
        hosts_per_node: More than 1 if the hosts are GPUs, as on rails.
        wide_area_links: The link from each site (row) to each other site (column).
    """

    sites: tuple[RoutedNetwork, ...]
    first_links: IntArray = field(repr=False)
    site_of_host: IntArray = field(repr=False)
    local_host: IntArray = field(repr=False)
    hosts_per_node: int
    wide_area_links: IntArray = field(repr=False)

    @override
    def __post_init__(self) -> None:
        """Repeat the bundles of equally loaded links for every site."""
        representative = np.arange(self.network.num_links)
        for first_link, site in zip(self.first_links, self.sites, strict=False):
            representative[first_link:][: site.network.num_links] = first_link + site.representative
        object.__setattr__(self, "representative", representative)

    @override
    def with_routing(self, **changes: Any) -> Self:
        """Return the same links with other routing at every site."""
        changed = {site: site.with_routing(**changes) for site in set(self.sites)}
        return replace(self, sites=tuple(changed[site] for site in self.sites), **changes)

    @override
    def with_placement(self, hosts: Sequence[int]) -> SiteNetwork:
        """Return the network with renumbered endpoints. Each must stay at its site."""
        placed = RoutedNetwork.with_placement(self, hosts)
        assert isinstance(placed, SiteNetwork)
        return replace(placed, local_host=self.local_host[list(placed.hosts)])

    @property
    def site(self) -> RoutedNetwork:
        """The network of the largest site."""
        return max(self.sites, key=lambda site: site.num_endpoints)

    @property
    def between_sites(self) -> slice:
        """The indices of the wide-area links; those among the first k sites come first."""
        return slice(int(self.first_links[-1]), self.network.num_links)

    @property
    @override
    def needs_route_per_pair(self) -> bool:
        """Always true: the graph has no links that lead to the gateways."""
        return True

    @override
    def describe(self) -> str:
        """Return a summary of the sites' topologies, and the rate between sites."""
        rate = format_quantity(float(self.bandwidth[-1]), "B/s")
        networks = " or a ".join(site.describe() for site in dict.fromkeys(self.sites))
        return f"{len(self.sites)} sites, {rate} between any two, each a {networks}"

    @override
    def routes(
        self, pairs: ArrayLike, *, bundled: bool = False, flows: IntArray | None = None
    ) -> Routes:
        """Return the routes of host pairs. See `RoutedNetwork.routes`."""
        endpoints = np.asarray(pairs, np.int64).reshape(-1, 2)
        if endpoints.size and not 0 <= endpoints.min() <= endpoints.max() < self.num_endpoints:
            raise GraphError(f"host indices are 0 to {self.num_endpoints - 1}")
        sites = self.site_of_host[endpoints]
        hosts = self.local_host[endpoints]
        is_remote = sites[:, 0] != sites[:, 1]
        local = np.flatnonzero(~is_remote)
        remote = np.flatnonzero(is_remote)
        # The way to and from a gateway is half of a route to and from the far end of the site.
        leg_pair = np.concatenate([local, remote, remote])
        leg_site = np.concatenate([sites[local, 0], *sites[remote].T])
        leg_ends = np.concatenate([hosts[local], hosts[remote].T.reshape(-1, 1).repeat(2, 1)])
        direction = np.repeat([0, 1, -1], [len(local), len(remote), len(remote)])
        wide_area_link = self.wide_area_links[sites[remote, 0], sites[remote, 1]]
        hops = [(remote, wide_area_link, np.ones(len(remote)))]
        latency = np.zeros(len(endpoints))
        for site in dict.fromkeys(self.sites):
            legs = np.flatnonzero(np.array([other is site for other in self.sites])[leg_site])
            leg_flows = None if flows is None else flows[leg_pair[legs]]
            routes, is_used = self._route_legs(
                site, leg_ends[legs], direction[legs], leg_flows, bundled=bundled
            )
            leg = np.repeat(legs, np.diff(routes.offsets))[is_used]
            link = routes.link[is_used] + self.first_links[leg_site[leg]]
            hops.append((leg_pair[leg], link, routes.fraction[is_used]))
            latency[leg_pair[legs]] = np.where(direction[legs] == 0, routes.latency, 0.0)
        pair, link, fraction = map(np.concatenate, zip(*hops, strict=True))
        is_wide_area = is_remote[pair]
        hop_latency = self.network.latency[link[is_wide_area]] * fraction[is_wide_area]
        np.add.at(latency, pair[is_wide_area], hop_latency)
        order = np.argsort(pair * self.network.num_links + link, kind="stable")
        offsets = np.searchsorted(pair[order], np.arange(len(endpoints) + 1))
        return Routes(offsets, link[order], fraction[order], latency)

    def _route_legs(
        self,
        site: RoutedNetwork,
        ends: IntArray,
        direction: IntArray,
        flows: IntArray | None,
        *,
        bundled: bool,
    ) -> tuple[Routes, BoolArray]:
        """Return routes in a site's network, and which of their links the legs use.

        A leg leads from its host to the gateway (direction 1) or back (-1). Direction 0 is a route
        between two hosts of the site, which keeps all its links.
        """
        network = site.network
        num_hosts = site.num_endpoints
        half = num_hosts // self.hosts_per_node // 2 * self.hosts_per_node
        is_far_end = np.stack([direction < 0, direction > 0], 1)
        pairs = np.where(is_far_end, ends + half, ends) % num_hosts
        routes = site.routes(pairs, bundled=bundled, flows=flows)
        host, direction = np.repeat([ends[:, 0], direction], np.diff(routes.offsets), axis=1)
        source, target = network.source[routes.link], network.target[routes.link]
        if network.levels:
            levels = np.array(network.levels)
            return routes, direction * (levels[target] - levels[source]) >= 0
        return routes, (direction == 0) | (np.where(direction > 0, source, target) == host)


def connect_sites(
    sites: tuple[RoutedNetwork, ...],
    node_sites: tuple[int, ...],
    *,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    hosts_per_node: int = 1,
) -> SiteNetwork:
    """Join the networks of several sites with one cable between every two.

    Args:
        node_sites: The site of each of the job's nodes. The nodes that the job does not use follow,
            and go to the sites one by one.
    """
    networks = [site.network for site in sites]
    num_sites = len(sites)
    num_spare = [
        network.num_hosts // hosts_per_node - node_sites.count(index)
        for index, network in enumerate(networks)
    ]
    # Row r marks the sites with more than r spare nodes, so reading by rows deals them out in turn.
    _, spare_sites = np.nonzero(np.arange(max(num_spare))[:, None] < num_spare)
    site_of_host = np.append(node_sites, spare_sites).repeat(hosts_per_node)

    # Copy each site's cables. The vertices are all hosts, then each site's switches, then the
    # gateways. A cable is two consecutive links, so `[::2]` takes one of each.
    local_host = np.zeros_like(site_of_host)
    cables = []
    num_vertices = len(site_of_host)
    for index, inner in enumerate(networks):
        hosts = np.flatnonzero(site_of_host == index)
        local_host[hosts] = np.arange(len(hosts))
        vertices = np.append(hosts, num_vertices + np.arange(inner.num_switches))
        ends = vertices[inner.source[::2]], vertices[inner.target[::2]]
        cables.append(CableArray(*ends, inner.bandwidth[::2], inner.latency[::2]))
        num_vertices += inner.num_switches

    # Connect every two gateways. These links are numbered after those of all sites.
    second, first = np.tril_indices(num_sites, -1)
    cables.append(CableArray(num_vertices + first, num_vertices + second, bandwidth, latency))
    first_links = np.cumsum([0, *(inner.num_links for inner in networks)])
    wide_area_links = np.zeros((num_sites, num_sites), np.int64)
    wide_area_links[first, second] = first_links[-1] + 2 * np.arange(len(first))
    wide_area_links[second, first] = wide_area_links[first, second] + 1
    network = build_network(
        f"{num_sites} sites of a {networks[0].name}",
        len(site_of_host),
        cables,
        num_switches=num_vertices - len(site_of_host) + num_sites,
        labels=_list_labels(networks, hosts_per_node),
    )
    return SiteNetwork(
        network=network,
        paths=sites[0].paths,
        spread=sites[0].spread,
        seed=sites[0].seed,
        num_flows=sites[0].num_flows,
        failed=tuple(
            int(first_links[index]) + link
            for index, site in enumerate(sites)
            for link in site.failed
        ),
        sites=sites,
        first_links=first_links,
        site_of_host=site_of_host,
        local_host=local_host,
        hosts_per_node=hosts_per_node,
        wide_area_links=wide_area_links,
    )


def find_host_sites(network: Network) -> tuple[int, ...]:
    """Return the site of each host of a user's graph; empty if it has only one site.

    A cable between two switches joins sites if its latency exceeds that of every host's cable by
    `_MIN_SITE_LATENCY`. So do all of them if every switch has hosts and a cable to every other.
    """
    source = network.source
    target = network.target
    num_hosts = network.num_hosts
    is_wide_area = (source >= num_hosts) & (target >= num_hosts)
    if not is_wide_area.any():
        return ()
    num_switches = network.num_switches
    num_access = len(set(target[(source < num_hosts) & (target >= num_hosts)]))
    if num_access < num_switches or is_wide_area.sum() < num_switches * (num_switches - 1):
        is_wide_area &= network.latency >= network.latency[~is_wide_area].max() + _MIN_SITE_LATENCY
    # Every vertex takes the lowest index that it can reach within its site.
    lowest = np.arange(network.num_nodes)
    source, target = source[~is_wide_area], target[~is_wide_area]
    while (lowest[source] != lowest[target]).any():
        np.minimum.at(lowest, target, lowest[source])
    sites = np.unique(lowest[:num_hosts], return_inverse=True)[1]
    return tuple(sites.tolist()) if sites.any() else ()


def _list_labels(networks: Sequence[Network], hosts_per_node: int) -> list[str]:
    """Name all hosts by their node index, then each site's switches, then the gateways."""
    num_hosts = sum(network.num_hosts for network in networks)
    hosts = (divmod(host, hosts_per_node) for host in range(num_hosts))
    sites = {f"site {index}": network for index, network in enumerate(networks)}
    return [
        *(f"host {node}.{gpu}" if hosts_per_node > 1 else f"host {node}" for node, gpu in hosts),
        *(f"{site} {name}" for site, net in sites.items() for name in net.labels[net.num_hosts :]),
        *sites,
    ]
