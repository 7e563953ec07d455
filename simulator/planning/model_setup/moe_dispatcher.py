"""Derive the parallelism settings that `training.moe_dispatcher` implies."""

from __future__ import annotations

from contextlib import suppress
from math import gcd
from typing import Any

from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS
from rehearsal.topologies.catalogue import UnknownHardwareError


def with_moe_dispatcher(sections: dict[str, Any]) -> dict[str, Any]:
    """With DeepEP, default `expert_neighbours` to the expert-parallel ranks per NVLink domain."""
    training = sections.get("training")
    parallelism = sections.get("parallelism")
    cluster = sections.get("cluster")
    if (
        not isinstance(training, TrainingSection)
        or not isinstance(parallelism, ParallelismSection)
        or not isinstance(cluster, ClusterSection)
        or training.moe_dispatcher not in DEEPEP_DISPATCHERS
        or "expert_neighbours" in parallelism.model_fields_set
    ):
        return sections
    stride = 1 if parallelism.has_unsharded_experts else parallelism.tensor
    domain_size = cluster.gpus_per_node
    with suppress(UnknownHardwareError):  # validation reports it
        domain_size *= nodes_per_domain(cluster)
    ep_ranks_per_node = gcd(parallelism.expert, max(domain_size // stride, 1))
    parallelism = parallelism.with_derived(expert_neighbours=ep_ranks_per_node)
    return {**sections, "parallelism": parallelism}
