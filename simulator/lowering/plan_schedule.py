"""Build the pipeline schedule that a plan specifies."""

from __future__ import annotations

from functools import lru_cache

from rehearsal.simulator.lowering.layers.per_layer_sharding import apply_layer_overrides
from rehearsal.simulator.lowering.layers.saved_activations import (
    saved_activation_bytes,
    wgrad_saved_bytes,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.schedules.overlapped_passes import OverlapPairs
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES, build_schedule
from rehearsal.simulator.primitives.schedules.zero_bubble_search import PassTimes
from rehearsal.units import Ratio

_MAX_CACHED_FORWARDS = 20_000  # a longer schedule is not cached
_cached_schedule = lru_cache(maxsize=32)(build_schedule)


def build_plan_schedule(
    plan: ResolvedPlan, pass_times: PassTimes | None = None, *, num_microbatches: int | None = None
) -> Schedule:
    """Build the plan's schedule, with one action list per pipeline rank.

    An automatic schedule is optimized for `pass_times`, which are equal by default.
    `num_microbatches` overrides the plan's count.
    """
    parallelism = plan.parallelism
    count = num_microbatches or plan.num_microbatches
    is_too_large = count * parallelism.num_stages > _MAX_CACHED_FORWARDS
    return (build_schedule if is_too_large else _cached_schedule)(
        parallelism.schedule,
        parallelism.pipeline,
        count,
        parallelism.virtual_stages,
        times=pass_times or PassTimes(),
        memory_limit=parallelism.memory_limit,
        is_overlapped=parallelism.overlaps_passes,
    )


def find_overlapped_pairs(plan: ResolvedPlan, pipeline_schedule: Schedule) -> OverlapPairs:
    """Return the forward and backward passes that overlap in a schedule."""
    parallelism = plan.parallelism
    find_pairs = SCHEDULES[parallelism.schedule].find_pairs
    return find_pairs(pipeline_schedule) if find_pairs and parallelism.overlaps_passes else {}


def wgrad_activation_fraction(plan: ResolvedPlan) -> Ratio:
    """Return the fraction of a block's activations kept for its weight-gradient pass."""
    block = plan.built_model.first_block
    recompute = plan.layer_settings(block).recompute
    shard = apply_layer_overrides(plan, block, plan.timing_shard_spec)
    saved_bytes = saved_activation_bytes(block, shard, recompute)
    return min(wgrad_saved_bytes(block, shard) / saved_bytes, 1.0) if saved_bytes else 1.0
