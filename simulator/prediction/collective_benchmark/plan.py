"""The plan of a single collective on a cluster, as nccl-tests would measure it.

    plan = CollectivePlan.load("plans/all-reduce-8-a100.toml")
    predict_collective(plan).time_s

Its file has a `[collective]` table and the same `[cluster]` table as a training plan.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

from typing_extensions import override

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.plan import check_sections
from rehearsal.simulator.planning.plan_file import PlanFile, restore_written_size
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.section_registry import CollectiveSection
from rehearsal.simulator.planning.text.parser import TRAINING_TABLES, PlanKind
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan_validation import (
    validate_collective_plan,
)
from rehearsal.topologies.hardware import Cluster


def is_collective(mapping: Mapping[str, Any]) -> bool:
    """Return whether parsed TOML describes a single collective rather than training."""
    return "collective" in mapping


class CollectivePlan(PlanFile):
    """A plan to benchmark one collective on a cluster, with numbers in SI base units.

    Fields:
        title, description: Free text for readers of the plan.
        collective: The collective to run, and its size.
        cluster: The devices and network that it runs on.
    """

    kind: ClassVar = PlanKind(
        ("collective", "cluster"),
        ("similarity_search", *TRAINING_TABLES),
        "remove it from this collective benchmark, or remove [collective]",
        "a collective benchmark plan is required here",
        check_sections,
    )
    collective: CollectiveSection
    cluster: ClusterSection

    @override
    def _derive_values(self) -> None:
        """Raise `PlanError` if the sections are inconsistent."""
        if issues := validate_collective_plan(self.collective, self.cluster):
            raise PlanError(issues)

    @property
    def num_ranks(self) -> int:
        """The number of devices that take part."""
        return self.collective.ranks or self.cluster.num_devices

    def build_cluster(self) -> Cluster:
        """Build the cluster, with the plan's bandwidth and latency overrides."""
        return build_cluster(self.cluster)

    def dump(self) -> str:
        """Return the plan as TOML text, including defaults."""
        sections = self.model_dump(by_alias=True, exclude_none=True)
        restore_written_size(sections["cluster"], self.cluster)
        return to_toml(self.written(sections))
