"""Find the fastest parallel layout on a given number of nodes, with few simulations.

Candidates have a cheap closed-form estimate of their step time. The lowest is predicted (simulated)
next, and the result corrects the estimates of similar candidates. Once none is expected to beat the
fastest layout, layouts that differ from it in one setting are tried, until none is faster.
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

from rehearsal.simulator.analyses.limits import is_within_limits
from rehearsal.simulator.analyses.search.candidate_queue import MEMORY_TOLERANCE, CandidateQueue
from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimate, LayoutEstimator
from rehearsal.simulator.analyses.search.layout_evaluation import (
    LayoutEvaluator,
    fits_with_error_margin,
    is_estimate,
    step_time,
)
from rehearsal.simulator.analyses.search.mixed_estimator import build_estimator
from rehearsal.simulator.analyses.search.parallel_layout import Layout, first_of_each_family
from rehearsal.simulator.analyses.search.prune_reasons import CLOSE_TO_OOM, OUT_OF_MEMORY
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.analyses.search.speed_limits import find_max_step_time
from rehearsal.simulator.planning.hardware.node_devices import has_equal_steps
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.units import Count, Ratio, Seconds

NUM_ALTERNATIVES = 3
"""Layouts of different families that a search tries to offer."""
MAX_WORK: Count = 600_000
"""Work after which a search without a time budget stops; see `LayoutEvaluator.work_done`."""

_CORRECTION_DECAY: Ratio = 0.8  # per field in which two layouts differ
_MIN_CORRECTION: Ratio = 0.97  # a prediction further below its estimate is an outlier
_IMPROVEMENT_RATIO: Ratio = 0.995  # of the best time; faster candidates are always predicted
# Estimates can be too high, so a few slower candidates are explored as well. The margin is wider if
# nothing similar has been predicted.
_EXPLORATION_RATIO: Ratio = 1.06
_NEAR_EXPLORATION_RATIO: Ratio = 1.01
_EXPLORATION_BUDGET: Count = 48_000
_MAX_EXPLORATIONS = 8
_NEIGHBOUR_BUDGET: Count = 64_000  # for single changes that are not expected to win
_MAX_NEIGHBOURS = 40
_TYPICAL_ESTIMATE_ERROR: Ratio = 0.1
_MAX_HIDDEN_DP_FRACTION: Ratio = 0.6
_MAX_PREDICTION_WORK: Count = 60_000  # applies only without a time budget
_WORK_PER_SECOND = 10_000  # roughly
_LONG_IMPROVEMENT_RATIO: Ratio = 0.99  # a long prediction must promise a larger gain
_LONG_PREDICTION_WORK: Count = 40_000
_QUICK_PREDICTION_WORK: Count = 10_000
_LONG_PREDICTION_PENALTY: Ratio = 0.02  # quick predictions go first and may prune long ones
_MAX_ALTERNATIVE_SLOWDOWN: Ratio = 1.5  # relative to the best step time
# Of the step time that the limits allow. Single changes can take a layout this slow below them.
_HOPELESS_RATIO: Ratio = 1.1
_HOPELESS_SWEPT_RATIO: Ratio = 1.25  # a wrong verdict on a swept count would rule out many more
_MIN_MEMORY_SAMPLES = 3  # memory checks before similar layouts are pruned
_MAX_NEAR_OOM_LAYOUTS = 2
_MAX_REFITTED = 12
_MAX_TRIES = 12  # to find one alternative or one risky layout
_MAX_ROUGH_PREDICTIONS = 4  # of `find_faster`
_MAX_ROUGH_TRIES = 40  # most of its tries are close to OOM


class SearchLimit(NamedTuple):
    """When a search stops: at a `time.monotonic` deadline, or after simulating enough passes."""

    deadline: Seconds = inf
    work: Count = inf


@dataclass(slots=True)
class _PendingCandidate:
    """A layout that has an estimated step time but has not been simulated yet.

    Fields:
        distance: Fields that differ from the most similar simulated layout.
        correction: That layout's ratio of simulated to estimated step time.
    """

    layout: Layout
    estimate: LayoutEstimate
    work: Count
    distance: int = len(Layout._fields) + 1
    correction: Ratio = 1.0


@dataclass(slots=True)
class SearchState:
    """The layouts that a search has predicted or pruned so far.

    Fields:
        points: The predicted layouts.
        pruned: The number of other layouts, by reason.
        is_complete: False if any search stopped at its `SearchLimit`.
        estimators: The first estimator for each number of training GPUs per node.
        known: Predictions from before the search, such as that of the plan's own layout.
    """

    points: dict[Layout, SweepPoint] = field(default_factory=dict)
    pruned: Counter[str] = field(default_factory=Counter)
    is_complete: bool = True
    estimators: dict[int, LayoutEstimator] = field(default_factory=dict)
    known: dict[Layout, SweepPoint] = field(default_factory=dict)

    def build_estimator(self, space: SearchSpace, gpus_per_node: int) -> LayoutEstimator:
        """Return an estimator that shares the layer costs of earlier ones."""
        estimator = build_estimator(space, self.estimators.get(gpus_per_node))
        self.estimators.setdefault(gpus_per_node, estimator)
        return estimator

    def record(self, layout: Layout, point: SweepPoint) -> bool:
        """Keep a layout's prediction and return True, or count the layout as unable to run."""
        layout = layout._replace(savers=Layout.from_point(point).savers)
        if point.measures is None:
            self.points.pop(layout, None)
            self.pruned[f"cannot run: {point.reason}"] += 1
            return False
        self.points[layout] = point
        return True


