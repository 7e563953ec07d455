"""Derive the parallelism settings that `training.moe_dispatcher` implies."""

from __future__ import annotations

from math import gcd
from typing import Any

from rehearsal.simulator.planning.tables.section_registry import (
    ClusterSection,
    ParallelismSection,
    TrainingSection,
)


def with_moe_dispatcher(sections: dict[str, Any]) -> dict[str, Any]:
    """With DeepEP, default `expert_neighbours` to the expert-parallel ranks per node."""
    training, parallelism, cluster = map(sections.get, ("training", "parallelism", "cluster"))
    if (
        not isinstance(training, TrainingSection)
        or not isinstance(parallelism, ParallelismSection)
        or not isinstance(cluster, ClusterSection)
        or training.moe_dispatcher != "deepep"
        or "expert_neighbours" in parallelism.model_fields_set
    ):
        return sections
    stride = 1 if parallelism.has_unsharded_experts else parallelism.tensor
    ep_ranks_per_node = gcd(parallelism.expert, max(cluster.devices_per_node // stride, 1))
    parallelism = parallelism.with_derived(expert_neighbours=ep_ranks_per_node)
    return {**sections, "parallelism": parallelism}
