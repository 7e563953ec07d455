"""Where a communication library cannot see the links that limit it."""

from __future__ import annotations

from rehearsal.simulator.cost_models.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
    FASTEST_ALGORITHM,
    LIBRARY_FASTEST_ALGORITHM,
)
from rehearsal.simulator.planning.auto_algorithm import (
    LibraryPlan,
    has_fixed_algorithms,
    is_limited_to_library,
)
from rehearsal.simulator.planning.sites import count_sites
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.topologies.units import Ratio

_MIN_NOTED_RATIO: Ratio = 1.1


def has_unseen_links(cluster: ClusterSection) -> bool:
    """Return whether a cluster has several sites, or a graph without switches between its nodes."""
    if count_sites(cluster) > 1:
        return True
    if cluster.network is None or cluster.network.topology == "switch" or cluster.nodes == 1:
        return False
    from rehearsal.simulator.planning.cluster_graph import build_routed_network  # noqa: PLC0415 - NumPy

    return not build_routed_network(cluster).network.num_switches


def find_other_algorithm(plan: LibraryPlan) -> str | None:
    """Return the meaning of `auto` that the plan does not have; None if it cannot matter."""
    sync, cluster, parallelism = plan.synchronization, plan.cluster, plan.parallelism
    worker_size = cluster.num_devices // (sync.workers or parallelism.data)
    averages_replicas = sync.spec.reduces_in_step or sync.all_reduces_parameters
    has_collectives = averages_replicas or worker_size > cluster.devices_per_node
    if sync.algorithm != AUTO_ALGORITHM or not has_collectives:
        return None
    if not (has_fixed_algorithms(cluster) and has_unseen_links(cluster)):
        return None
    return FASTEST_ALGORITHM if is_limited_to_library(plan) else LIBRARY_FASTEST_ALGORITHM


def is_large_gap(ratio: Ratio | None) -> bool:
    """Return whether the times under the two meanings of `auto` differ enough to give both."""
    return ratio is not None and max(ratio, 1 / ratio) > _MIN_NOTED_RATIO
