"""Search the layouts that fit only with the settings that OOM advice would name.

These *savers*, such as `reduce_each`, leave the training as it is. A layout gets only those that it
needs in order to fit safely, and only if it then clearly beats all layouts without any. There are
three sources of such layouts:

1. The faster layouts that the search found close to OOM.
2. A search with the savers turned on. If another layout fits, it is rough until it finds a gain.
3. The advice for the plan's own layout, which may also offload.

A search ranks those whose savers only trade time for memory. It merely proposes one that needs
other kernels; see `restrictions.py`.

Limits: an RL job has only the first and the last.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from itertools import chain
from math import inf
from typing import Any

from typing_extensions import override

from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimator
from rehearsal.simulator.analyses.search.layout_evaluation import (
    LayoutCheck,
    LayoutEvaluator,
    fits_with_error_margin,
    is_estimate,
    is_launchable,
    step_time,
)
from rehearsal.simulator.analyses.search.layout_optimizer import (
    LayoutOptimizer,
    SearchLimit,
    SearchState,
)
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    Layout,
    get_layout,
    layout_overrides,
)
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.memory_savers import SAVER_KEYS, MemorySavers
from rehearsal.simulator.prediction.oom_remedies import find_same_job_remedies
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.proposals import resolve_proposal
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio, Seconds

MIN_SAVER_GAIN: Ratio = 1.02  # a smaller one is not worth a further option
_SURELY_FITTING: Ratio = 0.9  # of the safe memory, allowing for the error of its estimate
_MAX_REMEDY_SPEEDUP: Ratio = 1.5  # over the step that would not fit, as from fused kernels
_NOT_NEEDED = "fits without a memory saver"
_UNESTIMATED_KEYS = frozenset({"training.expandable_segments"})

_Savers = tuple[tuple[str, Any], ...]


def list_savers(plan: Plan, request: SearchRequest) -> _Savers:
    """Return the savers that a search may turn on in a plan, the most costly in time last."""
    ladders = MemorySavers(plan, freeze_plan(plan), plan.training.library).list_adjustments()
    strongest = chain.from_iterable(ladder[-1].items() for ladder in ladders)
    return tuple(item for item in strongest if item[0] in SAVER_KEYS - request.kept_savers)


class _SavingEvaluator(LayoutEvaluator):
    """Gives each layout the fewest savers with which it fits, and rejects those that need none.

    Args:
        estimator: Estimates layouts without savers.
    """

    def __init__(
        self, request: SearchRequest, predictions: PointEvaluator, estimator: LayoutEstimator | None
    ) -> None:
        super().__init__(request, predictions)
        self._estimator = estimator
        self._savers: dict[Layout, _Savers] = {}

    @override
    def is_candidate(self, layout: Layout) -> bool:
        estimate = self._estimator(layout) if self._estimator else None
        return not estimate or estimate.memory > _SURELY_FITTING * self._request.safe_memory_limit

    @override
    def check(self, layout: Layout) -> LayoutCheck:
        plain = super().check(layout)
        if plain.is_safe or plain.memory == inf:
            return LayoutCheck(plain.problem or _NOT_NEEDED)
        plan = self._request.plan
        savers = list_savers(plan.replace(layout_overrides(plan, layout)), self._request)
        leanest = super().check(layout._replace(savers=savers)) if savers else plain
        if leanest.is_safe:
            for saver in reversed(savers):
                fewer = tuple(other for other in savers if other != saver)
                if fewer and super().check(layout._replace(savers=fewer)).is_safe:
                    savers = fewer
        self._savers[layout] = savers
        return leanest

    @override
    def predict(
        self, layout: Layout, may_win: Callable[[SweepPoint], bool] | None = None
    ) -> SweepPoint:
        return super().predict(layout._replace(savers=self._savers[layout]), may_win)


class SaverSearch:
    """Adds the layouts with savers on one node count to the `state` of a search without them."""

    def __init__(
        self,
        request: SearchRequest,
        nodes: int,
        predictions: PointEvaluator,
        state: SearchState,
        min_speedup: Ratio = MIN_SAVER_GAIN,
    ) -> None:
        self._min_speedup = min_speedup
        self._request = request
        self._nodes = nodes
        self._predictions = predictions
        self._state = state
        self._found = SearchState()

    def run(
        self, own: SweepPoint, limit: SearchLimit, on_predict: Callable[[Layout], None]
    ) -> None:
        """Search within a limit; `own` is the prediction of the plan's own layout."""
        request = self._request
        # A probe between two node counts needs savers only if the winner on some count did.
        if request.is_probe and request.seeds and not any(seed.savers for seed in request.seeds):
            return
        if time.monotonic() > limit.deadline:
            return
        points = [
            point for layout, point in self._state.points.items() if layout.nodes == self._nodes
        ]
        has_own = own.measures is not None and request.plan.cluster.nodes == self._nodes
        if has_own:
            points.append(own)
        max_time = self._find_best_time(points) / self._min_speedup
        try:
            self._make_safe([point for point in points if step_time(point) < max_time])
            if assumed := self._assume_savers():
                self._search_with(assumed, max_time, limit, on_predict)
            if has_own and request.wanted == "best":
                self._follow_advice(own, max_time)
        finally:  # after Ctrl-C too
            for layout, point in self._found.points.items():
                if step_time(point) < max_time:
                    self._state.record(layout, point)

    def _find_best_time(self, points: list[SweepPoint]) -> Seconds:
        """Return the shortest simulated step of the layouts that may be chosen."""
        request = self._request
        safe = (point for point in points if fits_with_error_margin(point, request))
        usable = (point for point in safe if is_launchable(point, request))
        return min((step_time(point) for point in usable if not is_estimate(point)), default=inf)

    def _find_time_to_beat(self, max_time: Seconds) -> Seconds:
        return min(max_time, self._find_best_time([*self._found.points.values()]))

    def _make_safe(self, points: list[SweepPoint]) -> None:
        """Predict those layouts again that savers would keep from running out of memory."""
        evaluator = _SavingEvaluator(self._request, self._predictions, None)
        for layout in map(Layout.from_point, points):
            if evaluator.check(layout).is_safe:
                self._found.record(layout, evaluator.predict(layout))

    def _assume_savers(self) -> SearchRequest | None:
        """Return the request with its savers turned on; None if that changes no estimate."""
        request = self._request
        if request.plan.rollout:
            return None
        savers = dict(list_savers(request.plan, request))
        if savers.keys() <= _UNESTIMATED_KEYS:
            return None
        own = get_layout(request.plan)  # a kept key may have an automatic value
        kept = {LAYOUT_KEYS[name]: getattr(own, name) for name in request.pinned - {"nodes"}}
        try:
            changed = SearchInput(request.plan).replace(kept | savers, [*kept])
            return replace(request, resolved=freeze_plan(changed.plan))
        except RehearsalError:  # the GPU may lack a kernel
            return None

    def _search_with(
        self,
        assumed: SearchRequest,
        max_time: Seconds,
        limit: SearchLimit,
        on_predict: Callable[[Layout], None],
    ) -> None:
        """Search with the estimates of `assumed`, at first roughly if there is a time to beat."""
        request = self._request
        gpus_per_node = request.plan.cluster.gpus_per_node
        plain = self._state.build_estimator(SearchSpace(request, self._nodes), gpus_per_node)
        evaluator = _SavingEvaluator(request, self._predictions, plain)
        state = SearchState(points=self._found.points)

        def build_optimizer(each: SearchRequest) -> LayoutOptimizer:
            estimator = state.build_estimator(SearchSpace(each, self._nodes), gpus_per_node)
            return LayoutOptimizer(each, estimator, evaluator, state)

        max_time = self._find_time_to_beat(max_time)
        if max_time == inf:  # a rough search passes over the layouts that may only just fit
            build_optimizer(assumed).run(limit, on_predict)
            return
        build_optimizer(replace(assumed, is_rough=True)).find_faster(max_time, limit)
        if self._find_time_to_beat(max_time) < max_time and not request.is_rough:
            best = min(state.points, key=lambda layout: step_time(state.points[layout]))
            build_optimizer(replace(assumed, seeds=(best,))).find_fastest(limit, on_predict)

    def _follow_advice(self, own: SweepPoint, max_time: Seconds) -> None:
        """Predict the remedies for the plan's own layout that beat the search so far."""
        request = self._request
        max_time = self._find_time_to_beat(max_time)
        # Without any layout, the report names the remedy: the host may lack the RAM to offload.
        if max_time == inf or fits_with_error_margin(own, request):
            return
        if step_time(own) > _MAX_REMEDY_SPEEDUP * max_time:
            return
        evaluator = LayoutEvaluator(request, self._predictions)
        kept = Layout.from_point(own)
        for remedy in find_same_job_remedies(predict(request.resolved)):
            if remedy.fits != "yes" or remedy.step_time_ratio * step_time(own) >= max_time:
                continue
            changes = remedy.change.items()
            savers = {
                key: value for key, value in changes if key in SAVER_KEYS and value is not None
            }
            layout = get_layout(resolve_proposal(request.resolved, remedy.change).source)
            is_allowed = all(
                getattr(layout, name) == getattr(kept, name) for name in request.pinned
            )
            if is_allowed and request.kept_savers.isdisjoint(savers):
                layout = layout._replace(savers=tuple(savers.items()))
                self._found.record(layout, evaluator.predict(layout))
