"""Decide when a rank all-gathers, reshards and reduces each FSDP unit or ZeRO bucket.

A span is a range of layers that use one unit, and a segment is the part of a pass that runs through
one span. A unit is all-gathered before a segment that needs it, unless it is still gathered. It is
resharded after its backward pass, and after its forward pass unless the backward pass follows
immediately. torch's pipelines reshard after every forward pass and never after a backward pass. A
pass without collectives is a single segment.

Source: for torch's pipelines, `PipelineStage.backward_maybe_with_nosync` of torch 2.13
(`set_reshard_after_backward(False)`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Hashable, Mapping
from functools import lru_cache
from itertools import accumulate, groupby, zip_longest
from operator import attrgetter
from typing import NamedTuple

from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import ShardingUnit, UnitSpan
from rehearsal.simulator.lowering.pass_dependencies import last_grad_pass_by_stage
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.schedules.actions import Action, PassKind, RankSchedule
from rehearsal.units import Count

_PASSES_THAT_GATHER: dict[int, tuple[PassKind, ...]] = {
    0: (),
    1: ("F",),
    2: ("F",),
    3: ("F", "B", "I"),
}


class ShardedSegment(NamedTuple):
    """The part of a forward or backward pass that uses one FSDP unit, or a whole pass.

    Fields:
        span: The FSDP unit and its layer range; None for a whole pass.
        is_gathered: Whether the unit is all-gathered before the segment.
        is_reduced: Whether the unit's gradients are reduced after the segment.
        gathered_params: Parameters that are unsharded while the segment runs.
        unsharded_grads: ZeRO-2 or ZeRO-3 gradient elements that await their reduction.
    """

    action: Action
    span: UnitSpan | None
    is_gathered: bool
    is_reduced: bool
    gathered_params: Count = 0.0
    unsharded_grads: Count = 0.0


def build_sharded_segments(
    sharding: ShardingConfig,
    rank_schedule: RankSchedule,
    spans_by_stage: Mapping[int, tuple[UnitSpan, ...]],
) -> tuple[ShardedSegment, ...]:
    """Split a rank's passes by FSDP unit, and mark where each is gathered and reduced."""
    pass_cache = _get_pass_cache(sharding, *spans_by_stage.items())
    reducing_passes = find_reducing_passes(sharding, rank_schedule)
    zero_stages = {span.unit.zero_stage for spans in spans_by_stage.values() for span in spans}
    # ZeRO-1 communicates only in a stage's first forward pass and in its last backward pass.
    is_zero1 = zero_stages <= {0, 1}
    stages_to_gather = set(spans_by_stage) if sharding.gathers_in_forward else set()
    has_zero3_units = 3 in zero_stages
    in_flight: dict[int, set[int]] = {stage: set() for stage in spans_by_stage}
    state = _ShardingState(frozenset(), frozenset())
    segments = []
    for action, next_action in zip_longest(rank_schedule, rank_schedule[1:]):
        stage, kind, microbatch = action
        is_final_backward = action in reducing_passes
        if is_zero1 and not is_final_backward and stage not in stages_to_gather:
            segments.append(ShardedSegment(action, None, False, False))
            continue
        stages_to_gather.discard(stage)
        if kind == "F":
            in_flight[stage].add(microbatch)
        else:
            in_flight[stage].discard(microbatch)
        backward_follows = next_action and next_action.stage == stage and next_action.kind != "F"
        # Only ZeRO-3 reads these two flags. Otherwise they stay False, so more passes share a plan.
        is_idle = has_zero3_units and kind != "F" and not in_flight[stage]
        is_turnaround = has_zero3_units and kind == "F" and bool(backward_follows)
        pass_flags = (is_final_backward, is_idle, is_turnaround)
        cache_key = (stage, kind, pass_flags, state)
        if cache_key not in pass_cache:
            gathered = _UnitSet(state.gathered, attrgetter("num_gathered_params"))
            accumulating = _UnitSet(state.accumulating, attrgetter("num_params"))
            planner = _PassPlanner(sharding, action, *pass_flags, gathered, accumulating)
            pass_cache[cache_key] = planner.plan_pass(spans_by_stage[stage]), planner.state
        pass_segments, state = pass_cache[cache_key]
        if pass_segments[0].action == action:
            segments += pass_segments
            continue
        # These segments were planned for another micro-batch.
        segments += [
            ShardedSegment(action, span, is_gathered, is_reduced, gathered_params, unsharded_grads)
            for _, span, is_gathered, is_reduced, gathered_params, unsharded_grads in pass_segments
        ]
    return tuple(segments)


