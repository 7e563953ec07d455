"""How the keys of a plan of a similarity search have to fit together."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import isqrt

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.rules.checks import faults_between
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.section import Section
from rehearsal.simulator.planning.tables.similarity_search import SimilaritySearchSection


def search_faults(sections: Mapping[str, Section | str]) -> list[Fault]:
    """Faults in a plan of a similarity search, all at once."""
    cluster, search = sections["cluster"], sections["similarity_search"]
    assert isinstance(cluster, ClusterSection)
    assert isinstance(search, SimilaritySearchSection)
    return [
        *faults_between({"cluster": cluster}),
        *_cluster_faults(cluster),
        *_index_faults(search),
        *_shard_faults(search, cluster),
    ]


def _cluster_faults(cluster: ClusterSection) -> Iterator[Fault]:
    for name in ("stragglers", "jitter", "pauses", "background"):
        if getattr(cluster, name):
            problem = "has no effect on a similarity search"
            yield Fault(f"cluster.{name}", problem, "remove it")
    if cluster.has_graph:
        problem = "a similarity search does not support topology graphs"
        yield Fault("cluster.network.topology", problem, "remove it")


def _index_faults(search: SimilaritySearchSection) -> Iterator[Fault]:
    key = "similarity_search"
    if search.probes > search.cells:
        problem = f"{search.probes:,} probes exceed the {search.cells:,} cells"
        yield Fault(f"{key}.probes", problem, "use at most one probe per cell")
    if search.dimension % search.code_bytes:
        problem = f"{search.code_bytes} does not divide the dimension {search.dimension}"
        remedy = "use a divisor of similarity_search.dimension"
        yield Fault(f"{key}.code_bytes", problem, remedy)
    if search.multi_index and isqrt(search.cells) ** 2 != search.cells:
        problem = f"a multi-index needs a square number of cells, not {search.cells:,}"
        yield Fault(f"{key}.cells", problem, f"for example, use {isqrt(search.cells) ** 2}")
    if search.k > search.vectors:
        problem = f"{search.k:,} neighbours exceed the {search.vectors:,.0f} vectors"
        yield Fault(f"{key}.k", problem, "use at most similarity_search.vectors")


def _shard_faults(search: SimilaritySearchSection, cluster: ClusterSection) -> Iterator[Fault]:
    devices = cluster.num_devices
    if search.shards and devices % search.shards:
        problem = f"{search.shards} shards do not divide {devices} devices"
        remedy = "use a divisor of the number of devices"
        yield Fault("similarity_search.shards", problem, remedy)
