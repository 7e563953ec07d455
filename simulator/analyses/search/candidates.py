"""Layouts in the order of their estimated step time, generated on demand.

A large job has millions of layouts, so they are not listed. A priority queue holds
partial layouts under a lower bound on their step time, and completes one when it comes
to the front. Pricing a layer is the expensive part: layer layouts are reached by a
walk from several seeds, which goes on wherever a result is within reach of the front.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import inf
from typing import Any

from rehearsal.simulator.analyses.search.estimates import Estimate, Estimator
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.space import LayerLayout, Space
from rehearsal.simulator.analyses.search.stages import partitions
from rehearsal.topologies.units import Bytes, Ratio, Seconds

Candidate = tuple[Layout, Estimate]

MEMORY_ERROR: Ratio = 1.03
"""Factor by which a memory estimate may be too high."""
_REACH: Ratio = 1.07  # a layout this much slower may still have a faster neighbour
_ORDINARY = frozenset({"1f1b", "interleaved"})
_TWO_WAY = ("dualpipe", "dualpipe-v", "zb-v")
_MAX_PRICED = 600  # layer layouts; the most promising ones are reached first
_MAX_WALK = 60  # layer layouts to price beyond the seeds while none has fitted


class Candidates:
    """The layouts of a space whose estimated memory is within a limit.

    Args:
        space: of the layouts.
        memory: the limit per GPU [B].
        pruned: counts the layouts that exceed it.
    """

    def __init__(self, space: Space, memory: Bytes, pruned: Counter[str]) -> None:
        self._space, self._memory, self._pruned = space, MEMORY_ERROR * memory, pruned
        self.estimator = Estimator(space)
        self._queue: list[tuple[Seconds, int, Callable[[Any], None] | None, Any]] = []
        self._order = count()
        self._priced: set[LayerLayout] = set()
        self._walked: dict[LayerLayout, Seconds] = {}
        for seed in space.seeds():
            self._price(seed)
        self._max_priced = len(self._priced) + _MAX_WALK

    @property
    def bound(self) -> Seconds:
        """The lowest estimate that `advance` can still return [s]."""
        return self._queue[0][0] if self._queue else inf

    @property
    def num_waiting(self) -> int:
        """Complete layouts that were estimated and not yet returned [1]."""
        return sum(action is None for _, _, action, _ in self._queue)

    def advance(self) -> Candidate | None:
        """Take one step; return the next layout if that step reached one."""
        _, _, action, item = heappop(self._queue)
        if action is None:
            candidate: Candidate = item
            return candidate
        action(item)
        return None

    def stop_walking(self) -> None:
        """Price no further layer layouts."""
        self._max_priced = 0

    def _push(self, time: Seconds, action: Callable[[Any], None] | None, item: Any) -> None:
        heappush(self._queue, (time, next(self._order), action, item))

    def _price(self, layer: LayerLayout) -> None:
        if layer in self._priced:
            return
        self._priced.add(layer)
        for layout in self._space.pipelines(layer):
            time = self.estimator.bounds(self._space.most_interleaved(layout)).time
            if layout.pipeline > 1:
                rest = (layout._replace(schedule=name) for name in _TWO_WAY)
                allowed = (x for x in rest if self._space.supports(x, ("schedule",)))
                time = min([time, *(self.estimator.bounds(x).time for x in allowed)])
            self._push(time / _REACH, self._add_schedules, layout)

    def _add_schedules(self, layout: Layout) -> None:
        """Queue each schedule of a layout, under a bound that includes the sharding."""
        estimator, passes = self.estimator, self.estimator.ideal(layout)
        shardings = [
            layout._replace(zero=zero, shard=shard) for zero, shard in self._space.shardings(layout)
        ]
        memories = [estimator.memory(each, passes) for each in shardings]
        least = min(memories, default=inf)
        if least > self._memory:
            self._pruned["out of memory"] += len(shardings)
            self._walk_over(passes.time, least, layout)
            return
        overhead = -passes.time + min(
            estimator.step_time(variant, passes)
            for each, memory in zip(shardings, memories, strict=True)
            if memory <= self._memory
            for variant in {each, self._space.most_interleaved(each)}
        )
        room = self._memory - least + passes.ranks[0].other
        bounds = {x: estimator.bounds(x) for x in self._space.schedules(layout)}
        fitting = [x for x in bounds if bounds[x].memory <= room]
        # One ordinary schedule is completed early, to decide whether the walk goes on.
        ordinary = [x for x in fitting if x.schedule in _ORDINARY and x.chunks <= 4]
        scout = ordinary[-1:] or fitting[:1]
        for each in fitting:
            time = bounds[each].time + overhead
            self._push(time / (_REACH if each in scout else 1), self._complete, each)

    def _complete(self, layout: Layout) -> None:
        """Queue a layout with each assignment of stages and each sharding."""
        for staged in self.with_stages(layout):
            passes = self.estimator.pipeline(staged)
            if passes is None:
                continue
            least = inf
            for zero, shard in self._space.shardings(layout):
                each = staged._replace(zero=zero, shard=shard)
                memory = self.estimator.memory(each, passes)
                least = min(least, memory)
                if memory > self._memory:
                    self._pruned["out of memory"] += 1
                    continue
                time = self.estimator.step_time(each, passes)
                self._push(time, None, (each, Estimate(time, memory, time - passes.time)))
                self._walk_at(time, layout)
                self._max_priced = self._max_priced and _MAX_PRICED
            if least > self._memory:
                self._walk_over(passes.time, least, layout)

    def with_stages(self, layout: Layout) -> list[Layout]:
        """`layout` with each allowed assignment of blocks to stages."""
        options = [*partitions(layout, self.estimator.costs(layout))]
        if not all(map(self._space.keeps_stages, options)):
            options.append(self._space.with_own_stages(layout))
        return [
            each
            for each in dict.fromkeys(options)
            if self._space.keeps_stages(each)
            and (each.pipeline == 1 or self._space.supports(each, ("stages", "balance")))
        ]

    def _walk_over(self, time: Seconds, memory: Bytes, layout: Layout) -> None:
        """The same as `_walk_at` for a layout that is out of memory, with a penalty."""
        self._walk_at(time * _REACH * (memory / self._memory) ** 2, layout)

    def _walk_at(self, time: Seconds, layout: Layout) -> None:
        """Visit the neighbours of a layout once `time` is within reach of the front."""
        layer = LayerLayout.of(layout)
        if time < self._walked.get(layer, inf):
            self._walked[layer] = time
            self._push(time / _REACH, self._walk, layer)

    def _walk(self, layer: LayerLayout) -> None:
        if self._walked[layer] and len(self._priced) < self._max_priced:
            self._walked[layer] = 0.0
            for neighbour in self._space.neighbours(layer):
                self._price(neighbour)
