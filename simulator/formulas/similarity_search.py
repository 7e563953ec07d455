"""Time of an IVF-PQ similarity search on one device.

An inverted file stores vectors in cells as product-quantization codes, with one byte per subvector.
A query finds the nearest cells, builds a distance table per subvector in each cell, and looks up
one table entry per code byte.

Limits: the batch fills the device, and there is no per-call overhead.
"""

from __future__ import annotations

from rehearsal.simulator.formulas.kernel_time import FLOP_PER_MULTIPLY_ADD
from rehearsal.units import (
    Bytes,
    BytesPerSecond,
    Count,
    Flop,
    FlopPerSecond,
    Ratio,
    Seconds,
)

PQ_CENTROIDS: Count = 256.0  # per subvector, so that a code is one byte
DISTANCE_BYTES: Bytes = 4.0  # per distance, and per dimension of a centroid
FLOP_PER_DIMENSION: Flop = FLOP_PER_MULTIPLY_ADD  # in the GEMM of queries and centroids
# Fraction of the memory bandwidth that k-selection achieves, from the abstract of Johnson, Douze
# and Jégou, Billion-scale similarity search with GPUs.
SELECTION_EFFICIENCY: Ratio = 0.55
# Time of a Hamming comparison relative to a table lookup. In Faiss's benchs/README.md, SIFT1M takes
# 1.272 ms if almost no code passes the filter, and 7.517 ms without the filter.
HAMMING_TIME_RATIO: Ratio = 0.17


def cell_search_time(
    num_centroids: Count,
    dimension: Count,
    *,
    num_queries: Count,
    rate: FlopPerSecond,
    bandwidth: BytesPerSecond,
) -> Seconds:
    """Time to find the nearest of C centroids of dimension d for q queries.

    T = q (2 C d / rate + 2 · 4 C / (0.55 bandwidth)) + 4 C d / bandwidth

    Assumes: all centroids are compared; distances are written once and read once.

    Source: derived above; the product of queries and centroids is Faiss's.

    >>> cell_search_time(1e3, 100, num_queries=1, rate=2e5, bandwidth=1e30)
    1.0
    """
    gemm_time = FLOP_PER_DIMENSION * num_centroids * dimension / rate
    selection_time = 2 * DISTANCE_BYTES * num_centroids / (SELECTION_EFFICIENCY * bandwidth)
    return (
        num_queries * (gemm_time + selection_time)
        + DISTANCE_BYTES * num_centroids * dimension / bandwidth
    )


def scan_time(
    code_bytes: Bytes,
    num_codes: Count,
    num_probes: Count,
    pass_fraction: Ratio,
    scan_rate: BytesPerSecond,
) -> Seconds:
    """Time for one query to build its distance tables and scan its codes.

    T = m (256 p + n s) / rate, s = 1, or 0.17 + the share of codes that pass

    Args:
        code_bytes, num_codes, num_probes: m, n and p.
        pass_fraction: Fraction of codes that pass the Hamming filter; 1 without it.
        scan_rate: Code bytes looked up per second.

    Assumes: computing a table entry takes as long as looking one up.

    Source: derived from Faiss, benchs/README.md: with one rate it gives SIFT1B, Deep1B
        and its graph of neighbours on Titan X within 15 % but for a first call.

    >>> scan_time(8.0, 744, 1, 1.0, 8000.0)
    1.0
    """
    num_lookups = (
        num_codes if pass_fraction == 1 else num_codes * (HAMMING_TIME_RATIO + pass_fraction)
    )
    return code_bytes * (PQ_CENTROIDS * num_probes + num_lookups) / scan_rate
