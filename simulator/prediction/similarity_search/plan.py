"""The plan of a similarity search sharded over devices, and its validation.

A plan file has a `[similarity_search]` table and the usual `[cluster]`. Load it with
`SimilaritySearchPlan.load` and pass it to `predict_search`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import isqrt
from typing import ClassVar

from typing_extensions import override

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.plan import check_sections
from rehearsal.simulator.planning.plan_file import PlanFile, restore_written_size
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.similarity_search import SimilaritySearchSection
from rehearsal.simulator.planning.text.parser import TRAINING_TABLES, PlanKind
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.topologies.hardware import Cluster


class SimilaritySearchPlan(PlanFile):
    """A similarity search and the cluster it runs on, in SI base units."""

    kind: ClassVar = PlanKind(
        ("similarity_search", "cluster"),
        ("collective", *TRAINING_TABLES),
        "remove it from this similarity search, or remove [similarity_search]",
        "a similarity search plan is required here",
        check_sections,
    )
    similarity_search: SimilaritySearchSection
    cluster: ClusterSection

    @override
    def _derive_values(self) -> None:
        """Raise `PlanError` if the search settings conflict with each other or the cluster."""
        sections = {name: getattr(self, name) for name in type(self).model_fields}
        issues = find_search_issues(sections)
        if issues:
            raise PlanError(issues)

    @property
    def num_shards(self) -> int:
        """The number of devices over which the index is sharded."""
        return self.similarity_search.shards or self.cluster.num_devices

    @property
    def num_replicas(self) -> int:
        """The number of index replicas, which split the queries."""
        return self.cluster.num_devices // self.num_shards

    def build_cluster(self) -> Cluster:
        """Build the cluster, with the plan's bandwidth and latency overrides."""
        return build_cluster(self.cluster)

    def dump(self) -> str:
        """Return the plan as TOML text, including defaults."""
        plan_data = self.model_dump(by_alias=True, exclude_none=True)
        restore_written_size(plan_data["cluster"], self.cluster)
        return to_toml(self.written(plan_data))


def find_search_issues(sections: Mapping[str, Section | str]) -> list[PlanIssue]:
    """Return all conflicts between the keys of a similarity search plan."""
    cluster = sections["cluster"]
    search = sections["similarity_search"]
    assert isinstance(cluster, ClusterSection)
    assert isinstance(search, SimilaritySearchSection)
    return [
        *check_sections({"cluster": cluster}),
        *_iter_cluster_issues(cluster),
        *_iter_index_issues(search),
        *_iter_shard_issues(search, cluster),
    ]


def _iter_cluster_issues(cluster: ClusterSection) -> Iterator[PlanIssue]:
    for name in ("stragglers", "jitter", "pauses", "background", "slowdowns"):
        if getattr(cluster, name):
            problem = "has no effect on a similarity search"
            yield PlanIssue(f"cluster.{name}", problem, "remove it")
    if cluster.has_unequal_nodes and not cluster.stragglers:
        problem = "a similarity search does not support several GPU types"
        yield PlanIssue("cluster.groups", problem, "set device instead")
    if cluster.has_graph:
        problem = "a similarity search does not support topology graphs"
        yield PlanIssue("cluster.network.topology", problem, "remove it")


def _iter_index_issues(search: SimilaritySearchSection) -> Iterator[PlanIssue]:
    section_name = "similarity_search"
    if search.probes > search.cells:
        problem = f"{search.probes:,} probes exceed the {search.cells:,} cells"
        yield PlanIssue(f"{section_name}.probes", problem, "use at most one probe per cell")
    if search.dimension % search.code_bytes:
        problem = f"{search.code_bytes} does not divide the dimension {search.dimension}"
        hint = "use a divisor of similarity_search.dimension"
        yield PlanIssue(f"{section_name}.code_bytes", problem, hint)
    if search.multi_index and isqrt(search.cells) ** 2 != search.cells:
        problem = f"a multi-index needs a square number of cells, not {search.cells:,}"
        yield PlanIssue(
            f"{section_name}.cells", problem, f"for example, use {isqrt(search.cells) ** 2}"
        )
    if search.k > search.vectors:
        problem = f"{search.k:,} neighbours exceed the {search.vectors:,.0f} vectors"
        yield PlanIssue(f"{section_name}.k", problem, "use at most similarity_search.vectors")


def _iter_shard_issues(
    search: SimilaritySearchSection, cluster: ClusterSection
) -> Iterator[PlanIssue]:
    num_devices = cluster.num_devices
    if search.shards and num_devices % search.shards:
        problem = f"{search.shards} shards do not divide {num_devices} devices"
        hint = "use a divisor of the number of devices"
        yield PlanIssue("similarity_search.shards", problem, hint)
