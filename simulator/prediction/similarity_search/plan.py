"""The plan of a similarity search sharded over devices, and its validation.

A plan file has a `[similarity_search]` table and the usual `[cluster]`. Load it with
`SimilaritySearchPlan.load` and pass it to `predict_search`.
"""

from __future__ import annotations

from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.cluster_builder import build_cluster
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.similarity_search import SimilaritySearchSection
from rehearsal.simulator.planning.text.parser import SIMILARITY_SEARCH_PLAN
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.similarity_search.checks import find_search_issues
from rehearsal.topologies.hardware import Cluster

__all__ = ["SimilaritySearchPlan"]


class SimilaritySearchPlan(PlanFile):
    """A similarity search on a cluster; every number in SI base units.

    Fields:
        title, description: for people.
        similarity_search: the index, and what is asked.
        cluster: the hardware.
    """

    kind: ClassVar = SIMILARITY_SEARCH_PLAN
    similarity_search: SimilaritySearchSection
    cluster: ClusterSection

    @override
    def _derive_values(self) -> None:
        """Raise `PlanError` if the sections conflict."""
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
        tables = self.model_dump(by_alias=True, exclude_none=True)
        return to_toml(self.written(tables))
