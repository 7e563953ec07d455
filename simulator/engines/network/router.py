"""The interface that a network needs in order to carry traffic."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Protocol

from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.route_table import Routes


class Router(Hashable, Protocol):
    """A set of links, and the routes between endpoints over them."""

    @property
    def num_endpoints(self) -> int:
        """The number of endpoints, which are numbered from 0."""

    @property
    def bandwidth(self) -> FloatArray:
        """The bandwidth of every link [B/s]."""

    @property
    def representative(self) -> IntArray:
        """For each link, the link that is simulated in place of all equally loaded ones."""

    def routes(self, pairs: ArrayLike, *, bundled: bool = False) -> Routes:
        """Return the route of each `(sender, receiver)` row of `pairs`.

        With `bundled`, routes list only the representative link of each bundle.
        """

    def describe(self) -> str:
        """Return a description of the network with its key figures."""

    def link_name(self, link: int) -> str:
        """Return the name of a link for reports and error messages."""