class LayoutOptimizer:
    """Finds the fastest layouts for one node count and adds them to a `SearchState`."""

    def __init__(
        self,
        request: SearchRequest,
        estimator: LayoutEstimator,
        evaluator: LayoutEvaluator,
        state: SearchState,
    ) -> None:
        self._request = request
        self._evaluator = evaluator
        self._state = state
        self._space = estimator.space
        self._candidates = CandidateQueue(estimator, request.memory_limit, state.pruned)
        self._pool: list[_PendingCandidate] = []
        self._near_oom: list[_PendingCandidate] = []
        self._estimated: dict[Layout, _PendingCandidate] = {}  # on the graph, but not simulated
        self._seen: set[Layout] = set()
        self._refitted: set[tuple[object, ...]] = set()
        self._corrections: list[tuple[Layout, Ratio]] = []
        # Ratio of prediction to estimate, by `_formula_key` and for unseen keys.
        self._base_corrections: dict[tuple[bool, ...], Ratio] = {}
        self._default_correction: Ratio = 1.0
        self._pass_correction = _MIN_CORRECTION  # the lowest step time ÷ estimated pipeline time
        self._is_lockstep = has_equal_steps(request.plan)
        self._step_times: dict[Layout, Seconds] = {}  # of the layouts that fit safely
        self._sibling_estimates: dict[Layout, LayoutEstimate] = {}  # of those, by `_sibling_key`
        self._exploration_budget = _EXPLORATION_BUDGET
        self._neighbour_budget = _NEIGHBOUR_BUDGET
        self._refined_layout: Layout | None = None
        self._refined_correction: Ratio = 1.0  # that layout's predicted ÷ estimated step time
        # Ratios of peak memory to its estimate, for layouts with similar activations.
        self._memory_errors: dict[tuple[object, ...], list[Ratio]] = {}
        self._limit = SearchLimit()
        # Without seeds, local search may have to start far from the limits.
        self._wants_verdict = request.wanted in {"closest", "verdict"} and bool(request.seeds)
        self._hopeless_time = inf
        if self._wants_verdict:
            self._hopeless_time = _HOPELESS_RATIO * find_max_step_time(request)
        elif self._space.nodes < request.nodes[-1]:  # only a plot shows it if it is too slow
            self._hopeless_time = _HOPELESS_SWEPT_RATIO * find_max_step_time(request)
        self._meets_limits = False
        self._on_predict: Callable[[Layout], None] = lambda _: None

    def run(self, limit: SearchLimit, on_predict: Callable[[Layout], None]) -> None:
        """Find the fastest layout, then alternatives, then faster layouts close to OOM."""
        self.find_fastest(limit, on_predict)
        if not self._is_hopeless and self._request.wanted != "winner":
            self._candidates.stop_local_search()
            self._find_alternatives()
            self._find_near_oom_layouts()
            self._find_best()  # either may have come across a better layout
        num_pending = len(self._pool) + self._candidates.num_pending
        reason = "estimated to be slower" if self._state.is_complete else "not predicted"
        self._state.pruned[reason] += num_pending
        self._state.pruned[CLOSE_TO_OOM] += len(self._near_oom)

    def find_fastest(self, limit: SearchLimit, on_predict: Callable[[Layout], None]) -> None:
        """Find only the fastest layout; `run` can continue from there."""
        self._limit = limit
        self._on_predict = on_predict
        self._predict_seeds()
        self._find_best()

    def start_from(self, layout: Layout) -> None:
        """Also search around a known layout."""
        self._candidates.add_seed(layout)

    def promises_speedup(self, layout: Layout, min_speedup: Ratio) -> bool:
        """Whether some layout is this much faster than a known one, by their estimates alone."""
        self.start_from(layout)
        estimate = self._candidates.estimator(layout)
        max_time = estimate.time / min_speedup if estimate else inf
        return self.estimate_best_time(max_time) < max_time

    def find_faster(self, max_time: Seconds, limit: SearchLimit) -> None:
        """Predict only a few layouts, which are expected to beat `max_time` and each other."""
        self._limit = limit
        for _ in range(_MAX_ROUGH_TRIES):
            if len(self._step_times) == _MAX_ROUGH_PREDICTIONS or self._must_stop():
                return
            time_to_beat = min(max_time / _MIN_CORRECTION, _MIN_CORRECTION * self._best_time)
            if not (pool_entry := self._pop_candidate(time_to_beat, self._can_afford)):
                too_long = (entry for entry in self._pool if not self._can_afford(entry))
                if any(self._corrected_time(entry) < time_to_beat for entry in too_long):
                    self._state.is_complete = False
                return
            self._predict(pool_entry)

    def estimate_best_time(self, max_time: Seconds = inf) -> Seconds:
        """Return the lowest estimate before any prediction; inf if none fits within `max_time`."""
        pool_entry = self._pop_candidate(max_time)
        if pool_entry is None:
            return min((entry.estimate.time for entry in self._near_oom), default=inf)
        self._pool.append(pool_entry)
        return pool_entry.estimate.time

    def _predict_seeds(self) -> None:
        """Predict the seeds that are valid here, so that a probe's winner cannot get lost."""
        for seed in self._request.seeds:
            layout = seed._replace(savers=())  # the evaluator chooses them
            if not self._space.has_sizes(layout):
                continue
            if pool_entry := self._add_candidate(layout, self._candidates.estimator(layout)):
                self._pool.remove(pool_entry)
                self._predict(pool_entry)

    def _find_best(self) -> None:
        """Predict candidate layouts until none is expected to beat the fastest so far."""
        while not self._must_stop():
            explores = self._exploration_budget > 0 and not self._is_hopeless
            margin = _EXPLORATION_RATIO if explores else _IMPROVEMENT_RATIO
            pool_entry = self._pop_candidate(self._best_time * margin, self._may_beat_best)
            best_layout = min(self._step_times, key=self._step_times.__getitem__, default=None)
            if not pool_entry and best_layout in self._estimated:
                self._record(self._estimated.pop(best_layout), self._evaluator.predict(best_layout))
                continue
            if not pool_entry and best_layout and best_layout != self._refined_layout:
                self._refined_layout = best_layout
                self._refined_correction = dict(self._corrections)[best_layout]
                self._try_single_changes(best_layout)
                continue
            # Long predictions come last: the others may have ruled them out by then.
            pool_entry = pool_entry or self._pop_candidate(
                self._best_time * _LONG_IMPROVEMENT_RATIO
            )
            if pool_entry is None:
                return
            if self._step_times and not self._can_afford(pool_entry):
                self._state.is_complete = False
                self._state.pruned["too long to predict"] += 1
                continue
            self._predict(pool_entry)

    def _can_afford(self, pool_entry: _PendingCandidate) -> bool:
        """Whether predicting a candidate is expected to end within the time and work limits."""
        remaining_work = (self._limit.deadline - time.monotonic()) * _WORK_PER_SECOND
        if not self._request.budget:
            remaining_work = _MAX_PREDICTION_WORK
        return pool_entry.work <= min(remaining_work, self._limit.work - self._evaluator.work_done)

    @property
    def _best_time(self) -> Seconds:
        """The time to beat. For a verdict, a gain only matters if it comes near the limits."""
        best_time = min(self._step_times.values(), default=inf)
        if self._wants_verdict and (self._step_times or self._request.wanted == "verdict"):
            return min(best_time, self._hopeless_time)
        return best_time

    @property
    def _is_hopeless(self) -> bool:
        """Whether the best layout is so far from the limits that exploring cannot reach them."""
        return min(self._step_times.values(), default=0.0) > self._hopeless_time

    def _must_stop(self) -> bool:
        """Whether a probe has succeeded, work has run out, or time has with a layout found."""
        if self._wants_verdict and self._meets_limits:
            return True
        if time.monotonic() > self._limit.deadline:
            self._candidates.stop_local_search()
            self._state.is_complete = False
            return bool(self._step_times) or self._evaluator.work_done > MAX_WORK
        if self._evaluator.work_done > self._limit.work:
            self._state.is_complete = False
            return True
        return False

    def _corrected_time(self, pool_entry: _PendingCandidate) -> Seconds:
        """Return a candidate's estimated step time, scaled by errors seen in past predictions."""
        base_correction = self._base_corrections.get(_formula_key(pool_entry.layout))
        if base_correction is None:
            return pool_entry.estimate.time * self._default_correction
        neighbour_correction = (pool_entry.correction - base_correction) * _CORRECTION_DECAY ** (
            pool_entry.distance - 1
        )
        return pool_entry.estimate.time * (base_correction + neighbour_correction)

    def _priority(self, pool_entry: _PendingCandidate) -> Seconds:
        """Return a candidate's corrected step time, slightly raised if it is slow to simulate."""
        penalty = _LONG_PREDICTION_PENALTY * min(pool_entry.work / _LONG_PREDICTION_WORK, 1)
        return self._corrected_time(pool_entry) * (1 + penalty)

    def _may_beat_best(self, pool_entry: _PendingCandidate) -> bool:
        expected_time = self._corrected_time(pool_entry)
        if pool_entry.work > _LONG_PREDICTION_WORK:
            return False
        if expected_time < self._best_time * _IMPROVEMENT_RATIO:
            return True
        margin = _EXPLORATION_RATIO if pool_entry.distance > 2 else _NEAR_EXPLORATION_RATIO
        return (
            expected_time < self._best_time * margin
            and pool_entry.work < self._exploration_budget / 3
        )

    def _pop_candidate(
        self, max_time: Seconds, predicate: Callable[[_PendingCandidate], bool] = lambda _: True
    ) -> _PendingCandidate | None:
        """Pop the best candidate that satisfies `predicate` and may beat `max_time`."""
        eligible = (
            candidate
            for candidate in self._pool
            if self._corrected_time(candidate) < max_time and predicate(candidate)
        )
        best = min(eligible, key=self._priority, default=None)
        best_priority = self._priority(best) if best else max_time
        # Expand the queue until its lower bound cannot beat the best entry found so far.
        while (
            self._candidates.lower_bound * self._default_correction < best_priority
            and not self._must_stop()
        ):
            candidate = self._candidates.advance()
            pool_entry = candidate and self._add_candidate(*candidate)
            if pool_entry and self._priority(pool_entry) < best_priority and predicate(pool_entry):
                best = pool_entry
                best_priority = self._priority(pool_entry)
        if best:
            self._pool.remove(best)
        return best

    def _add_candidate(
        self, layout: Layout, estimate: LayoutEstimate | None
    ) -> _PendingCandidate | None:
        """Add a layout to the candidates; None if it is a duplicate or needs too much memory."""
        if estimate is None or layout in self._seen:
            return None
        if estimate.memory > MEMORY_TOLERANCE * self._request.memory_limit:
            return None
        self._seen.add(layout)
        if not self._evaluator.is_candidate(layout):
            return None
        pool_entry = _PendingCandidate(layout, estimate, self._evaluator.estimate_work(layout))
        for predicted_layout, correction in self._corrections:
            _update_nearest(pool_entry, predicted_layout, correction)
        if estimate.memory > MEMORY_TOLERANCE * self._request.safe_memory_limit:
            self._near_oom.append(pool_entry)
            return None
        self._pool.append(pool_entry)
        return pool_entry

    def _try_single_changes(self, best: Layout) -> None:
        """Add layouts that differ from `best` in one setting; predict those that may beat it.

        Most of a layout's data-parallel time is assumed hidden, because its overlap is the least
        accurate part of an estimate.
        """
        estimator = self._candidates.estimator
        layouts = []
        for changed in self._space.single_changes(best):
            for layout in self._candidates.stage_variants(changed):
                self._add_candidate(layout, estimator(layout))
                layouts.append(layout)
        for balanced in self._space.list_balanced_variants(best):
            self._add_candidate(balanced, estimator(best))
            layouts.append(balanced)
        neighbours = {*layouts, best._replace(balance="time", stages=None)}
        previous_best_time = self._best_time
        while self._best_time == previous_best_time and not self._must_stop():
            max_work = self._neighbour_budget / 2
            if self._is_hopeless:  # a change seldom helps then, so only quick ones are tried
                max_work = min(max_work, _QUICK_PREDICTION_WORK)
            neighbour_entries = [
                pool_entry
                for pool_entry in self._pool
                if pool_entry.layout in neighbours and pool_entry.work < max_work
            ]
            pool_entry = min(neighbour_entries, key=self._optimistic_time, default=None)
            if pool_entry is None or self._optimistic_time(pool_entry) > previous_best_time:
                return
            self._pool.remove(pool_entry)
            if self._predict(pool_entry):
                self._neighbour_budget -= max(pool_entry.work, _NEIGHBOUR_BUDGET / _MAX_NEIGHBOURS)

    def _optimistic_time(self, pool_entry: _PendingCandidate) -> Seconds:
        """Return a candidate's lowest plausible step time, given the estimation errors so far."""
        sibling = self._sibling_estimates.get(_sibling_key(pool_entry.layout))
        if sibling and (
            sibling.time < _MIN_CORRECTION * pool_entry.estimate.time
            and sibling.pipeline_time < _MIN_CORRECTION * pool_entry.estimate.pipeline_time
        ):
            return inf  # a predicted layout has the same sharding and clearly faster passes
        best = self._refined_layout
        shard = pool_entry.layout.shard
        if best and best.shard and shard in {2 * best.shard, best.shard / 2}:
            is_adjacent = pool_entry.layout == best._replace(shard=shard)
            if is_adjacent:  # estimates misjudge groups that begin to span nodes
                return 0.0
        estimate_error = (
            max(abs(pool_entry.correction - 1) - _TYPICAL_ESTIMATE_ERROR, 0.0)
            * pool_entry.estimate.time
        )
        dp_time = pool_entry.estimate.time - pool_entry.estimate.pipeline_time
        hidden_time = _MAX_HIDDEN_DP_FRACTION * dp_time
        time = self._corrected_time(pool_entry) - hidden_time - estimate_error
        # Other layouts may have had larger errors than the best one, which is one setting away.
        time = min(time, _IMPROVEMENT_RATIO * self._refined_correction * pool_entry.estimate.time)
        # Even with all data-parallel time hidden, the passes remain.
        min_time = self._pass_correction * pool_entry.estimate.pipeline_time
        return max(time, min_time)

    def _predict(
        self, pool_entry: _PendingCandidate, *, allows_near_oom: bool = False
    ) -> SweepPoint | None:
        """Predict a candidate if it is valid and fits; by default, it must not be close to OOM."""
        layout = pool_entry.layout
        self._on_predict(layout)
        memory_key = (
            *(layout.schedule, layout.pipeline, layout.zero == 3, layout.is_paired),
            *(layout.recompute, layout.recompute_modules),
        )
        memory_ratios = self._memory_errors.setdefault(memory_key, [])
        # Skip the memory check if similar layouts were all underestimated by enough to be OOM.
        min_error = min(memory_ratios) if len(memory_ratios) >= _MIN_MEMORY_SAMPLES else 0.0
        if min_error * pool_entry.estimate.memory > MEMORY_TOLERANCE * self._request.memory_limit:
            self._state.pruned[OUT_OF_MEMORY] += 1
            return None
        check = self._evaluator.check(layout)
        if check.memory < inf:
            memory_ratios.append(check.memory / pool_entry.estimate.memory)
        if not check.is_safe and check.memory < inf:
            self._add_refitted(layout)
        is_near_oom = not check.is_safe and check.memory <= self._request.memory_limit
        if is_near_oom and not allows_near_oom:
            self._near_oom.append(pool_entry)
            return None
        if check.problem:
            self._state.pruned[check.problem] += 1
            return None
        if self._corrected_time(pool_entry) >= self._best_time * _IMPROVEMENT_RATIO:
            self._exploration_budget -= max(
                pool_entry.work, _EXPLORATION_BUDGET / _MAX_EXPLORATIONS
            )
        point = self._evaluator.predict(layout, self._needs_simulation)
        return self._record(pool_entry, point)

    def _add_refitted(self, layout: Layout) -> None:
        """Add a layout on unequal nodes with stages that fit, if its estimate was too low."""
        if not (self._space.replica_kinds and layout.stages) or "stages" in self._request.pinned:
            return
        similar = (layout.family, layout.micro, layout.recompute, layout.schedule)
        if similar in self._refitted or len(self._refitted) == _MAX_REFITTED:
            return
        self._refitted.add(similar)
        if not (stages := self._evaluator.fit_stages(layout)):
            return
        refitted = layout._replace(stages=stages)
        if self._space.supports(refitted, ("stages", "balance")):
            self._add_candidate(refitted, self._candidates.estimator(refitted))

    def _needs_simulation(self, estimate: SweepPoint) -> bool:
        """Return whether an estimated layout may be the fastest, and that must be known now.

        Contention only adds to an estimate. The first candidates soon beat each other, so only the
        best of them is simulated, before the search goes on around it.
        """
        can_wait = not (self._refined_layout or self._request.limits or self._request.is_rough)
        return not can_wait and step_time(estimate) <= min(self._step_times.values(), default=inf)

    def _record(self, pool_entry: _PendingCandidate, point: SweepPoint) -> SweepPoint | None:
        """Learn from a layout's prediction, which may replace an estimate of it."""
        layout = pool_entry.layout
        self._step_times.pop(layout, None)
        if not self._state.record(layout, point):
            return None
        if is_estimate(point):
            self._estimated[layout] = pool_entry
        if fits_with_error_margin(point, self._request):
            self._step_times[layout] = step_time(point)
            if not is_estimate(point):
                self._meets_limits |= is_within_limits(point, self._request.limits)
            self._sibling_estimates.setdefault(_sibling_key(layout), pool_entry.estimate)
        pass_ratio = step_time(point) / pool_entry.estimate.pipeline_time
        self._pass_correction = min(self._pass_correction, _MIN_CORRECTION * pass_ratio)
        correction = step_time(point) / pool_entry.estimate.time
        if self._space.replica_kinds and layout.balance == "time":
            correction = min(correction, 1.0)  # the engine may have chosen far slower stages to fit
        self._record_correction(layout, correction)
        return point

    def _record_correction(self, layout: Layout, correction: Ratio) -> None:
        """Rescale all candidates by a layout's ratio of predicted to estimated step time."""
        self._corrections.append((layout, correction))
        corrections_by_formula: dict[tuple[bool, ...], list[Ratio]] = {}
        for predicted_layout, past_correction in self._corrections:
            corrections_by_formula.setdefault(_formula_key(predicted_layout), []).append(
                past_correction
            )
        self._base_corrections = {
            key: _optimistic_correction(corrections)
            for key, corrections in corrections_by_formula.items()
        }
        self._default_correction = min(self._base_corrections.values())
        if len(self._base_corrections) == 1 and self._is_lockstep:
            self._default_correction = min(self._default_correction, 1.0)
        for pool_entry in (*self._pool, *self._near_oom):
            _update_nearest(pool_entry, layout, correction)

    def _find_alternatives(self) -> None:
        """Predict the best layouts with other parallel sizes, to offer as alternatives."""
        for _ in range(_MAX_TRIES):
            if not self._step_times or self._must_stop():
                return
            offered = first_of_each_family(
                sorted(self._step_times, key=self._step_times.__getitem__)
            )
            max_time = _MAX_ALTERNATIVE_SLOWDOWN * self._best_time
            # Once enough families are known, a new one must beat the last that is offered.
            if len(offered) >= NUM_ALTERNATIVES:
                max_time = min(max_time, self._step_times[offered[NUM_ALTERNATIVES - 1]])
            is_alternative = partial(_is_alternative, {layout.family for layout in offered})
            pool_entry = self._pop_candidate(_IMPROVEMENT_RATIO * max_time, is_alternative)
            if pool_entry is None:
                return
            self._predict(pool_entry)

    def _find_near_oom_layouts(self) -> None:
        """Predict layouts that may be faster than the best, but are close to OOM."""
        num_found = 0
        for pool_entry in sorted(self._near_oom, key=self._priority)[:_MAX_TRIES]:
            if num_found == _MAX_NEAR_OOM_LAYOUTS or self._must_stop():
                return
            if (
                self._corrected_time(pool_entry) < _IMPROVEMENT_RATIO**2 * self._best_time
                and pool_entry.work < _QUICK_PREDICTION_WORK
            ):
                self._near_oom.remove(pool_entry)
                if self._predict(pool_entry, allows_near_oom=True):
                    num_found += 1


