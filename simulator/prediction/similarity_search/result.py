"""How long a query takes, and what a device has to hold: the answer.

Every copy of the index gets its part of the queries. The devices that divide a copy
each hold a part of every cell, so that each finds the cells and makes their tables.

Limits: queries and results cross idle links, before and after the search; no memory is
counted for queries under way.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from math import ceil, isqrt
from typing import Any

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.cost_models.formulas.similarity import (
    DISTANCE,
    ENTRIES,
    cell_search_time,
    scan_time,
)
from rehearsal.simulator.planning.tables.similarity_search import SimilaritySearchSection
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.pricing.choice import choose
from rehearsal.simulator.pricing.placement import group
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, PerSecond, Ratio, Seconds

SCANNED: Ratio = 0.3
"""Bytes of code that are looked up a second, over the memory's bandwidth.

Source: derived from Faiss, benchs/README.md: SIFT1B on one Titan X, 64 probes, 0.353 s
for 10,000 queries.
"""

_ANSWER: Bytes = 12.0  # a distance and a number of 8 B


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchParts:
    """Time of a batch, by what it is spent on.

    Fields:
        cells_s: finding the nearest cells [s].
        scan_s: making tables and looking codes up [s].
        exchange_s: giving queries to the devices, and gathering their results [s].
    """

    cells_s: Seconds
    scan_s: Seconds
    exchange_s: Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchMemory:
    """What a device holds.

    Fields:
        codes, ids: of its vectors [B].
        centroids: of the cells [B].
        tables: that were computed before [B].
    """

    codes: Bytes
    ids: Bytes
    centroids: Bytes
    tables: Bytes

    @property
    def total(self) -> Bytes:
        """All of it [B]."""
        return self.codes + self.ids + self.centroids + self.tables


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchResult:
    """A predicted similarity search.

    Fields:
        plan: as written.
        profile: that priced it.
        parts: of a batch.
        memory: of a device.
        codes: that a query looks through, in all shards [1].
        scan_rate: bytes of code that a device looks up a second [B/s].
    """

    plan: SimilaritySearchPlan
    profile: Profile
    parts: SearchParts
    memory: SearchMemory
    codes: Count
    scan_rate: BytesPerSecond

    @property
    def batch_time_s(self) -> Seconds:
        """From a batch of queries to its results [s]."""
        return self.parts.cells_s + self.parts.scan_s + self.parts.exchange_s

    @property
    def query_time_s(self) -> Seconds:
        """Time of a batch over its queries [s]."""
        return self.batch_time_s / self.plan.similarity_search.batch

    @property
    def queries_per_s(self) -> PerSecond:
        """Throughput of the whole cluster [1/s]."""
        return 1 / self.query_time_s

    @property
    def fits(self) -> bool:
        """Whether a device has the memory."""
        return self.memory.total <= self.plan.build_cluster().device.memory

    def to_json(self) -> dict[str, Any]:
        """Plain data in SI units."""
        return {
            "status": "completed" if self.fits else "out_of_memory",
            "query_time_s": self.query_time_s,
            "queries_per_s": self.queries_per_s,
            "batch_time_s": self.batch_time_s,
            "breakdown": asdict(self.parts),
            "codes": self.codes,
            "scan_rate_bytes_per_s": self.scan_rate,
            "memory": {**asdict(self.memory), "total": self.memory.total},
            "shards": self.plan.shards,
            "copies": self.plan.copies,
            "profile": self.profile.name,
        }


def predict_search(plan: SimilaritySearchPlan, profile: Profile | None = None) -> SearchResult:
    """Prediction of a similarity search.

    Args:
        plan: the index, what is asked, and where.
        profile: constants to price with; the plan's own if left out.
    """
    search, device = plan.similarity_search, plan.build_cluster().device
    if profile is None:
        profile = load_profile(plan.cluster.profile or device.profile)
    queries = ceil(search.batch / plan.copies)
    codes = min(
        search.probes * search.vectors / search.cells * search.imbalance,
        search.max_codes or search.vectors,
        search.vectors,
    )
    scan_rate = search.scan_rate or SCANNED * device.memory_bandwidth
    passing = 1.0 if search.passing is None else search.passing
    scan = scan_time(search.code_bytes, codes / plan.shards, search.probes, passing, scan_rate)
    parts = SearchParts(
        cells_s=_cell_search_time(search, queries, device, profile),
        scan_s=queries * scan,
        exchange_s=_exchange_time(plan, queries, profile),
    )
    return SearchResult(
        plan=plan,
        profile=profile,
        parts=parts,
        memory=_memory(plan),
        codes=codes,
        scan_rate=scan_rate,
    )


def _cell_search_time(
    search: SimilaritySearchSection, queries: Count, device: Device, profile: Profile
) -> Seconds:
    """Time in which a device finds the cells of a batch [s]."""
    centroids, dimension = _centroids(search)
    peak = device.peak.get("fp32") or max(device.peak.values())
    return cell_search_time(
        centroids,
        dimension,
        queries=queries,
        rate=profile.matrix_efficiency * peak,
        bandwidth=device.memory_bandwidth,
    )


def _centroids(search: SimilaritySearchSection) -> tuple[Count, Count]:
    """Number of centroids, and their dimensions."""
    if search.multi_index:
        return 2 * isqrt(search.cells), search.dimension / 2
    return search.cells, search.dimension


def _exchange_time(plan: SimilaritySearchPlan, queries: Count, profile: Profile) -> Seconds:
    """Time to give queries to all shards, and to gather their nearest vectors [s]."""
    if plan.shards == 1:
        return 0.0
    search, degrees = plan.similarity_search, Degrees(1, plan.shards, plan.copies)
    members = group("data", degrees, plan.build_cluster(), profile)
    messages: tuple[tuple[Pattern, Bytes], ...] = (
        ("broadcast", queries * search.dimension * DISTANCE),
        ("gather", queries * search.k * _ANSWER * plan.shards),
    )
    return sum(choose(pattern, size, members).time for pattern, size in messages)


def _memory(plan: SimilaritySearchPlan) -> SearchMemory:
    search = plan.similarity_search
    vectors = search.vectors / plan.shards
    centroids, dimension = _centroids(search)
    tables = centroids * search.code_bytes * ENTRIES * DISTANCE
    if search.multi_index:
        tables /= 2  # a centroid has a half of the parts
    return SearchMemory(
        codes=vectors * search.code_bytes,
        ids=vectors * search.id_bytes,
        centroids=centroids * dimension * DISTANCE,
        tables=tables * search.tables,
    )
