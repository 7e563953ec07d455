"""Generate parallel layouts lazily, in order of their estimated step time.

A large job has millions of layouts. A priority queue holds partly chosen ones, keyed by a lower
bound on their step time, and fills in the next settings of the one at its head. Timing a layer is
expensive, so the settings that affect it (a `LayerLayout`) are explored by local search: from a few
starting layouts on to the neighbours of every layout that is nearly as fast as the head.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from heapq import heappop, heappush
from itertools import chain, count, islice
from math import inf
from operator import attrgetter
from typing import Any

from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimate, LayoutEstimator
from rehearsal.simulator.analyses.search.mixed_estimator import build_estimator
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.pipeline_estimate import PipelineEstimate
from rehearsal.simulator.analyses.search.prune_reasons import OUT_OF_MEMORY
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import LayerLayout, SearchSpace
from rehearsal.simulator.prediction.results.lazy_fields import compute_once
from rehearsal.units import Bytes, Ratio, Seconds

Candidate = tuple[Layout, LayoutEstimate]
_Push = Callable[[Seconds, Callable[[Layout], None], Layout], None]

MEMORY_TOLERANCE: Ratio = 1.03
"""Factor by which a memory estimate may be too high."""
_STANDARD_SCHEDULES = frozenset({"1f1b", "interleaved"})
_BIDIRECTIONAL_SCHEDULES = ("dualpipe", "dualpipe-v", "zb-v")
_LAYER_SIZES = attrgetter("tensor", "context", "expert", "micro")
_MAX_LAYER_LAYOUTS = 600  # the most promising ones are visited first
_MAX_LAYOUTS_WITHOUT_FIT = 60  # layer layouts to visit beyond the seeds until one fits
_MAX_ROUGH_LAYER_LAYOUTS = 48


class CandidateQueue:
    """A fastest-first queue of parallel layouts whose estimated peak memory is in a limit.

    Args:
        memory_limit: Bytes per GPU.
        pruned: Its entry `OUT_OF_MEMORY` counts the layouts above the limit.
    """

    def __init__(
        self, estimator: LayoutEstimator, memory_limit: Bytes, pruned: Counter[str]
    ) -> None:
        space = estimator.space
        self._space = space
        self._pruned = pruned
        self._slack = space.neighbour_slack
        self._max_layer_layouts = _MAX_ROUGH_LAYER_LAYOUTS if space.is_rough else _MAX_LAYER_LAYOUTS
        self._memory_limit = MEMORY_TOLERANCE * memory_limit
        self.estimator = estimator
        # Entries are (priority, tie breaker, action, item). A complete layout has no action.
        self._queue: list[tuple[Seconds, int, Callable[[Any], None] | None, Any]] = []
        self._tie_breaker = count()
        self._visited: set[LayerLayout] = set()
        self._best_times: dict[LayerLayout, Seconds] = {}
        self._best_size_times: dict[tuple[int, ...], Seconds] = {}  # by `_LAYER_SIZES`
        for seed in space.seeds():
            self._queue_pipeline_sizes(seed)
        self._max_visited = len(self._visited) + _MAX_LAYOUTS_WITHOUT_FIT

    @property
    def lower_bound(self) -> Seconds:
        """A lower bound on the estimated step time of all layouts still in the queue [s]."""
        return self._queue[0][0] if self._queue else inf

    @property
    def num_pending(self) -> int:
        """Number of complete layouts that have been estimated but not yet returned."""
        return sum(action is None for _, _, action, _ in self._queue)

    def advance(self) -> Candidate | None:
        """Pop the queue's head: return it if it is a complete layout, otherwise expand it."""
        _, _, action, payload = heappop(self._queue)
        if action is None:
            candidate: Candidate = payload
            return candidate
        action(payload)
        return None

    def add_seed(self, layout: Layout) -> None:
        """Also start the local search from a layout and its neighbours."""
        if self._space.has_layer_values(seed := LayerLayout.from_layout(layout)):
            for layer_layout in (seed, *self._space.neighbours(seed)):
                self._queue_pipeline_sizes(layer_layout)

    def stop_local_search(self) -> None:
        """Stop exploring neighbouring layouts; only those already queued are completed."""
        self._max_visited = 0

    def _push(self, time: Seconds, action: Callable[[Any], None] | None, payload: Any) -> None:
        # The counter keeps ties in insertion order and stops tuples from comparing actions.
        heappush(self._queue, (time, next(self._tie_breaker), action, payload))

    def _push_early(self, bound: Seconds, action: Callable[[Layout], None], layout: Layout) -> None:
        """Queue an action before its turn, since it may lead to a faster neighbour."""
        self._push(bound / self._slack, partial(self._run_early, bound, action), layout)

    def _run_early(self, bound: Seconds, action: Callable[[Layout], None], layout: Layout) -> None:
        # A faster layout of the same sizes, such as with less recomputation, leads the same way.
        if self._max_visited and bound <= self._best_size_times.get(_LAYER_SIZES(layout), inf):
            action(layout)
        else:
            self._push(bound, action, layout)

    def _queue_pipeline_sizes(self, layer_layout: LayerLayout) -> None:
        if layer_layout in self._visited:
            return
        self._visited.add(layer_layout)
        for layout in self._space.pipelines(layer_layout):
            time = self.estimator.bound_time(self._space.with_max_interleaving(layout))
            if layout.pipeline > 1:
                for schedule_name in _BIDIRECTIONAL_SCHEDULES:
                    variant = layout._replace(schedule=schedule_name)
                    if self._space.supports(variant, ("schedule",)):
                        time = min(time, self.estimator.bound_time(variant))
            excess = self.estimator.bound_activations(layout) / self._memory_limit
            if excess > 1:  # it can only lead to its neighbours; see `_queue_oom_neighbours`
                self._push(time * excess**2, self._queue_schedules, layout)
            else:
                self._push_early(time, self._queue_schedules, layout)

    def _queue_schedules(self, layout: Layout) -> None:
        """Queue a layout with each schedule that may fit, by a lower bound on its passes' time."""
        estimator = self.estimator
        ideal_pipeline = estimator.estimate_ideal_pipeline(layout)
        leanest = self._measure_leanest(layout, ideal_pipeline)
        min_memory = min(leanest.values(), default=inf)
        if min_memory > self._memory_limit:
            self._pruned[OUT_OF_MEMORY] += len(self._space.shardings(layout))
            self._queue_oom_neighbours(ideal_pipeline.time, min_memory, layout)
            return
        (rank,) = ideal_pipeline.ranks
        activation_bytes = rank.activation_bytes * rank.capacity_ratio
        activation_budget = self._memory_limit - min_memory + activation_bytes
        fitting_variants = [
            variant
            for variant in self._space.schedules(layout)
            if estimator.bound_activations(variant) <= activation_budget
        ]
        # One standard schedule is completed early, to decide whether the search goes on.
        standard_variants = [
            variant
            for variant in fitting_variants
            if variant.schedule in _STANDARD_SCHEDULES and variant.chunks <= 4
        ]
        early_variants = standard_variants[-1:] or fitting_variants[:1]
        # Timing the collectives costs most, and the passes alone rule out most layouts.
        get_overhead = compute_once(partial(self._bound_overhead, layout, ideal_pipeline, leanest))
        for variant in fitting_variants:
            push = self._push_early if variant in early_variants else self._push
            bound = estimator.bound_time(variant, has_sends=True)
            push(bound, partial(self._queue_with_overhead, push, bound, get_overhead), variant)

    def _queue_with_overhead(
        self, push: _Push, bound: Seconds, get_overhead: Callable[[], Seconds], layout: Layout
    ) -> None:
        push(bound + get_overhead(), self._queue_complete_layouts, layout)

    def _bound_overhead(
        self, layout: Layout, ideal_pipeline: PipelineEstimate, leanest: Mapping[Layout, Bytes]
    ) -> Seconds:
        """Return the least time that data parallelism adds to the passes of a layout that fits."""
        interleaved = self._space.with_max_interleaving(layout)
        variants = [sharded for sharded, _ in self._list_fitting(layout, ideal_pipeline, leanest)]
        if interleaved != layout:
            variants += [
                interleaved._replace(zero=each.zero, shard=each.shard) for each in variants
            ]
        time = min(self.estimator.step_time(variant, ideal_pipeline) for variant in variants)
        return time - ideal_pipeline.time

    def _measure_leanest(self, layout: Layout, pipeline: PipelineEstimate) -> dict[Layout, Bytes]:
        """Return the peak memory of each ZeRO stage with its largest shard group."""
        largest_groups: dict[int, int | None] = {}
        for zero, shard in self._space.shardings(layout):
            if zero not in largest_groups or (shard or 0) > (largest_groups[zero] or 0):
                largest_groups[zero] = shard
        leanest = (layout._replace(zero=zero, shard=size) for zero, size in largest_groups.items())
        return {sharded: self.estimator.peak_memory(sharded, pipeline) for sharded in leanest}

    def _list_fitting(
        self, layout: Layout, pipeline: PipelineEstimate, leanest: Mapping[Layout, Bytes]
    ) -> list[tuple[Layout, Bytes]]:
        """Return a layout with each sharding that fits, and its peak, given `_measure_leanest`."""
        stages = {each.zero for each, memory in leanest.items() if memory <= self._memory_limit}
        fitting = []
        for zero, shard in self._space.shardings(layout):
            if zero in stages:
                sharded = layout._replace(zero=zero, shard=shard)
                memory = leanest.get(sharded) or self.estimator.peak_memory(sharded, pipeline)
                if memory <= self._memory_limit:
                    fitting.append((sharded, memory))
        return fitting

    def _queue_complete_layouts(self, layout: Layout) -> None:
        """Queue a layout with each split of layers into stages and each ZeRO sharding option."""
        if not self._space.replica_kinds:
            for partitioned in self._list_partitions(layout):
                self._queue_shardings(partitioned)
            return
        time = self._defer_shardings(self._list_partitions(layout))
        if layout.pipeline > 1 and time < inf:
            self._push(time, self._queue_fitted, layout)  # stages that fit are no faster

    def _queue_fitted(self, layout: Layout) -> None:
        self._defer_shardings(self._list_fitted(layout))

    def _defer_shardings(self, partitions: Sequence[Layout]) -> Seconds:
        """Queue some splits by their pipeline time, and return the least.

        On unequal nodes, many splits are far slower than their bound and never get their turn.
        """
        min_time = inf
        for partitioned in partitions:
            if pipeline := self.estimator.estimate_layout_pipeline(partitioned):
                self._push_early(pipeline.time, self._queue_shardings, partitioned)
                min_time = min(min_time, pipeline.time)
        return min_time

    def _queue_shardings(self, layout: Layout) -> None:
        if (pipeline := self.estimator.estimate_layout_pipeline(layout)) is None:
            return
        leanest = self._measure_leanest(layout, pipeline)
        fitting = self._list_fitting(layout, pipeline, leanest)
        self._pruned[OUT_OF_MEMORY] += len(self._space.shardings(layout)) - len(fitting)
        for sharded, memory in fitting:
            time = self.estimator.step_time(sharded, pipeline)
            self._push(time, None, (sharded, LayoutEstimate(time, memory, pipeline.time)))
            self._queue_neighbours(time, layout)
        if fitting:  # raise the cap, unless the search was stopped (0)
            self._max_visited = self._max_visited and self._max_layer_layouts
        else:
            self._queue_oom_neighbours(pipeline.time, min(leanest.values(), default=inf), layout)

    def stage_variants(self, layout: Layout) -> list[Layout]:
        """Return `layout` with each allowed split of transformer blocks into pipeline stages."""
        partitions = self._list_partitions(layout)
        if self._space.replica_kinds:
            partitions += self._list_fitted(layout)
        return partitions

    def _list_fitted(self, layout: Layout) -> list[Layout]:
        fitted = self.estimator.fit_stages(layout)
        if fitted is None or not self._space.respects_pinned_stages(fitted):
            return []
        return [fitted] if self._space.supports(fitted, ("stages", "balance")) else []

    def _list_partitions(self, layout: Layout) -> list[Layout]:
        options = [*self.estimator.iter_stage_partitions(layout)]
        if not all(map(self._space.respects_pinned_stages, options)):
            options.append(self._space.with_user_stages(layout))
        return [
            variant
            for variant in dict.fromkeys(options)
            if self._space.respects_pinned_stages(variant)
            and (variant.pipeline == 1 or self._space.supports(variant, ("stages", "balance")))
        ]

    def _queue_oom_neighbours(self, time: Seconds, memory: Bytes, layout: Layout) -> None:
        """Queue the neighbours of an out-of-memory layout, penalized by its excess memory."""
        self._queue_neighbours(time * self._slack * (memory / self._memory_limit) ** 2, layout)

    def _queue_neighbours(self, time: Seconds, layout: Layout) -> None:
        """Queue a visit to the layouts adjacent to `layout`, prioritized by its step `time`."""
        layer_layout = LayerLayout.from_layout(layout)
        sizes = _LAYER_SIZES(layout)
        if time < self._best_times.get(layer_layout, inf):
            self._best_times[layer_layout] = time
            self._best_size_times[sizes] = min(time, self._best_size_times.get(sizes, inf))
            self._push_early(time, self._visit_neighbours, layout)

    def _visit_neighbours(self, layout: Layout) -> None:
        layer_layout = LayerLayout.from_layout(layout)
        if self._best_times[layer_layout] and len(self._visited) < self._max_visited:
            # No time beats 0, so this layout is never expanded again.
            self._best_times[layer_layout] = 0.0
            for neighbour in self._space.neighbours(layer_layout):
                self._queue_pipeline_sizes(neighbour)


def find_leanest_layout(request: SearchRequest) -> Layout | None:
    """Return the layout on the most nodes whose estimated peak memory is lowest."""
    space = SearchSpace(replace(request, is_rough=True), request.nodes[-1])
    queue = CandidateQueue(estimator := build_estimator(space), inf, Counter())
    peaks = {
        layout: estimator.peak_memory(layout, pipeline)
        for base in chain.from_iterable(map(space.pipelines, space.seeds()))
        for scheduled in islice(space.schedules(base), 1)
        for staged in queue.stage_variants(scheduled)
        if (pipeline := estimator.estimate_layout_pipeline(staged))
        for layout in (staged._replace(zero=z, shard=size) for z, size in space.shardings(base))
    }
    return min(peaks, key=peaks.__getitem__, default=None)