def _is_alternative(known_families: set[tuple[int, ...]], pool_entry: _PendingCandidate) -> bool:
    return (
        pool_entry.work < _QUICK_PREDICTION_WORK and pool_entry.layout.family not in known_families
    )


def _sibling_key(layout: Layout) -> Layout:
    """Return a key shared by layouts that differ only in recomputation and the stages' blocks."""
    return layout._replace(recompute="none", recompute_modules=None, balance="layers", stages=None)


def _formula_key(layout: Layout) -> tuple[bool, ...]:
    """Return a key shared by layouts whose step time is estimated with the same formula."""
    splits_backward = SCHEDULES[layout.schedule].splits_backward
    return (
        *(layout.pipeline > 1, splits_backward, layout.is_paired),
        *(layout.zero == 3, splits_backward and layout.zero == 2),
        layout.zero == 0 and layout.pipeline == 1,  # one all-reduce, without sharded collectives
    )


def _optimistic_correction(corrections: list[Ratio]) -> Ratio:
    """Return the lowest predicted-to-estimated time ratio, shrunk towards 1 for few samples."""
    lowest = max(min(corrections), _MIN_CORRECTION)
    return min(lowest, 1 + (lowest - 1) * (1 - 0.5 ** len(corrections)))


def _update_nearest(pool_entry: _PendingCandidate, layout: Layout, correction: Ratio) -> None:
    """Give a candidate the correction factor of `layout` if no predicted layout is closer."""
    if _formula_key(pool_entry.layout) != _formula_key(layout):
        return
    distance = sum(map(ne, pool_entry.layout, layout))
    # At equal distance the lower correction wins, which keeps the estimate optimistic.
    pool_entry.distance, pool_entry.correction = min(
        (pool_entry.distance, pool_entry.correction), (distance, correction)
    )
