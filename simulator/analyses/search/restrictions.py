"""Find out what a search lost to its restrictions: kept keys, library, dispatcher and kernels.

The search is repeated without a restriction, but only for layouts whose estimate clearly beats the
winner. It tries a sample of the schedules and predicts at most a few layouts, so a full search may
find a larger gain.

Kernels that save memory, such as Liger's, are only proposed. They speed up any layout, so a table
that gave them only to the rows that need them would favour the GPUs with less memory.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from itertools import filterfalse
from math import inf
from typing import NamedTuple

from rehearsal.simulator.analyses.limits import is_within_limits
from rehearsal.simulator.analyses.search.layout_evaluation import (
    LayoutEvaluator,
    fits_with_error_margin,
    is_estimate,
    is_launchable,
    objective_sort_key,
    step_time,
)
from rehearsal.simulator.analyses.search.layout_optimizer import (
    LayoutOptimizer,
    SearchLimit,
    SearchState,
)
from rehearsal.simulator.analyses.search.parallel_layout import GENERATOR_KEYS, LAYOUT_KEYS, Layout
from rehearsal.simulator.analyses.search.prune_reasons import has_memory_pruning
from rehearsal.simulator.analyses.search.request import DISPATCHER_KEY, SearchRequest
from rehearsal.simulator.analyses.search.saver_search import SaverSearch, list_savers
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.analyses.search.speed_limits import is_too_slow_at_peak
from rehearsal.simulator.analyses.search.split_search import SplitOptimizer
from rehearsal.simulator.planning.hardware.node_devices import has_equal_steps
from rehearsal.simulator.prediction.memory_savers import KERNEL_KEYS
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Count, Ratio, Seconds

MIN_GAIN: Ratio = 0.1
"""The gain in the objective from which a restriction is worth lifting."""

_MAX_WORK: Count = 60_000  # for each node count; see `LayoutEvaluator.work_done`


class Restriction(NamedTuple):
    """Layouts that a search left out, and what they would gain.

    Fields:
        kept: The keys that kept the plan's value.
        library: The library that had to be able to launch each layout, or None.
        is_checked: Whether the check ended within its limits on time and work.
        better: The best of them that was found, if it gains over 10 %.
        gain: The objective of the search's winner ÷ that of `better`, minus 1.
        dispatcher: An MoE dispatcher that the plan does not use. A search only proposes it, since
            the user may have to install it.
        kernels: The keys of kernels that save memory, with which `better` fits. Such a restriction
            is listed only with a `better` layout.
    """

    kept: tuple[str, ...]
    library: str | None
    is_checked: bool = False
    better: SweepPoint | None = None
    gain: Ratio | None = None
    dispatcher: str | None = None
    kernels: tuple[str, ...] = ()


def list_restrictions(request: SearchRequest) -> tuple[Restriction, ...]:
    """Return the restrictions of a search, unchecked."""
    # The node count and swept keys are part of the question.
    names = request.pinned - request.swept - {"nodes"}
    kept = tuple(key for name, key in LAYOUT_KEYS.items() if name in names)
    candidates = (
        Restriction(kept, None),
        Restriction((), request.library),
        Restriction((), None, dispatcher=request.other_dispatcher),
    )
    return tuple(item for item in candidates if item.kept or item.library or item.dispatcher)


class RestrictionChecker:
    """Looks for layouts that beat the winner of a search once its restrictions are lifted.

    Args:
        state: That of the search, whose layer costs are reused.
    """

    def __init__(
        self,
        request: SearchRequest,
        predictions: PointEvaluator,
        state: SearchState,
        winner: SweepPoint,
        deadline: Seconds,
    ) -> None:
        self._request = request
        self._predictions = predictions
        self._winner = winner
        self._points = state.points
        self._has_memory_pruning = has_memory_pruning(state.pruned)
        self._estimators = state.estimators
        self._limit = SearchLimit(deadline, _MAX_WORK)

    @gc_disabled()
    def check_all(self, own: SweepPoint) -> tuple[Restriction, ...]:
        """Check each restriction; `own` is the prediction of the plan's own layout."""
        restrictions = list_restrictions(self._request)
        return (
            *self._check_layout_limits([item for item in restrictions if not item.dispatcher]),
            *(self._check(item) for item in restrictions if item.dispatcher),
            *self._check_kernels(own),
        )

    def _check_kernels(self, own: SweepPoint) -> list[Restriction]:
        """Return the best layout that fits only with other kernels, if it beats the winner."""
        request = replace(self._request, is_rough=True)
        is_safe = all(
            fits_with_error_margin(each, request) for each in (own, *self._points.values())
        )
        if is_safe and not self._has_memory_pruning:  # then memory has ruled out no faster layout
            return []
        if KERNEL_KEYS.isdisjoint(dict(list_savers(request.plan, request))):
            return []
        state = SearchState(dict(self._points), estimators=self._estimators)
        nodes = Layout.from_point(self._winner).nodes
        savers = SaverSearch(request, nodes, self._predictions, state, 1 + MIN_GAIN)
        savers.run(own, self._limit, lambda _: None)
        for layout, point in sorted(state.points.items(), key=lambda pair: step_time(pair[1])):
            kernels = tuple(key for key, _ in layout.savers if key in KERNEL_KEYS)
            gain = self._measure_gain(self._winner, point)
            is_allowed = fits_with_error_margin(point, request) and not is_estimate(point)
            if kernels and is_allowed and MIN_GAIN < gain < inf:
                return [Restriction((), None, True, point, gain, kernels=kernels)]
        return []

    def _check_layout_limits(self, singles: list[Restriction]) -> tuple[Restriction, ...]:
        """Check kept keys and library, and add both if that gains much more than either."""
        if len(singles) < 2:
            return tuple(map(self._check, singles))
        kept, library = singles
        both = self._check(kept._replace(library=library.library))
        if both.better is None:  # then neither gains alone
            return tuple(single._replace(is_checked=both.is_checked) for single in singles)
        is_allowed = is_launchable(both.better, self._request)
        checked = (
            both._replace(library=None) if is_allowed else self._check(kept),
            self._check(library),
        )
        needs_both = all(
            self._measure_gain(single.better or self._winner, both.better) > MIN_GAIN
            for single in checked
        )
        return (*checked, both) if needs_both else checked

    def _check(self, restriction: Restriction) -> Restriction:
        request = self._request
        best = None
        best_gain = MIN_GAIN
        must_meet_limits = is_within_limits(self._winner, request.limits)
        rivals = self._search_without(restriction)
        for point in filterfalse(is_estimate, rivals.points.values()):
            is_allowed = not must_meet_limits or is_within_limits(point, request.limits)
            gain = self._measure_gain(self._winner, point)
            if is_allowed and fits_with_error_margin(point, request) and best_gain < gain < inf:
                best = point
                best_gain = gain
        if best is None:
            return restriction._replace(
                is_checked=rivals.is_complete and time.monotonic() < self._limit.deadline
            )
        return restriction._replace(is_checked=True, better=best, gain=best_gain)

    def _measure_gain(self, before: SweepPoint, after: SweepPoint) -> Ratio:
        old = objective_sort_key(before, self._request)[0]
        new = objective_sort_key(after, self._request)[0]
        return old / new - 1 if new else 0.0

    def _search_without(self, restriction: Restriction) -> SearchState:
        """Predict the promising layouts without a restriction, on each node count."""
        request = self._request
        lifted = replace(
            request,
            pinned=frozenset(n for n in request.pinned if LAYOUT_KEYS[n] not in restriction.kept),
            library=None if restriction.library else request.library,
            is_rough=True,
        )
        if restriction.dispatcher:
            return self._search_changed_plan(lifted, {DISPATCHER_KEY: restriction.dispatcher})
        return self._search_node_counts(lifted, SearchState(estimators=self._estimators), {})

    def _search_changed_plan(
        self, lifted: SearchRequest, changes: Mapping[str, str]
    ) -> SearchState:
        """Search a plan whose layers have other costs. An RL job keeps the winner's layout."""
        kept = [LAYOUT_KEYS[name] for name in lifted.pinned]
        resolved = SearchInput(lifted.plan).replace(changes, kept).resolve()
        lifted = replace(lifted, resolved=resolved)
        state = SearchState()
        if not lifted.plan.rollout:
            return self._search_node_counts(lifted, state, changes)
        winner = Layout.from_point(self._winner)
        evaluator = LayoutEvaluator(lifted, self._predictions, changes)
        if not evaluator.check(winner).problem:
            state.record(winner, evaluator.predict(winner))
        return state

    def _search_node_counts(
        self, lifted: SearchRequest, state: SearchState, changes: Mapping[str, str]
    ) -> SearchState:
        winner = Layout.from_point(self._winner)
        for nodes in lifted.nodes:
            max_time = self._find_time_to_beat(nodes / winner.nodes)
            if not max_time or time.monotonic() >= self._limit.deadline:
                continue
            if nodes < winner.nodes and is_too_slow_at_peak(lifted, nodes):
                continue
            if lifted.plan.rollout:
                self._search_splits(lifted, nodes, max_time, state)
            else:
                self._search_layouts(lifted, nodes, max_time, state, changes)
        return state

    def _search_layouts(
        self,
        lifted: SearchRequest,
        nodes: int,
        max_time: Seconds,
        state: SearchState,
        changes: Mapping[str, str],
    ) -> None:
        winner = Layout.from_point(self._winner)
        plan = lifted.plan
        estimator = state.build_estimator(SearchSpace(lifted, nodes), plan.cluster.gpus_per_node)
        evaluator = LayoutEvaluator(lifted, self._predictions, changes)
        optimizer = LayoutOptimizer(lifted, estimator, evaluator, state)
        if nodes == winner.nodes:
            optimizer.start_from(winner)
            # Estimates omit the waiting among workers, so all would seem to beat `max_time`.
            is_unsure = not (has_equal_steps(plan) or changes)
            if is_unsure and not optimizer.promises_speedup(winner, 1 + MIN_GAIN):
                return
        optimizer.find_faster(max_time, self._limit)

    def _search_splits(
        self, lifted: SearchRequest, nodes: int, max_time: Seconds, state: SearchState
    ) -> None:
        """Search an RL job again if its generators may change, or a much faster trainer exists."""
        winner = Layout.from_point(self._winner)
        optimizer = SplitOptimizer(lifted, nodes, self._predictions, state)
        frees_generators = any(
            LAYOUT_KEYS[name] in GENERATOR_KEYS for name in self._request.pinned - lifted.pinned
        )
        only_has_to_fit = max_time == inf
        if (
            frees_generators
            or only_has_to_fit
            or (nodes == winner.nodes and optimizer.has_faster_trainer(winner, 1 + MIN_GAIN))
        ):
            optimizer.find_roughly_fastest(self._limit)

    def _find_time_to_beat(self, size_ratio: Ratio) -> Seconds:
        """Return the step time that gains enough on `size_ratio` times the winner's GPUs."""
        match self._request.objective:
            case "devices":
                return inf if size_ratio * (1 + MIN_GAIN) < 1 else 0.0
            case "time" | "days":
                return step_time(self._winner) / (1 + MIN_GAIN)
            case _:
                return step_time(self._winner) / (1 + MIN_GAIN) / size_ratio
