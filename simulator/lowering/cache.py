"""Cache lowering results across plans that differ only in hardware or global batch size.

Lowering reads no device or link data, so a different network, calibration profile or price gives
the same workload. Global batch sizes share their stages and the short steps from which they are
extrapolated. The cache keys are the plan sections that define the workload.
"""

from __future__ import annotations

from dataclasses import field
from functools import lru_cache

from rehearsal.models.model import Model
from rehearsal.models.records import record
from rehearsal.simulator.lowering.data_parallel.embedding_tables import has_embedding_tables
from rehearsal.simulator.lowering.lower import lower
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, lower_stages, match_partition
from rehearsal.simulator.planning.post_training.objectives import Role, other_reference_name
from rehearsal.simulator.planning.post_training.role_plans import derive_role_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.value_types import RANK_ORDERS
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.workload import Workload
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits

MAX_CACHED_OPS = 250_000
"""Of all cached workloads, if there are more than the minimum; enough for most searches."""
_MAX_CACHED_PASSES = 20_000  # a longer step is not cached
_MIN_WORKLOADS = 16
_MAX_WORKLOADS = 256
# Lower bounds on the simulator's own CPU time [s] and memory [B].
_COST_PER_PASS = 4e-6, 500.0
_COST_PER_PIPELINED_PASS = 10e-6, 1.1e3
_COST_PER_ALL_GATHER = 20e-6, 1.5e3


@record()
class _StagesKey:
    """Cache key of `lower_stages`.

    Fields:
        model: Compared by identity, because a file may define it.
        blocks_per_stage: Overrides the plan's partition.
        sections: The plan sections that affect the workload.
        cluster_shape: Nodes and devices per node, which place servers and replicas.
    """

    model: Model
    blocks_per_stage: tuple[int, ...] | None
    sections: tuple[object, ...]
    cluster_shape: tuple[int, int]
    plan: ResolvedPlan = field(compare=False)


@record()
class _WorkloadKey:
    """Cache key of `lower`; the identity of `stages` stands in for the plan."""

    stages: tuple[LoweredStage, ...]
    schedule: Schedule = field(hash=False)  # slow to hash, rarely differs
    plan: ResolvedPlan = field(compare=False)


_workloads: dict[_WorkloadKey, Workload] = {}  # the most recently used is last


def get_lowered_stages(
    plan: ResolvedPlan, blocks_per_stage: tuple[int, ...] | None
) -> tuple[LoweredStage, ...]:
    """Return the plan's lowered stages from a cache that ignores the rank order."""
    parallelism = plan.parallelism
    if parallelism.order != RANK_ORDERS[0]:
        parallelism = parallelism.model_copy(update={"order": RANK_ORDERS[0]})
    sections = (
        plan.model,
        _get_batch_key(plan),
        parallelism,
        plan.training,
        plan.synchronization,
        plan.stage_times,
        plan.shard_spec.adopts_grads,
        # A file may define the reference model too.
        other_reference_name(plan.training) and derive_role_plan(plan, "reference").built_model,
    )
    cluster_shape = (plan.cluster.nodes, plan.cluster.gpus_per_node)
    return _cached_stages(
        _StagesKey(plan.built_model, blocks_per_stage, sections, cluster_shape, plan)
    )


def _get_batch_key(plan: ResolvedPlan) -> object:
    """Return what stages, ops and memory depend on in `[batch]`, given a schedule.

    The global batch size matters only if it sets the lookups in embedding tables or the tokens of
    the slowest rank, or leaves no gradients to accumulate.
    """
    batch = plan.batch
    if batch.mean_length is not None or has_embedding_tables(plan.built_model):
        return batch
    return batch.model_copy(update={"global_": 0}), plan.num_microbatches == 1


def get_role_stages(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], role: Role
) -> tuple[ResolvedPlan, tuple[LoweredStage, ...]]:
    """Return the plan and the lowered stages of one model of a job, split like its `stages`."""
    role_plan = derive_role_plan(plan, role)
    return role_plan, get_lowered_stages(role_plan, match_partition(stages, role_plan.built_model))


def get_workload(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], schedule: Schedule
) -> Workload:
    """Return the ops of one training step, lowering the plan only on a cache miss."""
    key = _WorkloadKey(stages, schedule, plan)
    check_limits([_estimate_simulation_cost(plan, stages, schedule)])
    if sum(map(len, schedule)) > _MAX_CACHED_PASSES:
        return lower(plan, stages, schedule)
    workload = _workloads.pop(key, None)
    if workload is None:
        _evict_workloads()
        workload = lower(plan, stages, schedule)
    _workloads[key] = workload
    return workload


def _evict_workloads() -> None:
    """Drop the least recently used workloads, but keep many if they take little memory.

    The ranges of a sweep need its workloads again once all points are done. Those share a few
    tables of ops, whereas each layout of a search has its own.
    """
    num_ops = 0
    tables = set()
    for age, (key, workload) in enumerate(reversed(_workloads.copy().items()), 1):
        if workload.op_table not in tables:
            tables.add(workload.op_table)
            num_ops += len(workload.op_table.ranks)
        if age >= _MAX_WORKLOADS or (age >= _MIN_WORKLOADS and num_ops > MAX_CACHED_OPS):
            _workloads.pop(key, None)


def _estimate_simulation_cost(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], schedule: Schedule
) -> SimulationCost:
    """Return a lower bound on the simulator's own CPU time and memory for one step."""
    parallelism = plan.parallelism
    count = sum(map(len, schedule))
    time, memory = _COST_PER_PIPELINED_PASS if len(schedule) > 1 else _COST_PER_PASS
    cause = f"all {count:,} passes of the step must be simulated"
    is_zero3 = parallelism.zero == 3 and parallelism.shard > 1
    if is_zero3 and parallelism.reshard and not parallelism.layers:
        num_layers = sum(len(lowered.stage.layers) for lowered in stages)
        # Each layer is gathered once for the forward and once for the backward pass.
        count = 2 * num_layers * (1 + max(action.microbatch for action in schedule[0]))
        time, memory = _COST_PER_ALL_GATHER
        cause = f"all {count:,} ZeRO-3 all-gathers of the step must be simulated"
    hint = "use fewer micro-batches, and scale the step time by their number"
    return SimulationCost(count * time, "batch.global", cause, hint, count * memory)


@lru_cache(maxsize=_MAX_WORKLOADS)
def _cached_stages(key: _StagesKey) -> tuple[LoweredStage, ...]:
    return lower_stages(key.plan, key.blocks_per_stage)