def find_reducing_passes(
    sharding: ShardingConfig, rank_schedule: RankSchedule
) -> frozenset[Action]:
    """Return the passes that reduce the gradients which have accumulated unsharded."""
    if sharding.reduces_after_each_run:
        grad_passes = (action for action in rank_schedule if action.kind in {"B", "W"})
        runs = groupby(grad_passes, key=attrgetter("stage"))
        return frozenset(list(run)[-1] for _, run in runs)
    return frozenset(last_grad_pass_by_stage(rank_schedule).values())


@lru_cache(maxsize=64)
def _get_pass_cache(*_: Hashable) -> dict[Hashable, tuple[list[ShardedSegment], _ShardingState]]:
    """Return the cache of all-gather and reduction decisions for one sharding setup.

    They do not depend on the micro-batch, so lowering, the memory model and steps of any length
    share them.
    """
    return {}


def _merge_if_no_collectives(segments: list[ShardedSegment]) -> list[ShardedSegment]:
    """Merge the per-unit parts of a pass into one if it all-gathers and reduces nothing."""
    if any(segment.is_gathered or segment.is_reduced for segment in segments):
        return segments
    gathered_params = max(segment.gathered_params for segment in segments)
    unsharded_grads = max(segment.unsharded_grads for segment in segments)
    return [
        ShardedSegment(segments[0].action, None, False, False, gathered_params, unsharded_grads)
    ]


class _UnitSet:
    """A set of FSDP units that caches their total number of parameters."""

    def __init__(
        self, units: frozenset[ShardingUnit], get_size: Callable[[ShardingUnit], Count]
    ) -> None:
        self._units = set(units)
        self._num_params: Count | None = None if units else 0.0
        self._get_size = get_size

    def __contains__(self, unit: ShardingUnit) -> bool:
        return unit in self._units

    def snapshot(self) -> frozenset[ShardingUnit]:
        return frozenset(self._units)

    def add(self, unit: ShardingUnit) -> None:
        if unit not in self._units:
            self._units.add(unit)
            if self._num_params is not None:
                self._num_params += self._get_size(unit)

    def discard(self, unit: ShardingUnit) -> None:
        if unit in self._units:
            self._units.remove(unit)
            self._num_params = None

    @property
    def num_params(self) -> Count:
        if self._num_params is None:
            self._num_params = sum(map(self._get_size, self._units))
        return self._num_params


class _ShardingState(NamedTuple):
    """Which FSDP units are gathered, and which hold unreduced gradients, between passes."""

    gathered: frozenset[ShardingUnit]
    accumulating: frozenset[ShardingUnit]


