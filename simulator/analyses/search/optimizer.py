"""Finds the fastest layout on a given number of nodes, with few predictions.

The most promising candidate is predicted next. Each prediction corrects the estimates
of similar candidates. When no candidate is expected to beat the best layout, all single
changes to that layout become candidates too, until none of them improves on it.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from operator import ne
from typing import NamedTuple

from rehearsal.simulator.analyses.search.candidates import MEMORY_ERROR, Candidates
from rehearsal.simulator.analyses.search.estimates import Estimate
from rehearsal.simulator.analyses.search.evaluation import Evaluator, is_safe, step_time
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.space import Space
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.topologies.units import Bytes, Count, Ratio, Seconds

NUM_ALTERNATIVES = 3
"""Layouts of different families that a search tries to offer."""
MAX_WORK: Count = 600_000
"""Work after which a search without a time budget stops; see `Evaluator.work`."""

_DECAY: Ratio = 0.8  # of a correction, for each field in which two layouts differ
_LOWEST_RATIO: Ratio = 0.97  # a prediction further below its estimate is an outlier
_GAIN: Ratio = 0.995  # of the best step time: a candidate below it is always predicted
# Estimates can be too high, so a few candidates above that get the benefit of the
# doubt: more of it if nothing similar was predicted.
_DOUBT: Ratio = 1.06
_NEAR_DOUBT: Ratio = 1.01
_DOUBT_WORK: Count = 48_000
_MAX_DOUBTS = 8
_NEIGHBOUR_WORK: Count = 64_000  # for single changes that are not expected to win
_MAX_NEIGHBOURS = 40
_USUAL_ERROR: Ratio = 0.1  # of an estimate
_MAY_HIDE: Ratio = 0.6  # of a neighbour's estimated data-parallel time
_LONGEST: Count = 60_000  # of one prediction, unless there is a time budget
_WORK_PER_SECOND = 10_000  # roughly
_LONG_GAIN: Ratio = 0.99  # what `_GAIN` is for a long prediction
_LONG: Count = 40_000  # work from which a prediction is long
_HANDICAP: Ratio = 0.02  # quick predictions come first, and may rule out long ones
_ALTERNATIVE: Ratio = 1.5  # of the best step time: a slower layout is no alternative
_MEMORY_SAMPLES = 3  # of underestimated memory, before similar layouts are pruned
_MAX_RISKY = 2
_MAX_TRIES = 12  # to find one alternative or one risky layout


class Limit(NamedTuple):
    """When to stop: a `time.monotonic` deadline [s], or an amount of work [1]."""

    deadline: Seconds = inf
    work: Count = inf


@dataclass(slots=True)
class _Entry:
    """A candidate, and the error of the nearest layout that was predicted."""

    layout: Layout
    estimate: Estimate
    work: Count
    distance: int = len(Layout._fields) + 1
    ratio: Ratio = 1.0


@dataclass(slots=True)
class Outcome:
    """What a search has found so far.

    Fields:
        points: the predicted layouts.
        pruned: the number of other layouts, by reason.
        is_complete: whether no search had to stop at its `Limit`.
    """

    points: dict[Layout, Point] = field(default_factory=dict)
    pruned: Counter[str] = field(default_factory=Counter)
    is_complete: bool = True


class Optimizer:
    """One search on `nodes` nodes, which adds its results to `outcome`."""

    def __init__(
        self, request: Request, nodes: int, evaluator: Evaluator, outcome: Outcome
    ) -> None:
        self._request, self._evaluator, self._outcome = request, evaluator, outcome
        self._space = Space(request, nodes)
        self._candidates = Candidates(self._space, request.memory, outcome.pruned)
        self._pool: list[_Entry] = []
        self._near_limit: list[_Entry] = []
        self._seen: set[Layout] = set()
        self._ratios: list[tuple[Layout, Ratio]] = []
        # Prediction over estimate: for each `_formula` seen so far, and for any other.
        self._bases: dict[tuple[bool, ...], Ratio] = {}
        self._base: Ratio = 1.0
        self._is_modelled = not request.plan.is_run
        self._safe: dict[Layout, Seconds] = {}
        self._doubt_work, self._neighbour_work = _DOUBT_WORK, _NEIGHBOUR_WORK
        self._refined: Layout | None = None
        # Peak memory over its estimate, for layouts that keep activations alike.
        self._memory_errors: dict[tuple[object, ...], list[Ratio]] = {}
        self._limit = Limit()
        self._show: Callable[[Layout], None] = lambda _: None

    def run(self, limit: Limit, show: Callable[[Layout], None]) -> None:
        """Find the best layout, then alternatives to it, then faster but risky ones."""
        self._limit, self._show = limit, show
        self._find_best()
        self._candidates.stop_walking()
        self._find_alternatives()
        self._find_risky()
        self._find_best()  # either may have come across a better layout
        waiting = len(self._pool) + self._candidates.num_waiting
        is_complete = self._outcome.is_complete
        reason = "estimated to be slower" if is_complete else "not predicted"
        self._outcome.pruned[reason] += waiting
        self._outcome.pruned["close to OOM"] += len(self._near_limit)

    def _find_best(self) -> None:
        """Predict candidates until none may win, and no single change either."""
        while not self._must_stop():
            doubt = _DOUBT if self._doubt_work > 0 else _GAIN
            entry = self._next(self._best * doubt, self._may_win)
            best = min(self._safe, key=self._safe.__getitem__, default=None)
            if not entry and best and best != self._refined:
                self._refined = best
                self._try_single_changes(best)
                continue
            # Long predictions come last: the others may have ruled them out by then.
            entry = entry or self._next(self._best * _LONG_GAIN, lambda _: True)
            if entry is None:
                return
            if self._safe and not self._can_afford(entry):
                self._outcome.is_complete = False
                self._outcome.pruned["too long to predict"] += 1
                continue
            self._predict(entry, self._request.safe_memory)

    def _can_afford(self, entry: _Entry) -> bool:
        """Whether a prediction is expected to end within the limit."""
        left = (self._limit.deadline - time.monotonic()) * _WORK_PER_SECOND
        if not self._request.budget:
            left = _LONGEST
        return entry.work <= min(left, self._limit.work - self._evaluator.work)

    def first(self, limit: Limit) -> Point | None:
        """Any layout that fits, after as little work as possible."""
        self._limit = limit
        self._candidates.stop_walking()
        while not self._safe and not self._must_stop():
            if not (entry := self._next(inf, lambda _: True)):
                break
            self._predict(entry, self._request.safe_memory)
        return next((self._outcome.points[layout] for layout in self._safe), None)

    @property
    def _best(self) -> Seconds:
        return min(self._safe.values(), default=inf)

    def _must_stop(self) -> bool:
        """Whether the limit is reached; a deadline waits for the first result."""
        if time.monotonic() > self._limit.deadline:
            self._candidates.stop_walking()
            self._outcome.is_complete = False
            return bool(self._safe) or self._evaluator.work > MAX_WORK
        if self._evaluator.work > self._limit.work:
            self._outcome.is_complete = False
            return True
        return False

    def _expected(self, entry: _Entry) -> Seconds:
        """A candidate's estimate, corrected optimistically by the predictions [s]."""
        base = self._bases.get(_formula(entry.layout))
        if base is None:
            return entry.estimate.time * self._base
        shift = (entry.ratio - base) * _DECAY ** (entry.distance - 1)
        return entry.estimate.time * (base + shift)

    def _priority(self, entry: _Entry) -> Seconds:
        """Near ties go to the layout that is quicker to predict, and so simpler [s]."""
        return self._expected(entry) * (1 + _HANDICAP * min(entry.work / _LONG, 1))

    def _may_win(self, entry: _Entry) -> bool:
        expected = self._expected(entry)
        if entry.work > _LONG:
            return False
        if expected < self._best * _GAIN:
            return True
        doubt = _DOUBT if entry.distance > 2 else _NEAR_DOUBT
        return expected < self._best * doubt and entry.work < self._doubt_work / 3

    def _next(self, limit: Seconds, accepts: Callable[[_Entry], bool]) -> _Entry | None:
        """Take the most promising accepted candidate that is expected below `limit`."""
        options = (e for e in self._pool if self._expected(e) < limit and accepts(e))
        best = min(options, key=self._priority, default=None)
        front = self._priority(best) if best else limit
        while self._candidates.bound * self._base < front and not self._must_stop():
            candidate = self._candidates.advance()
            entry = candidate and self._add(*candidate)
            if entry and self._priority(entry) < front and accepts(entry):
                best, front = entry, self._priority(entry)
        if best:
            self._pool.remove(best)
        return best

    def _add(self, layout: Layout, estimate: Estimate | None) -> _Entry | None:
        """Add a candidate; None if it is known or cannot be the winner."""
        if estimate is None or layout in self._seen:
            return None
        if estimate.memory > MEMORY_ERROR * self._request.memory:
            return None
        self._seen.add(layout)
        entry = _Entry(layout, estimate, self._evaluator.work_of(layout))
        for other, ratio in self._ratios:
            _learn(entry, other, ratio)
        if estimate.memory > MEMORY_ERROR * self._request.safe_memory:
            self._near_limit.append(entry)
            return None
        self._pool.append(entry)
        return entry

    def _try_single_changes(self, best: Layout) -> None:
        """Add the neighbours of the best layout, and predict those that are close.

        The overlap of data-parallel collectives is the weakest part of an estimate, so
        a neighbour is close if it would win with most of their time hidden.
        """
        estimator, layouts = self._candidates.estimator, []
        for changed in self._space.single_changes(best):
            for layout in self._candidates.with_stages(changed):
                self._add(layout, estimator(layout))
                layouts.append(layout)
        by_time = best._replace(balance="time", stages=None)
        if best.stages and self._space.keeps_stages(by_time):
            # The engine breaks ties between cuts in its own way, which may be better.
            self._add(by_time, estimator(best))
        neighbours, before = {*layouts, by_time}, self._best
        while self._best == before and not self._must_stop():
            entries = [e for e in self._pool if e.layout in neighbours]
            entries = [e for e in entries if e.work < self._neighbour_work / 2]
            entry = min(entries, key=self._at_best, default=None)
            if entry is None or self._at_best(entry) > before:
                return
            self._pool.remove(entry)
            if self._predict(entry, self._request.safe_memory):
                self._neighbour_work -= max(entry.work, _NEIGHBOUR_WORK / _MAX_NEIGHBOURS)

    def _at_best(self, entry: _Entry) -> Seconds:
        """A neighbour's lowest plausible step time, given the errors so far [s]."""
        best, shard = self._refined, entry.layout.shard
        if best and best.shard and shard in {2 * best.shard, best.shard / 2}:
            is_adjacent = entry.layout == best._replace(shard=shard)
            if is_adjacent:  # estimates misjudge groups that begin to span nodes
                return 0.0
        error = max(abs(entry.ratio - 1) - _USUAL_ERROR, 0.0) * entry.estimate.time
        return self._expected(entry) - _MAY_HIDE * entry.estimate.data_parallel - error

    def _predict(self, entry: _Entry, memory: Bytes) -> Point | None:
        """Predict a candidate if it is valid and needs no more than `memory`."""
        layout = entry.layout
        self._show(layout)
        kind = (
            *(layout.schedule, layout.pipeline, layout.zero == 3, layout.is_paired),
            *(layout.recompute, layout.recompute_modules),
        )
        errors = self._memory_errors.setdefault(kind, [])
        least = min(errors) if len(errors) >= _MEMORY_SAMPLES else 0.0
        if least * entry.estimate.memory > MEMORY_ERROR * self._request.memory:
            self._outcome.pruned["out of memory"] += 1
            return None
        check = self._evaluator.check(layout)
        if check.memory < inf:
            errors.append(check.memory / entry.estimate.memory)
        if memory < check.memory <= self._request.memory:
            self._near_limit.append(entry)
            return None
        if check.problem:
            self._outcome.pruned[check.problem] += 1
            return None
        if self._expected(entry) >= self._best * _GAIN:
            self._doubt_work -= max(entry.work, _DOUBT_WORK / _MAX_DOUBTS)
        point = self._evaluator.predict(layout)
        if not point.measures:
            self._outcome.pruned[f"cannot run: {point.reason}"] += 1
            return None
        self._outcome.points[layout] = point
        if is_safe(point, self._request):
            self._safe[layout] = step_time(point)
        self._correct(layout, step_time(point) / entry.estimate.time)
        return point

    def _correct(self, layout: Layout, ratio: Ratio) -> None:
        """Correct the candidates by a layout's prediction over its estimate."""
        self._ratios.append((layout, ratio))
        by_formula: dict[tuple[bool, ...], list[Ratio]] = {}
        for other, each in self._ratios:
            by_formula.setdefault(_formula(other), []).append(each)
        self._bases = {key: _typical(each) for key, each in by_formula.items()}
        self._base = min(self._bases.values())
        if len(self._bases) == 1 and self._is_modelled:
            self._base = min(self._base, 1.0)
        for waiting in (*self._pool, *self._near_limit):
            _learn(waiting, layout, ratio)

    def _find_alternatives(self) -> None:
        """Predict the best of other families, until the fastest few are known."""
        for _ in range(_MAX_TRIES):
            if not self._safe or self._must_stop():
                return
            times: dict[tuple[int, ...], Seconds] = {}
            for layout in sorted(self._safe, key=self._safe.__getitem__):
                times.setdefault(layout.family, self._safe[layout])
            last = [*times.values()][NUM_ALTERNATIVES - 1 :][:1]
            limit = _GAIN * min([*last, _ALTERNATIVE * self._best])
            entry = self._next(limit, partial(_is_alternative, set(times)))
            if entry is None:
                return
            self._predict(entry, self._request.safe_memory)

    def _find_risky(self) -> None:
        """Predict layouts that may be faster than the best, but are close to OOM."""
        found = 0
        for entry in sorted(self._near_limit, key=self._priority)[:_MAX_TRIES]:
            if found == _MAX_RISKY or self._must_stop():
                return
            if self._expected(entry) < _GAIN**2 * self._best and entry.work < _LONG / 4:
                self._near_limit.remove(entry)
                found += bool(self._predict(entry, self._request.memory))


def _is_alternative(known: set[tuple[int, ...]], entry: _Entry) -> bool:
    return entry.work < _LONG / 4 and entry.layout.family not in known


def _formula(layout: Layout) -> tuple[bool, ...]:
    """Layouts that differ in this are estimated by different closed forms."""
    has_parts = SCHEDULES[layout.schedule].has_parts
    return (
        *(layout.pipeline > 1, has_parts, layout.is_paired),
        *(layout.zero == 3, has_parts and layout.zero == 2),
    )


def _typical(ratios: list[Ratio]) -> Ratio:
    """An optimistic ratio for further layouts; a few samples earn less trust."""
    lowest = max(min(ratios), _LOWEST_RATIO)
    return min(lowest, 1 + (lowest - 1) * (1 - 0.5 ** len(ratios)))


def _learn(entry: _Entry, layout: Layout, ratio: Ratio) -> None:
    """Record a layout's prediction over its estimate, if it is the nearest so far."""
    if _formula(entry.layout) != _formula(layout):
        return
    distance = sum(map(ne, entry.layout, layout))
    entry.distance, entry.ratio = min((entry.distance, entry.ratio), (distance, ratio))
