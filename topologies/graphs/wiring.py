"""A network and how traffic is routed on it, as one thing that answers for routes."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.arrays import Floats, Integers
from rehearsal.topologies.graphs.figures import figures
from rehearsal.topologies.graphs.layouts import Spread
from rehearsal.topologies.graphs.network import CutError, Network
from rehearsal.topologies.graphs.routes import Paths, Routes, failed_cables, representatives, routes
from rehearsal.topologies.units import format_quantity


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Wiring:
    """A network with a choice of routes; its endpoints are the hosts.

    Fields:
        network: nodes and links; links that are slower than others are part of it.
        paths: that may be used; `usual_paths` names what such hardware does.
        spread: over these paths.
        seed: of the hash, where paths are hashed.
        failed: links that carry nothing; both numbers of a cable if it is cut.
        representative: for each link, the one that represents its bundle of links with
            equal loads.

    Raises:
        GraphError: the network has no such paths or links.
    """

    network: Network
    paths: Paths = "shortest"
    spread: Spread = "split"
    seed: int = 0
    failed: tuple[int, ...] = ()
    representative: Integers = field(init=False, repr=False)

    def __post_init__(self) -> None:
        """Refuse options that the network does not have."""
        self.routes(())
        representative = representatives(self.network, self.spread, self.failed)
        object.__setattr__(self, "representative", representative)

    @property
    def num_endpoints(self) -> int:
        """Hosts [1]."""
        return self.network.num_hosts

    @property
    def bandwidth(self) -> Floats:
        """Bandwidth of every link [B/s]."""
        return self.network.bandwidth

    def link_name(self, link: int) -> str:
        """`from → to`, by the labels of a link's ends."""
        return self.network.link_name(link)

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Routes of some pairs of hosts.

        Args:
            pairs: rows of sender and receiver.
            bundled: list only the links that represent bundles.

        Raises:
            CutError: failed links separate some pair; it names the smaller side.
        """
        return routes(
            self.network,
            pairs,
            paths=self.paths,
            spread=self.spread,
            seed=self.seed,
            failed=self.failed,
            bundled=bundled,
        )

    def describe(self) -> str:
        """A line on the network: its figures, and how many cables failed."""
        text = summary(self.network, self.failed)
        return f"{text}, {failed_cables(self.failed)}" if self.failed else text


def usual_paths(network: Network) -> Paths:
    """Paths that hardware of this shape uses.

    Grids route in dimension order and tiers up and down, since neither can deadlock;
    everything else goes the shortest way.
    """
    if network.shape:
        return "dimension-order"
    return "up-down" if network.levels else "shortest"


def summary(network: Network, failed: Iterable[int] = ()) -> str:
    """A line on a network: its name and its figures, or that it is cut.

    Args:
        network: nodes and links.
        failed: links that carry nothing; the figures are of what is left.
    """
    if network.num_hosts < 2:
        return network.name
    try:
        measured = figures(network, failed)
    except CutError:
        return f"{network.name}: partitioned, some hosts cannot reach each other"
    widths = np.unique(network.bandwidth[network.source < network.num_hosts])
    cut = format_quantity(measured.bisection_bandwidth, "B/s")
    if len(widths) == 1:
        number = measured.bisection_bandwidth / float(widths[0])
        cut = f"{number:.4g} × {format_quantity(float(widths[0]), 'B/s')}"
    if measured.bisection_method.startswith("upper bound"):
        cut = f"at most {cut}"
    over = measured.oversubscription
    tiers = f", oversubscription {over:.3g}" if over is not None else ""
    return (
        f"{network.name}: diameter {measured.diameter}, "
        f"mean path {measured.mean_path_length:.3g}, bisection {cut}{tiers}"
    )
