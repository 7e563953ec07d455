"""A search for the nearest of very many vectors, divided over devices.

    plan = SimilaritySearchPlan.load("plans/deep1b-4-titan-x.toml")
    predict_search(plan).query_time_s

Such a file has the table `[similarity_search]`, and `[cluster]` as other plans have.
"""

from __future__ import annotations

from typing import ClassVar

from typing_extensions import override

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.similarity_search import SimilaritySearchSection
from rehearsal.simulator.planning.text.dumping import to_toml
from rehearsal.simulator.planning.text.reading import SIMILARITY_SEARCH
from rehearsal.simulator.prediction.similarity_search.checks import search_faults
from rehearsal.topologies.hardware import Cluster

__all__ = ["SimilaritySearchPlan"]


class SimilaritySearchPlan(PlanFile):
    """A similarity search on a cluster; every number in SI base units.

    Fields:
        title, description: for people.
        similarity_search: the index, and what is asked.
        cluster: the hardware.
    """

    kind: ClassVar = SIMILARITY_SEARCH
    similarity_search: SimilaritySearchSection
    cluster: ClusterSection

    @override
    def _settle(self) -> None:
        """Refuse sections that do not fit."""
        sections = {name: getattr(self, name) for name in type(self).model_fields}
        faults = search_faults(sections)
        if faults:
            raise PlanError(faults)

    @property
    def shards(self) -> int:
        """Devices that divide the index [1]."""
        return self.similarity_search.shards or self.cluster.num_devices

    @property
    def copies(self) -> int:
        """Copies of the index, which share the queries [1]."""
        return self.cluster.num_devices // self.shards

    def build_cluster(self) -> Cluster:
        """Hardware, with the plan's own bandwidth and latency in it."""
        return build_cluster(self.cluster)

    def dump(self) -> str:
        """Plan as TOML text, defaults included."""
        tables = self.model_dump(by_alias=True, exclude_none=True)
        return to_toml(self.written(tables))
