"""A table of routes: the fraction of each host pair's bytes that crosses each link."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, segment_sum


@dataclass(frozen=True, slots=True, eq=False)
class Routes:
    """The routes of many pairs, in CSR form.

    Fields:
        offsets: Start of each pair's links, followed by the end of the last.
        link: The links, ascending within each pair.
        fraction: Fraction of the pair's bytes that crosses each link.
        latency: Path latency of each pair, averaged over its paths [s].
    """

    offsets: IntArray
    link: IntArray
    fraction: FloatArray
    latency: FloatArray

    def for_pair(self, pair: int) -> tuple[IntArray, FloatArray]:
        """Return the links of one pair and the fraction of its bytes on each."""
        span = slice(int(self.offsets[pair]), int(self.offsets[pair + 1]))
        return self.link[span], self.fraction[span]

    def link_loads(self, amounts: ArrayLike, num_links: int) -> FloatArray:
        """Return the load on each link, given the bytes or rate of each pair or of all pairs."""
        num_pairs = len(self.offsets) - 1
        hop_amounts = np.repeat(np.broadcast_to(amounts, num_pairs), np.diff(self.offsets))
        return segment_sum(self.link, hop_amounts * self.fraction, num_links)

    def select(self, pairs: IntArray) -> Routes:
        """Return the routes of the given pairs, in that order."""
        starts = self.offsets[pairs]
        counts = self.offsets[pairs + 1] - starts
        offsets = np.append(0, np.cumsum(counts))
        position = np.repeat(starts - offsets[:-1], counts)
        position += np.arange(len(position))
        return Routes(offsets, self.link[position], self.fraction[position], self.latency[pairs])


def concat_routes(tables: Sequence[Routes]) -> Routes:
    """Concatenate several `Routes` into one, keeping the order of their pairs."""
    links_per_route = np.concatenate([np.diff(routes.offsets) for routes in tables])
    return Routes(
        np.append(0, np.cumsum(links_per_route)),
        np.concatenate([routes.link for routes in tables]),
        np.concatenate([routes.fraction for routes in tables]),
        np.concatenate([routes.latency for routes in tables]),
    )
