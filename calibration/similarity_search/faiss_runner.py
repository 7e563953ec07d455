"""Time a similarity search on a Faiss index of random vectors.

The result is the minimum CPU time of several repetitions, because other programs disturb the
caches. Vectors are uniform and centroids are drawn like them, so the IVF cells are unevenly filled,
as with real data. The result reports this imbalance.

The shards and replicas of several devices are searched sequentially through `IndexShards` and
`IndexReplicas`. The query time is the mean over devices.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray

from rehearsal.calibration.backend.validating.hardware_match import compare_device
from rehearsal.calibration.host_resources import name_cpu_thread
from rehearsal.simulator.errors import MissingOptional, PlanError, PlanIssue
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.prediction.similarity_search.search_prediction import (
    SimilaritySearchResult,
    predict_search,
)
from rehearsal.units import BytesPerSecond, Count, Ratio, Seconds

MAX_VECTORS = 10_000_000
MAX_DEVICES = 64  # each shard searches all centroids
_VECTORS_PER_BLOCK = 100_000  # generated at once
_NUM_TRAINING_VECTORS = 4_096  # for the product quantizer


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredSearch:
    """The measured query time of a Faiss similarity search, with its prediction.

    Fields:
        predicted: The prediction for the measured cell imbalance.
        query_time_s: The minimum CPU time per query over all repetitions.
        codes_per_query: The number of PQ codes that a query scanned.
    """

    plan: SimilaritySearchPlan
    predicted: SimilaritySearchResult
    query_time_s: Seconds
    codes_per_query: Count

    @property
    def other_hardware(self) -> list[str]:
        """How the plan's device differs from the thread that searched each shard in turn."""
        return compare_device(name_cpu_thread(), build_cluster(self.plan.cluster).device)

    @property
    def imbalance(self) -> Ratio:
        """The size of a probed cell relative to the mean cell size."""
        search = self.plan.similarity_search
        return max(self.codes_per_query * search.cells / (search.probes * search.vectors), 1.0)

    @property
    def scan_rate(self) -> BytesPerSecond:
        """The code scan rate at which the prediction matches the measurement [B/s]."""
        predicted = self.predicted
        batch = self.plan.similarity_search.batch
        predicted_scan_time = predicted.breakdown.scan_s / batch
        measured_scan_time = self.query_time_s - (predicted.query_time_s - predicted_scan_time)
        if measured_scan_time > 0:
            return predicted.scan_rate * predicted_scan_time / measured_scan_time
        return float("inf")

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON data in SI units."""
        return {
            "other_hardware": self.other_hardware,
            "query_time_s": self.query_time_s,
            "queries_per_s": 1 / self.query_time_s,
            "codes": self.codes_per_query,
            "imbalance": self.imbalance,
            "scan_rate_bytes_per_s": self.scan_rate,
            "predicted": self.predicted.to_json(),
        }


def run_search(plan: SimilaritySearchPlan, *, repeats: int = 5, seed: int = 0) -> MeasuredSearch:
    """Build a plan's index on one thread, and time `repeats` batches of queries.

    Raises:
        PlanError: Real runs do not support this index.
        MissingOptional: Faiss is not installed.
    """
    issues = list(_iter_unsupported_settings(plan))
    if issues:
        raise PlanError(issues)
    try:
        faiss: Any = import_module("faiss")
    except ImportError:
        raise MissingOptional("Faiss", "pip install faiss-cpu") from None
    search = plan.similarity_search
    rng = np.random.default_rng(seed)
    previous_num_threads = faiss.omp_get_max_threads()
    faiss.omp_set_num_threads(1)
    try:
        index = _build_index(faiss, plan, rng)
        queries = _random_vectors(rng, search.batch, search.dimension)
        index.search(queries[:1], search.k)  # a warm-up, which the statistics exclude
        ivf_stats = faiss.cvar.indexIVF_stats
        ivf_stats.reset()
        times = []
        for _ in range(repeats):
            start = time.process_time()
            index.search(queries, search.k)
            times.append(time.process_time() - start)
        codes_per_query = ivf_stats.ndis / repeats / search.batch
    finally:
        faiss.omp_set_num_threads(previous_num_threads)

    # The prediction takes the measured imbalance: codes scanned, over those of equal cells.
    imbalance = codes_per_query * search.cells / (search.probes * search.vectors)
    overrides = {"similarity_search.imbalance": max(imbalance, 1.0)}
    return MeasuredSearch(
        plan=plan,
        predicted=predict_search(plan.replace(overrides)),
        query_time_s=min(times) / search.batch / (plan.num_shards * plan.num_replicas),
        codes_per_query=codes_per_query,
    )


def _build_index(faiss: Any, plan: SimilaritySearchPlan, rng: np.random.Generator) -> Any:
    """Build an index of random vectors, trained just enough for realistic timing."""
    search = plan.similarity_search
    coarse_quantizer = faiss.IndexFlatL2(search.dimension)
    coarse_quantizer.add(_random_vectors(rng, search.cells, search.dimension))
    index = faiss.IndexIVFPQ(coarse_quantizer, search.dimension, search.cells, search.code_bytes, 8)
    index.quantizer_trains_alone = 0
    index.cp.niter = index.pq.cp.niter = 1
    index.cp.min_points_per_centroid = index.pq.cp.min_points_per_centroid = 1
    index.train(_random_vectors(rng, _NUM_TRAINING_VECTORS, search.dimension))
    index.nprobe = search.probes
    shards = [index, *(faiss.clone_index(index) for _ in range(plan.num_shards - 1))]
    for offset in range(0, int(search.vectors), _VECTORS_PER_BLOCK):
        num_vectors = min(_VECTORS_PER_BLOCK, int(search.vectors) - offset)
        block = _random_vectors(rng, num_vectors, search.dimension)
        for shard, shard_vectors in zip(shards, np.array_split(block, len(shards)), strict=True):
            shard.add(shard_vectors)
    if plan.cluster.num_devices == 1:
        return index
    is_threaded = False
    replicas = faiss.IndexReplicas(search.dimension, is_threaded)
    for _ in range(plan.num_replicas):  # replicas share the shards' memory
        replica = faiss.IndexShards(search.dimension, is_threaded)
        for shard in shards:
            replica.add_shard(shard)
        replicas.addIndex(replica)
    return replicas


def _random_vectors(rng: np.random.Generator, count: int, dimension: int) -> NDArray[np.float32]:
    return rng.random((count, dimension), dtype=np.float32)


def _iter_unsupported_settings(plan: SimilaritySearchPlan) -> Iterator[PlanIssue]:
    """Yield an issue for each plan setting that real runs do not support."""
    search = plan.similarity_search
    num_devices = plan.cluster.num_devices
    section = "similarity_search"
    if num_devices > MAX_DEVICES:
        message = f"real runs of a similarity search support up to {MAX_DEVICES} devices"
        name = "nodes" if plan.cluster.nodes > 1 else "gpus_per_node"
        yield PlanIssue(f"cluster.{name}", f"{message}, got {num_devices}", "use fewer devices")
    if search.vectors > MAX_VECTORS:
        message = f"real runs of a similarity search support at most {MAX_VECTORS:,} vectors"
        yield PlanIssue(f"{section}.vectors", message, "reduce the numbers of vectors and cells")
    elif search.cells > search.vectors:
        message = f"the number of cells must not exceed the {search.vectors:,.0f}"
        yield PlanIssue(f"{section}.cells", f"{message} vectors", "reduce the number of cells")
    for name in ("multi_index", "max_codes", "passing"):
        if getattr(search, name):
            message = "is not supported in real runs yet (only in simulation)"
            yield PlanIssue(f"{section}.{name}", message, "remove the key")
