"""Which workers of a plan exchange parameters, in predictions and in real runs alike."""

from __future__ import annotations

from rehearsal.simulator.planning.network.neighbor_graphs import (
    NeighborLists,
    build_neighbor_graph,
    follows_cables,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


def find_neighbors(plan: ResolvedPlan, num_workers: int, seed: int) -> NeighborLists:
    """Return, for each worker, the neighbours to which it sends its parameters.

    Raises:
        Infeasible: Failed links separate the workers.
    """
    sync = plan.synchronization
    if not follows_cables(sync, plan.cluster, num_workers):
        return build_neighbor_graph(sync.neighbors, num_workers, seed)
    from rehearsal.simulator.prediction.placement.node_placement import place_nodes  # noqa: PLC0415 - NumPy
    from rehearsal.simulator.prediction.workers.cabled_neighbors import follow_cables  # noqa: PLC0415 - NumPy

    return follow_cables(plan, num_workers, place_nodes(plan, plan.profile))
