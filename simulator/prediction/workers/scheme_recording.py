"""The recording of a plan's scheme function, with the neighbours that its workers have."""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.workers.scheme_cycle import (
    Recording,
    build_program,
    record_program,
)
from rehearsal.simulator.prediction.workers.worker_neighbors import find_neighbors


def record_scheme(plan: ResolvedPlan, seed: int) -> Recording:
    """Check and record the plan's scheme function.

    Raises:
        PlanError: The function fails, deadlocks or misuses its worker.
    """
    sync = plan.synchronization
    num_workers = sync.workers or plan.parallelism.data
    program = build_program(sync, find_neighbors(plan, num_workers, seed))
    if plan.cluster.has_graph:
        from rehearsal.simulator.prediction.placement.peer_traffic import record_unplaced  # noqa: PLC0415 - NumPy

        # The placement has needed a recording, which takes most of a prediction's time.
        unplaced = record_unplaced(plan, num_workers)
        if not unplaced.reads_graph:
            return unplaced._replace(program=program)
    return record_program(program)
