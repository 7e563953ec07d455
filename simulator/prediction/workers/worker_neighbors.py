"""Which workers of a plan exchange parameters, in predictions and in real runs alike."""

from __future__ import annotations

from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists, build_neighbor_graph
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


def find_neighbors(plan: ResolvedPlan, num_workers: int, seed: int) -> NeighborLists:
    """Return, for each worker, the neighbours to which it sends its parameters.

    Raises:
        Infeasible: Failed links separate the workers.
    """
    sync = plan.synchronization
    # Workers with their own uplinks do not use the cluster's cables.
    has_cables = plan.cluster.has_graph and plan.cluster.nodes > 1 and sync.bandwidth is None
    if not has_cables or num_workers == 1 or sync.neighbors not in {"ring", "topology"}:
        return build_neighbor_graph(sync.neighbors, num_workers, seed)
    from rehearsal.simulator.prediction.workers.cabled_neighbors import follow_cables  # noqa: PLC0415 - NumPy

    return follow_cables(plan, num_workers)
