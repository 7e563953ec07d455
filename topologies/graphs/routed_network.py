"""A network together with its routing policy and failed links."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.layouts import MultipathPolicy
from rehearsal.topologies.graphs.network import Network, PartitionError
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.routing import (
    PathPolicy,
    Routes,
    bundle_representatives,
    compute_routes,
    format_failed_links,
)
from rehearsal.topologies.graphs.topology_metrics import compute_metrics
from rehearsal.topologies.units import format_quantity


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RoutedNetwork:
    """A network with a routing policy. Its endpoints are the hosts.

    Fields:
        paths, spread, seed: See `compute_routes`.
        failed: Links that are down. A cut cable lists both directions.
        representative: For each link, the link that represents its bundle of equally loaded links.

    Raises:
        GraphError: The network does not support these paths or has no such links.
    """

    network: Network
    paths: PathPolicy = "shortest"
    spread: MultipathPolicy = "split"
    seed: int = 0
    failed: tuple[int, ...] = ()
    representative: IntArray = field(init=False, repr=False)

    def __post_init__(self) -> None:
        """Validate the routing options and find the link bundles."""
        # Routing no pairs only runs the argument checks.
        self.routes(())
        representative = bundle_representatives(self.network, self.spread, self.failed)
        object.__setattr__(self, "representative", representative)

    @property
    def num_endpoints(self) -> int:
        """The number of hosts."""
        return self.network.num_hosts

    @property
    def bandwidth(self) -> FloatArray:
        """Bandwidth of every link [B/s]."""
        return self.network.bandwidth

    def link_name(self, link: int) -> str:
        """Return `from → to`, using the labels of the link's end nodes."""
        return self.network.link_name(link)

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return the routes of host pairs.

        Args:
            pairs: Rows of (sender, receiver).
            bundled: List only the links that represent bundles.

        Raises:
            PartitionError: Failed links separate a pair.
        """
        return compute_routes(
            self.network,
            pairs,
            paths=self.paths,
            spread=self.spread,
            seed=self.seed,
            failed=self.failed,
            bundled=bundled,
        )

    def describe(self) -> str:
        """Return one line with the metrics and the number of failed cables."""
        text = summarize_network(self.network, self.failed)
        return f"{text}, {format_failed_links(self.failed)}" if self.failed else text


def default_path_policy(network: Network) -> PathPolicy:
    """Return the paths that real hardware with this topology uses.

    Grids route in dimension order and tiered networks up and down, since neither can deadlock. All
    other networks use shortest paths.
    """
    if network.shape:
        return "dimension-order"
    return "up-down" if network.levels else "shortest"


def summarize_network(network: Network, failed: Iterable[int] = ()) -> str:
    """Return one line with a network's name and metrics, excluding `failed` links."""
    if network.num_hosts < 2:
        return network.name
    try:
        metrics = compute_metrics(network, failed)
    except PartitionError:
        return f"{network.name}: partitioned, some hosts cannot reach each other"
    host_bandwidths = np.unique(network.bandwidth[network.source < network.num_hosts])
    bisection_text = format_quantity(metrics.bisection_bandwidth, "B/s")
    if len(host_bandwidths) == 1:
        num_links = metrics.bisection_bandwidth / float(host_bandwidths[0])
        bisection_text = f"{num_links:.4g} × {format_quantity(float(host_bandwidths[0]), 'B/s')}"
    if metrics.bisection_method.startswith("upper bound"):
        bisection_text = f"at most {bisection_text}"
    paths_text = f"diameter {metrics.diameter}, mean path {metrics.mean_path_length:.3g}"
    text = f"{network.name}: {paths_text}, bisection {bisection_text}"
    if metrics.oversubscription is None:
        return text
    return f"{text}, oversubscription {metrics.oversubscription:.3g}"
