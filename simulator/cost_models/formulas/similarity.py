"""How long does a search among quantised vectors take on one device?

An inverted file holds vectors in cells, each as a code of product quantisation: one
byte for each part of its dimensions. A query finds the nearest cells, and in each it
makes a table of distances for each part, and looks up one entry for each byte of code.

Limits: a batch that fills the device; no time of a call by itself.
"""

from __future__ import annotations

from rehearsal.simulator.cost_models.formulas.compute import MULTIPLY_ADD
from rehearsal.topologies.units import (
    Bytes,
    BytesPerSecond,
    Count,
    Flop,
    FlopPerSecond,
    Ratio,
    Seconds,
)

ENTRIES: Count = 256.0
"""Centroids of each part, which a byte tells apart."""

DISTANCE: Bytes = 4.0
"""Of a distance, and of each dimension of a centroid."""

DIFFERENCE: Flop = MULTIPLY_ADD
"""Of one dimension of a distance, in a product of queries and centroids."""

SELECTION: Ratio = 0.55
"""Share of the memory's bandwidth at which the nearest are selected.

Source: Johnson, Douze and Jégou, Billion-scale similarity search with GPUs, abstract.
"""

COMPARED: Ratio = 0.17
"""Time to compare the bits of two codes, over that of looking a code up.

Source: Faiss, benchs/README.md, SIFT1M: 1.272 ms where almost none pass, 7.517 ms
without the comparison.
"""


def cell_search_time(
    centroids: Count,
    dimension: Count,
    *,
    queries: Count,
    rate: FlopPerSecond,
    bandwidth: BytesPerSecond,
) -> Seconds:
    """Time to find the nearest centroids of a batch of queries.

    T = q (2 C d / rate + 2 · 4 C / (0.55 bandwidth)) + 4 C d / bandwidth

    Args:
        centroids: C [1].
        dimension: d, of each [1].
        queries: q [1].
        rate: of large products [FLOP/s].
        bandwidth: of the memory [B/s].

    Assumes: all centroids are compared; distances are written once and read once.

    Source: derived above; the product of queries and centroids is Faiss's.

    >>> cell_search_time(1e3, 100, queries=1, rate=2e5, bandwidth=1e30)
    1.0
    """
    product = DIFFERENCE * centroids * dimension / rate
    selection = 2 * DISTANCE * centroids / (SELECTION * bandwidth)
    return queries * (product + selection) + DISTANCE * centroids * dimension / bandwidth


def scan_time(
    code: Bytes, codes: Count, probes: Count, passing: Ratio, scan_rate: BytesPerSecond
) -> Seconds:
    """Time to make the tables of a query's cells, and to look its codes up.

    T = m (256 p + n s) / rate, s = 1, or 0.17 + the share of codes that pass

    Args:
        code: m, of a vector [B].
        codes: n, that the query sees [1].
        probes: p, cells that it sees [1].
        passing: share of codes whose bits are near enough to look them up; 1 if these
            are not compared [1].
        scan_rate: bytes of code that are looked up a second [B/s].

    Assumes: an entry takes as long to make as to look up.

    Source: derived from Faiss, benchs/README.md: with one rate it gives SIFT1B, Deep1B
        and its graph of neighbours on Titan X within 15 % but for a first call.

    >>> scan_time(8.0, 744, 1, 1.0, 8000.0)
    1.0
    """
    seen = codes if passing == 1 else codes * (COMPARED + passing)
    return code * (ENTRIES * probes + seen) / scan_rate
