"""Predict the query time and memory of a similarity search on an IVF-PQ index.

The queries are split among the replicas of the index. Each shard of a replica holds a slice of
every IVF cell (inverted list), so every device finds the nearest cells and builds their distance
lookup tables.

Limits: queries and results cross idle links before and after the search. Queries in flight take no
memory.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from math import ceil, isqrt
from typing import Any

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.formulas.similarity_search import (
    DISTANCE_BYTES,
    PQ_CENTROIDS,
    cell_search_time,
    scan_time,
)
from rehearsal.simulator.planning.sections.similarity_search import SimilaritySearchSection
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.algorithm_selection import select_algorithm
from rehearsal.simulator.timing.group_placement import build_axis_group
from rehearsal.simulator.timing.measured_network_rates import load_cluster_profile
from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes, BytesPerSecond, Count, PerSecond, Ratio, Seconds

SCAN_EFFICIENCY: Ratio = 0.3
"""Code bytes scanned per second, as a fraction of the memory bandwidth.

Source: derived from Faiss, benchs/README.md: SIFT1B on one Titan X, 64 probes, 0.353 s for 10,000
queries.
"""

_BYTES_PER_NEIGHBOR: Bytes = 12.0  # an fp32 distance and an int64 id


@dataclass(frozen=True, slots=True, kw_only=True)
class SimilaritySearchBreakdown:
    """The time breakdown of one batch of nearest-neighbour queries.

    Fields:
        cells_s: Finding the nearest IVF cells (coarse centroids).
        scan_s: Building lookup tables and scanning product-quantized vectors.
        exchange_s: Broadcasting queries and gathering results.
    """

    cells_s: Seconds
    scan_s: Seconds
    exchange_s: Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class SimilaritySearchMemory:
    """The memory of the index on one device, including precomputed lookup tables."""

    codes: Bytes
    ids: Bytes
    centroids: Bytes
    tables: Bytes

    @property
    def total(self) -> Bytes:
        """The total bytes of the index on one device."""
        return self.codes + self.ids + self.centroids + self.tables


@dataclass(frozen=True, slots=True, kw_only=True)
class SimilaritySearchResult:
    """The predicted time and memory of a similarity search.

    Fields:
        codes_per_query: Compressed vectors (codes) that one query scans, over all shards.
        scan_rate: Bytes of codes that one device scans per second.
    """

    plan: SimilaritySearchPlan
    profile: Profile
    breakdown: SimilaritySearchBreakdown
    memory: SimilaritySearchMemory
    codes_per_query: Count
    scan_rate: BytesPerSecond

    @property
    def batch_time_s(self) -> Seconds:
        """The latency of one batch of queries."""
        return self.breakdown.cells_s + self.breakdown.scan_s + self.breakdown.exchange_s

    @property
    def query_time_s(self) -> Seconds:
        """The batch time divided by the batch size."""
        return self.batch_time_s / self.plan.similarity_search.batch

    @property
    def queries_per_s(self) -> PerSecond:
        """The throughput of the whole cluster."""
        return 1 / self.query_time_s

    @property
    def fits(self) -> bool:
        """Whether the index fits in device memory."""
        return self.memory.total <= self.plan.build_cluster().device.memory

    def to_json(self) -> dict[str, Any]:
        """Return the result as a dict in SI units."""
        return {
            "status": "completed" if self.fits else "out_of_memory",
            "query_time_s": self.query_time_s,
            "queries_per_s": self.queries_per_s,
            "batch_time_s": self.batch_time_s,
            "breakdown": asdict(self.breakdown),
            "codes": self.codes_per_query,
            "scan_rate_bytes_per_s": self.scan_rate,
            "memory": {**asdict(self.memory), "total": self.memory.total},
            "shards": self.plan.num_shards,
            "copies": self.plan.num_replicas,
            "profile": self.profile.name,
        }


def predict_search(
    plan: SimilaritySearchPlan, profile: Profile | None = None
) -> SimilaritySearchResult:
    """Predict the query time and memory of a sharded nearest-neighbour search."""
    search = plan.similarity_search
    device = plan.build_cluster().device
    if profile is None:
        profile = load_cluster_profile(plan.cluster)
    num_queries = ceil(search.batch / plan.num_replicas)
    codes_per_query = min(
        search.probes * search.vectors / search.cells * search.imbalance,
        search.max_codes or search.vectors,
        search.vectors,
    )
    scan_rate = search.scan_rate or SCAN_EFFICIENCY * device.memory_bandwidth
    pass_fraction = 1.0 if search.passing is None else search.passing
    codes_per_shard = codes_per_query / plan.num_shards
    query_scan_time = scan_time(
        search.code_bytes, codes_per_shard, search.probes, pass_fraction, scan_rate
    )
    breakdown = SimilaritySearchBreakdown(
        cells_s=_cell_search_time(search, num_queries, device, profile),
        scan_s=num_queries * query_scan_time,
        exchange_s=_exchange_time(plan, num_queries, profile),
    )
    return SimilaritySearchResult(
        plan=plan,
        profile=profile,
        breakdown=breakdown,
        memory=_index_memory(plan),
        codes_per_query=codes_per_query,
        scan_rate=scan_rate,
    )


def _cell_search_time(
    search: SimilaritySearchSection, num_queries: Count, device: Device, profile: Profile
) -> Seconds:
    """Return the time to find the nearest IVF cells (coarse centroids) for a query batch."""
    num_centroids, dimension = _centroid_shape(search)
    peak = device.peak.get("fp32") or max(device.peak.values())
    return cell_search_time(
        num_centroids,
        dimension,
        num_queries=num_queries,
        rate=profile.matrix_efficiency * peak,
        bandwidth=device.memory_bandwidth,
    )


def _centroid_shape(search: SimilaritySearchSection) -> tuple[Count, Count]:
    """Return the number of centroids and their dimension."""
    if search.multi_index:
        return 2 * isqrt(search.cells), search.dimension / 2
    return search.cells, search.dimension


def _exchange_time(plan: SimilaritySearchPlan, num_queries: Count, profile: Profile) -> Seconds:
    """Return the time to broadcast the queries and gather the shards' results."""
    if plan.num_shards == 1:
        return 0.0
    search = plan.similarity_search
    dims = ParallelDims(1, plan.num_shards, plan.num_replicas)
    shard_group = build_axis_group("data", dims, plan.build_cluster(), profile)
    messages: tuple[tuple[CollectivePattern, Bytes], ...] = (
        ("broadcast", num_queries * search.dimension * DISTANCE_BYTES),
        ("gather", num_queries * search.k * _BYTES_PER_NEIGHBOR * plan.num_shards),
    )
    return sum(select_algorithm(pattern, size, shard_group).time for pattern, size in messages)


def _index_memory(plan: SimilaritySearchPlan) -> SimilaritySearchMemory:
    search = plan.similarity_search
    vectors_per_shard = search.vectors / plan.num_shards
    num_centroids, dimension = _centroid_shape(search)
    table_bytes = num_centroids * search.code_bytes * PQ_CENTROIDS * DISTANCE_BYTES
    if search.multi_index:
        table_bytes /= 2  # each centroid covers half of the sub-quantizers
    return SimilaritySearchMemory(
        codes=vectors_per_shard * search.code_bytes,
        ids=vectors_per_shard * search.id_bytes,
        centroids=num_centroids * dimension * DISTANCE_BYTES,
        tables=table_bytes * search.tables,
    )
