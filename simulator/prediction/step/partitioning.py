"""Turn a `ResolvedPlan` into a `ScheduledPlan`: lowered pipeline stages and their schedule.

The peak memory needs no more than this, so it can be predicted without building a step's ops.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache

from rehearsal.simulator.lowering.cache import get_lowered_stages
from rehearsal.simulator.lowering.stage_balance import balance_stages
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, lower_layer
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.schedule_choice import choose_schedule
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan


def schedule_plan(plan: ResolvedPlan) -> ScheduledPlan:
    """Partition a plan into stages and add its pipeline schedule."""
    return add_schedule(partition_plan(plan))


def partition_plan(plan: ResolvedPlan) -> ScheduledPlan:
    """Partition a plan into lowered stages, without a schedule."""
    cost_model = build_cost_model(plan)
    stages = get_lowered_stages(plan, balance_stages_by_time(plan, cost_model))
    if cost_model.servers:
        cost_model = replace(cost_model, servers=cost_model.servers.with_stages(stages))
    return ScheduledPlan(plan, _reuse_cost_model(cost_model, stages), stages, ())


def add_schedule(partitioned_plan: ScheduledPlan) -> ScheduledPlan:
    """Add the pipeline schedule to a partitioned plan."""
    schedule = choose_schedule(
        partitioned_plan.resolved, partitioned_plan.stages, partitioned_plan.cost_model
    )
    return replace(partitioned_plan, schedule=schedule)


def balance_stages_by_time(plan: ResolvedPlan, cost_model: CostModel) -> tuple[int, ...] | None:
    """Return the blocks per stage that balance the estimated times, if requested.

    Sends are ignored, because all stages but the first and last send the same.
    """
    model = plan.built_model
    parallelism = plan.parallelism
    if parallelism.balance != "time":
        return None
    if plan.work_split and plan.work_split.blocks_per_stage:
        return plan.work_split.blocks_per_stage
    if parallelism.num_stages == 1:
        return (model.num_blocks,)
    shard = plan.timing_shard_spec
    time_by_layer = {
        layer: float(cost_model.layer_time(lower_layer(plan, layer, shard)))
        for layer in set(model.layers)
    }
    embedding_times, block_times, head_times = (
        tuple(time_by_layer[layer] for layer in model.layers if layer.role == role)
        for role in ("embedding", "block", "head")
    )
    return balance_stages(
        block_times, parallelism.num_stages, sum(embedding_times), sum(head_times)
    )


def _reuse_cost_model(cost_model: CostModel, stages: tuple[LoweredStage, ...]) -> CostModel:
    """Return an equal cost model that has already timed these stages, if there is one."""
    hardware = IdentityKey(cost_model.cluster), IdentityKey(cost_model.profile)
    return _get_first_cost_model(_CostModelKey(stages, hardware, cost_model))


@dataclass(frozen=True, slots=True)
class _CostModelKey:
    stages: tuple[LoweredStage, ...]
    hardware: tuple[IdentityKey, IdentityKey]
    cost_model: CostModel = field(hash=False)


@lru_cache(maxsize=32)
def _get_first_cost_model(key: _CostModelKey) -> CostModel:
    return key.cost_model
