"""Add the forward pass of a sharded reference model to a rank's passes.

A frozen model is wrapped like the policy. Each FSDP unit is all-gathered once per micro-batch, and
freed after its layers. Under LoRA the reference uses the policy's own units, so those that stay
gathered between the two forward passes are not gathered again.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter

from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import ShardedSegment
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import (
    ShardingUnit,
    UnitSpan,
    get_unit_spans,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.post_training.objectives import reference_shares_weights
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig


def with_reference_segments(
    plan: ResolvedPlan,
    sharding: ShardingConfig,
    segments: tuple[ShardedSegment, ...],
    stages: tuple[LoweredStage, ...],
) -> tuple[ShardedSegment, ...]:
    """Return a rank's `segments` with those of the reference before each forward pass."""
    references = [lowered.reference for lowered in stages if lowered.reference]
    if not references:
        return segments
    is_shared = reference_shares_weights(plan.model, plan.training)
    if is_shared:
        spans = get_unit_spans(plan, sharding, stages)
    else:
        spans = get_unit_spans(references[0].plan, sharding, [each.lowered for each in references])
    gathers = {
        stage: list(_iter_gathers(plan, sharding, stage_spans, is_shared=is_shared))
        for stage, stage_spans in spans.items()
    }
    # Only a pass that is a single segment may lack a span.
    whole_stages = {
        stage.index: UnitSpan(ShardingUnit(f"stage {stage.index}", 0.0), 0, len(stage.layers) - 1)
        for stage in (lowered.stage for lowered in stages)
    }
    result: list[ShardedSegment] = []
    for action, pass_segments in groupby(segments, attrgetter("action")):
        if action.kind != "F":
            result += pass_segments
            continue
        result += [ShardedSegment(action, *gather, False) for gather in gathers[action.stage]]
        whole_stage = whole_stages[action.stage]
        result += [segment._replace(span=segment.span or whole_stage) for segment in pass_segments]
    return tuple(result)


def _iter_gathers(
    plan: ResolvedPlan, sharding: ShardingConfig, spans: tuple[UnitSpan, ...], *, is_shared: bool
) -> Iterator[tuple[UnitSpan, bool]]:
    """Yield each layer range of the reference, and whether its unit is all-gathered first."""
    for span in spans:
        unit = span.unit
        is_gathered = unit.zero_stage == 3 and span.completes_grads  # once for the root
        if unit.is_root and plan.parallelism.fsdp_version == 1:
            is_gathered = False  # only a backward pass would reshard it
        if is_shared:
            is_last = span is spans[-1] and not sharding.keeps_params_after_backward
            is_gathered &= unit.reshard_after_forward and not (unit.is_root or is_last)
        yield span._replace(is_reference=True), is_gathered
