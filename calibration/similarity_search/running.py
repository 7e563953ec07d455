"""What a similarity search takes for real: an index of random vectors, searched.

Times are those of the processor, and the least of several: other programs slow it down
where they share its caches. Vectors are uniform, and cells begin at some of them. So
cells are unequally full, as those of real vectors are, and results say how unequally.

The shards and replicas of several devices are searched in turn, through Faiss's
`IndexShards` and `IndexReplicas`. A query's time is then the mean over the devices.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray

from rehearsal.simulator.errors import Fault, MissingOptional, PlanError
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.prediction.similarity_search.result import SearchResult, predict_search
from rehearsal.topologies.units import BytesPerSecond, Count, Ratio, Seconds

MAX_VECTORS = 10_000_000
MAX_DEVICES = 64  # each shard searches all centroids
_BLOCK = 100_000  # vectors that are made at once
_TRAINED = 4_096  # vectors that parts are quantised by


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredSearch:
    """A search that was run.

    Fields:
        plan: as written.
        predicted: the same with the codes that were looked up.
        query_time_s: of the processor, the least of all repetitions [s].
        codes: that a query looked up [1].
    """

    plan: SimilaritySearchPlan
    predicted: SearchResult
    query_time_s: Seconds
    codes: Count

    @property
    def imbalance(self) -> Ratio:
        """Vectors in a probed cell over the mean of all cells [1]."""
        search = self.plan.similarity_search
        return max(self.codes * search.cells / (search.probes * search.vectors), 1.0)

    @property
    def scan_rate(self) -> BytesPerSecond:
        """Bytes of code looked up a second, by which the time is exact [B/s]."""
        predicted, batch = self.predicted, self.plan.similarity_search.batch
        scan = predicted.parts.scan_s / batch
        scanned = self.query_time_s - (predicted.query_time_s - scan)
        return predicted.scan_rate * scan / scanned if scanned > 0 else float("inf")

    def to_json(self) -> dict[str, Any]:
        """Plain data in SI units."""
        return {
            "query_time_s": self.query_time_s,
            "queries_per_s": 1 / self.query_time_s,
            "codes": self.codes,
            "imbalance": self.imbalance,
            "scan_rate_bytes_per_s": self.scan_rate,
            "predicted": self.predicted.to_json(),
        }


def run_search(plan: SimilaritySearchPlan, *, repeats: int = 5, seed: int = 0) -> MeasuredSearch:
    """Build the index of a plan on one thread, and search it.

    Args:
        plan: of few enough vectors.
        repeats: batches that are timed.
        seed: of the vectors.

    Raises:
        PlanError: Faiss is not asked for such an index here.
        MissingOptional: there is no Faiss.
    """
    faults = list(_faults(plan))
    if faults:
        raise PlanError(faults)
    try:
        faiss: Any = import_module("faiss")
    except ImportError:
        raise MissingOptional("Faiss", "pip install 'rehearsal[faiss]'") from None
    search, random = plan.similarity_search, np.random.default_rng(seed)
    before = faiss.omp_get_max_threads()
    faiss.omp_set_num_threads(1)
    try:
        index = _built(faiss, plan, random)
        queries = _vectors(random, search.batch, search.dimension)
        index.search(queries[:1], search.k)
        statistics = faiss.cvar.indexIVF_stats
        statistics.reset()
        times = []
        for _ in range(repeats):
            begin = time.process_time()
            index.search(queries, search.k)
            times.append(time.process_time() - begin)
        codes = statistics.ndis / repeats / search.batch
    finally:
        faiss.omp_set_num_threads(before)
    seen = codes * search.cells / (search.probes * search.vectors)
    looked_up = {"similarity_search.imbalance": max(seen, 1.0)}
    return MeasuredSearch(
        plan=plan,
        predicted=predict_search(plan.replace(looked_up)),
        query_time_s=min(times) / search.batch / (plan.shards * plan.copies),
        codes=codes,
    )


def _built(faiss: Any, plan: SimilaritySearchPlan, random: np.random.Generator) -> Any:
    """Index of random vectors, with as little training as will do for its times."""
    search = plan.similarity_search
    cells = faiss.IndexFlatL2(search.dimension)
    cells.add(_vectors(random, search.cells, search.dimension))
    index = faiss.IndexIVFPQ(cells, search.dimension, search.cells, search.code_bytes, 8)
    index.quantizer_trains_alone = 0
    index.cp.niter = index.pq.cp.niter = 1
    index.cp.min_points_per_centroid = index.pq.cp.min_points_per_centroid = 1
    index.train(_vectors(random, _TRAINED, search.dimension))
    index.nprobe = search.probes
    shards = [index, *(faiss.clone_index(index) for _ in range(plan.shards - 1))]
    for first in range(0, int(search.vectors), _BLOCK):
        count = min(_BLOCK, int(search.vectors) - first)
        block = _vectors(random, count, search.dimension)
        for shard, own in zip(shards, np.array_split(block, len(shards)), strict=True):
            shard.add(own)
    if plan.cluster.num_devices == 1:
        return index
    is_threaded = False
    replicas = faiss.IndexReplicas(search.dimension, is_threaded)
    for _ in range(plan.copies):  # they share their shards' memory
        replica = faiss.IndexShards(search.dimension, is_threaded)
        for shard in shards:
            replica.add_shard(shard)
        replicas.addIndex(replica)
    return replicas


def _vectors(random: np.random.Generator, count: int, dimension: int) -> NDArray[np.float32]:
    return random.random((count, dimension), dtype=np.float32)


def _faults(plan: SimilaritySearchPlan) -> Iterator[Fault]:
    """What keeps a plan from being run here."""
    search, devices = plan.similarity_search, plan.cluster.num_devices
    key = "similarity_search"
    if devices > MAX_DEVICES:
        problem = f"real runs of a similarity search support up to {MAX_DEVICES} devices"
        name = "nodes" if plan.cluster.nodes > 1 else "devices_per_node"
        yield Fault(f"cluster.{name}", f"{problem}, got {devices}", "use fewer devices")
    if search.vectors > MAX_VECTORS:
        problem = f"real runs of a similarity search support at most {MAX_VECTORS:,} vectors"
        yield Fault(f"{key}.vectors", problem, "reduce the numbers of vectors and cells")
    elif search.cells > search.vectors:
        problem = f"the number of cells must not exceed the {search.vectors:,.0f}"
        yield Fault(f"{key}.cells", f"{problem} vectors", "reduce the number of cells")
    for name in ("multi_index", "max_codes", "passing"):
        if getattr(search, name):
            problem = "is not supported in real runs yet (only in simulation)"
            yield Fault(f"{key}.{name}", problem, "remove the key")
