"""The NICs that a node really has. On a graph, each of its cables has `nics_per_node` of them."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.sections.cluster import ClusterSection

_ONE_CABLE_TOPOLOGIES = frozenset({"switch", "rail-optimized"})  # rails share the node's NICs


class NicCount(NamedTuple):
    """The NICs of a cluster's nodes, which differ if their cables do, as at a wheel's hub."""

    fewest_cables: int
    most_cables: int
    nics_per_cable: int

    @property
    def fewest(self) -> int:
        """NICs of the node with the fewest."""
        return self.fewest_cables * self.nics_per_cable

    @property
    def most(self) -> int:
        """NICs of the node with the most."""
        return self.most_cables * self.nics_per_cable


def count_node_nics(cluster: ClusterSection) -> NicCount | None:
    """Count the NICs of a valid cluster's nodes; None for a single node, which uses none."""
    network = cluster.network
    if network is None or cluster.nodes == 1:
        return None
    site = one_site(cluster)
    if network.topology in _ONE_CABLE_TOPOLOGIES or site.nodes == 1:
        return NicCount(1, 1, network.nics_per_node)
    from rehearsal.simulator.planning.network.inter_node_graph import list_host_cables  # noqa: PLC0415 - NumPy

    cables = list_host_cables(site, network)
    return NicCount(min(cables), max(cables), network.nics_per_node)


def format_count_range(fewest: int, most: int) -> str:
    """Format a count that may differ between nodes.

    >>> format_count_range(2, 2), format_count_range(3, 15)
    ('2', '3 to 15')
    """
    return f"{fewest:,}" if fewest == most else f"{fewest:,} to {most:,}"