class _PassPlanner(NamedTuple):
    """Decides which FSDP units one pass all-gathers, reshards and reduces.

    Fields:
        is_final_backward: Whether accumulated gradients are reduced in this pass.
        is_idle: Whether the stage has no micro-batch left that awaits its backward pass.
        backward_follows: Whether this is a forward pass directly before a backward pass of its
            stage.
    """

    sharding: ShardingConfig
    action: Action
    is_final_backward: bool
    is_idle: bool
    backward_follows: bool
    gathered: _UnitSet
    accumulating: _UnitSet

    @property
    def state(self) -> _ShardingState:
        """The FSDP units that are currently gathered or hold unreduced gradients."""
        return _ShardingState(self.gathered.snapshot(), self.accumulating.snapshot())

    def plan_pass(self, spans: tuple[UnitSpan, ...]) -> list[ShardedSegment]:
        """Decide the all-gather and reduction of each layer range; `spans` are in forward order."""
        ordered_spans = spans if self.action.kind == "F" else spans[::-1]
        turnaround_span = spans[-1] if self.backward_follows else None
        return _merge_if_no_collectives(
            [
                self._plan_segment(span, backward_follows=span is turnaround_span)
                for span in ordered_spans
            ]
        )

    def _plan_segment(self, span: UnitSpan, *, backward_follows: bool) -> ShardedSegment:
        """Decide whether one FSDP unit is gathered, resharded and reduced, and record it."""
        action = self.action
        unit = span.unit
        gathers_in_passes = unit.zero_stage == 3 or self.sharding.gathers_in_forward
        needs_params = gathers_in_passes and action.kind in _PASSES_THAT_GATHER[unit.zero_stage]
        needs_params = needs_params and (action.kind == "F" or unit.is_gathered_in_backward)
        is_gathered = bool(needs_params and unit.num_gathered_params and unit not in self.gathered)
        if is_gathered:
            self.gathered.add(unit)
        # Read before the reshard: the unit is still gathered while the segment runs.
        gathered_params = self.gathered.num_params
        if self._reshards(action, span, backward_follows=backward_follows):
            self.gathered.discard(unit)
        computes_grads = action.kind in {"B", "W"}
        accumulates = self.sharding.accumulates_unsharded(unit.zero_stage)
        if computes_grads and accumulates and unit.zero_stage > 1:
            self.accumulating.add(unit)
        unsharded_grads = self.accumulating.num_params
        is_due = computes_grads and (self.is_final_backward or not accumulates)
        is_reduced = bool(is_due and span.completes_grads and unit.num_params)
        if is_reduced:
            self.accumulating.discard(unit)
        return ShardedSegment(
            action, span, is_gathered, is_reduced, gathered_params, unsharded_grads
        )

    def _reshards(self, action: Action, span: UnitSpan, *, backward_follows: bool) -> bool:
        """Return whether an FSDP unit's gathered parameters are freed after its layers run."""
        if span.unit.zero_stage < 3 or not span.completes_grads or action.kind == "W":
            return False
        if action.kind == "F":
            stays_gathered = span.unit.is_root or (
                backward_follows and not self.sharding.keeps_params_after_backward
            )
            return span.unit.reshard_after_forward and not stays_gathered
        if self.sharding.keeps_params_after_backward:
            return False
        if span.unit.is_root:
            return self.is_idle
        return span.unit.reshard_after_forward or (
            self.is_idle and not self.sharding.keeps_params_until_step_end
        )


class PrefetchOrder:
    """The execution order of FSDP units, used to look up which ones are prefetched.

    As in torch, units with a lower ZeRO stage than the plan's are not prefetchable.

    Fields:
        num_before: For each entry of `segments`, how many prefetchable ones precede it.
    """

    def __init__(self, sharding: ShardingConfig, segments: tuple[ShardedSegment, ...]) -> None:
        counts_toward_prefetch = [
            segment.span is None or segment.span.unit.zero_stage == sharding.zero_stage
            for segment in segments
        ]
        self.indices = [
            index for index, is_counted in enumerate(counts_toward_prefetch) if is_counted
        ]
        self.num_before = [0, *accumulate(counts_toward_prefetch)][:-1]

    def next_indices(self, index: int, count: int) -> list[int]:
        """Return the positions of the next `count` prefetchable FSDP units after `index`."""
        start = bisect_right(self.indices, index)
        return self.indices[start : start + count]

    def earlier_index(self, index: int, count: int) -> int | None:
        """Return the position of the prefetchable unit `count` places before `index`, or None."""
        position = self.num_before[index] - count
        return self.indices[position] if position >= 0 else None
