"""Find the best parallel layout of a job.

Layouts are enumerated, ordered by estimated step time, and the promising ones are predicted with
the event engine.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.limits import (
    find_closest_run,
    is_within_limits,
)
from rehearsal.simulator.analyses.named_variants import PLAN_KEY, list_point_overrides
from rehearsal.simulator.analyses.search.layout_evaluation import (
    LayoutEvaluator,
    fits_memory,
    fits_with_error_margin,
    is_estimate,
    is_launchable,
    objective_sort_key,
    step_time,
)
from rehearsal.simulator.analyses.search.layout_optimizer import (
    MAX_WORK,
    LayoutOptimizer,
    SearchLimit,
    SearchState,
)
from rehearsal.simulator.analyses.search.mixed_estimator import build_estimator
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    NODES_KEY,
    Layout,
    get_layout,
    list_layout_keys,
)
from rehearsal.simulator.analyses.search.request import (
    SearchOptions,
    SearchRequest,
    make_search_request,
)
from rehearsal.simulator.analyses.search.restrictions import RestrictionChecker, list_restrictions
from rehearsal.simulator.analyses.search.saver_search import SaverSearch
from rehearsal.simulator.analyses.search.search_cache import SearchCache
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.analyses.search.search_progress import SearchProgress, show_search_progress
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.analyses.search.search_series import SearchSeries
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.analyses.search.speed_limits import is_too_slow_at_peak
from rehearsal.simulator.analyses.search.split_search import SplitOptimizer
from rehearsal.simulator.errors import Infeasible, PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory_savers import KERNEL_KEYS
from rehearsal.simulator.prediction.simulation_cost import check_search_cost
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator, PointRequest
from rehearsal.simulator.prediction.sweeping.point_ranges import DRAWS, with_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Count, Seconds

_MAX_RANKED_LAYOUTS = 10
_MAX_RANKED_PER_FAMILY = 2
_MAX_NEAR_OOM_LAYOUTS = 3

_ROUGH_WORK = MAX_WORK / 50


class Prober(NamedTuple):
    """Repeats a search with changes, until a `time.monotonic` deadline.

    Fields:
        offers: If the question has several plans, each by its name; `search_input` is the first.
    """

    search_input: SearchInput
    options: SearchOptions
    deadline: Seconds
    series: SearchSeries | None = None
    offers: Mapping[str, SearchInput] = {}

    def select(self, settings: Mapping[str, Any]) -> Prober:
        """Return the prober of the plan that some swept values name, if they name one."""
        if (name := settings.get(PLAN_KEY)) is None:
            return self
        series = self.series and self.series.get_branch(name)
        return self._replace(search_input=self.offers[name], series=series)

    def list_plans(self, rows: Iterable[Mapping[str, Any]]) -> list[Plan]:
        """Return the plan to which the swept values of each row apply."""
        return [self.select(settings).search_input.plan for settings in rows]

    def search(self, changes: Mapping[str, Any], **options: Any) -> Search | None:
        """Search with plan overrides and other options; None if they are invalid or time is up."""
        budget = self.options.budget and self.deadline - time.monotonic()
        options = {"budget": budget, "is_probe": True, **options}
        changed = replace(self.options, **options).with_swept(changes)
        selected = self.select(changes)
        try:
            overrides = list_point_overrides(selected.search_input.plan, changes)
            search_input = selected.search_input.replace(overrides, changed.keep)
            result = search_layouts(search_input, changed, selected.series)
        except (PlanError, Infeasible):  # a budget that has run out is also an error
            return None
        if result.is_interrupted:
            raise KeyboardInterrupt
        return result


def search_layouts(
    search_input: SearchInput, options: SearchOptions, series: SearchSeries | None = None
) -> Search:
    """Find the best layouts on the plan's own hardware, building on a `series` if given."""
    start_time = time.monotonic()
    check_search_cost(search_input.plan)
    library = search_input.plan.training.library
    if library and not search_input.plan.is_written("training.library"):
        # Otherwise the tool would select a library for each layout.
        search_input = search_input.replace({"training.library": library}, options.keep)
    if options.nodes and search_input.plan.cluster.gpus is not None:  # the counts are whole nodes
        search_input = search_input.replace({NODES_KEY: options.nodes[0]}, options.keep)
    request = make_search_request(search_input.resolve(), options, search_input.changes)
    deadline = start_time + (request.budget or inf)
    groundwork = series.get_groundwork(request) if series else None
    if groundwork:
        request = replace(request, seeds=tuple(groundwork.winners))
    with show_search_progress(request) as progress, SweepExecutor(options.on) as executor:
        predictions = PointEvaluator(
            request.plan, executor, is_fresh=options.fresh, shared=options.results
        )
        if options.is_stopped and predictions.cache.is_empty:
            raise KeyboardInterrupt
        user_point = _predict_user_layout(request, search_input.layout_error, predictions)
        cache = SearchCache(request, user_point, predictions, _get_max_work(request))
        result = cache.load()
        if result is None and options.is_stopped:
            raise KeyboardInterrupt
        if result is None:
            state = SearchState(estimators=groundwork.estimators if groundwork else {})
            result = _SearchRun(request, predictions, state, user_point, deadline, progress).run()
            # Without a budget, the limits on work stop a search at the same place every time.
            has_ended = result.is_complete and time.monotonic() < deadline
            if not result.is_interrupted and (has_ended or not request.budget):
                cache.save(result)
    if groundwork:
        groundwork.winners += map(Layout.from_point, result.fastest)
    return _with_other_draws(result)


def _with_other_draws(search: Search) -> Search:
    """Let the winner's ranges cover a random topology's draws; all layouts compete on one."""
    if not search.ranked or (best := with_ranges(search.ranked[0], [DRAWS])) is search.ranked[0]:
        return search
    own = best if search.own is search.ranked[0] else search.own
    return replace(search, ranked=(best, *search.ranked[1:]), own=own)


def _get_max_work(request: SearchRequest) -> Count:
    if request.is_rough:
        return _ROUGH_WORK
    return inf if request.budget else MAX_WORK


class _SearchRun(NamedTuple):
    """A search that is not in the cache. It ends by a `time.monotonic` deadline."""

    request: SearchRequest
    predictions: PointEvaluator
    state: SearchState
    user_point: SweepPoint
    deadline: Seconds
    progress: SearchProgress

    def run(self) -> Search:
        """Search, simulate the layouts to show, and check what the restrictions cost."""
        request, predictions, state, user_point, deadline, progress = self
        if user_point.measures and request.plan.cluster.nodes in request.nodes:
            state.known[Layout.from_point(user_point)] = user_point
        progress.show(state)
        is_interrupted = True
        with suppress(KeyboardInterrupt):
            self._search_node_counts()
            is_interrupted = False
        found = {key: point for key, point in state.points.items() if key not in state.known}
        state.points = state.known | found  # the plan's own layout is first, so that it wins ties
        try:
            self._simulate_shown(-inf if is_interrupted else deadline)
        except KeyboardInterrupt:
            is_interrupted = True
        progress.show(state)
        num_predicted = len(state.points)
        # Estimates have chosen what to simulate. They are never shown, even if time has run out.
        state.points = {key: point for key, point in state.points.items() if not is_estimate(point)}
        ranked, near_oom_points, over_limits = _rank_layouts(request, state, user_point)
        state.pruned["over the limits of the run"] += len(over_limits)
        is_complete = state.is_complete and not is_interrupted
        closest = None
        if over_limits and not ranked:
            safe_points = [point for point in over_limits if fits_with_error_margin(point, request)]
            closest = find_closest_run(safe_points or over_limits, request.limits)
        restrictions = list_restrictions(request)
        winner = ranked[0] if ranked else closest
        if winner and not (is_interrupted or request.is_probe):
            checker = RestrictionChecker(request, predictions, state, winner, deadline)
            try:
                restrictions = checker.check_all(user_point)
            except KeyboardInterrupt:
                is_interrupted = True
        return Search(
            request=request,
            ranked=tuple(ranked),
            risky=tuple(near_oom_points),
            own=user_point,
            num_priced=num_predicted,
            left_out=dict(+state.pruned),  # unary plus drops the zero counts
            fastest=_list_fastest(request, state),
            is_interrupted=is_interrupted,
            is_complete=is_complete,
            closest=closest,
            restrictions=restrictions,
        )

    def _search_node_counts(self) -> None:
        """Search each node count in turn, splitting the remaining time evenly."""
        request, predictions, state, user_point, deadline, progress = self
        report_progress = partial(progress.show, state)
        for num_done, num_nodes in enumerate(request.nodes):
            progress.num_done = num_done
            now = time.monotonic()
            num_remaining = len(request.nodes) - num_done
            allowed_points = _allowed_points(request, state.points.values())
            # Node counts are sorted, so the first one that works has the fewest GPUs.
            if allowed_points and request.objective == "devices":
                state.pruned["node counts larger than needed"] += num_remaining
                return
            if allowed_points and now > deadline:
                state.pruned["node counts not searched"] += num_remaining
                state.is_complete = False
                return
            # The largest count is always searched, to show how close a layout comes.
            if num_remaining > 1 and is_too_slow_at_peak(request, num_nodes):
                state.pruned["node counts too slow even at peak FLOP/s"] += 1
                continue
            limit = SearchLimit(now + (deadline - now) / num_remaining, _get_max_work(request))
            with gc_disabled():
                for assumed in _iter_offload_assumptions(request, limit.deadline):
                    optimizer = self._build_optimizer(request, num_nodes, assumed)
                    optimizer.run(limit, report_progress)
                same_kernels = replace(request, kept_savers=request.kept_savers | KERNEL_KEYS)
                savers = SaverSearch(same_kernels, num_nodes, predictions, state)
                savers.run(user_point, limit, report_progress)
            if request.limits and not request.plan.rollout:
                winners = map(Layout.from_point, _list_fastest(request, state))
                request = replace(request, seeds=tuple(winners))

    def _build_optimizer(
        self, request: SearchRequest, nodes: int, assumed: SearchRequest
    ) -> LayoutOptimizer | SplitOptimizer:
        """Return the optimizer for one node count, whose estimates are those of `assumed`."""
        predictions = self.predictions
        state = self.state
        if request.plan.rollout:
            return SplitOptimizer(request, nodes, predictions, state)
        evaluator = LayoutEvaluator(request, predictions, known=state.known)
        space = SearchSpace(assumed, nodes)
        if assumed is request and not space.has_valid_nodes:
            state.pruned["node counts that contradict the groups or stragglers"] += 1
        if assumed is request:
            estimator = state.build_estimator(space, request.plan.cluster.gpus_per_node)
        else:  # its layers have other costs
            estimator = build_estimator(space)
        return LayoutOptimizer(assumed, estimator, evaluator, state)

    def _simulate_shown(self, deadline: Seconds) -> None:
        """Simulate the layouts that a report would show; after the deadline, only the fastest."""
        request, predictions, state, user_point, _, progress = self
        evaluator = LayoutEvaluator(request, predictions)
        while any(map(is_estimate, state.points.values())):
            ranked, near_oom_points, _ = _rank_layouts(request, state, user_point)
            shown = [*ranked[:1], *_list_fastest(request, state)] or near_oom_points[:1]
            if not request.is_probe and time.monotonic() < deadline:
                shown += [*ranked, *near_oom_points]
            point = next(filter(is_estimate, shown), None)
            if point is None:
                return
            layout = Layout.from_point(point)
            progress.show(state, layout)
            state.record(layout, evaluator.predict(layout))


def _predict_user_layout(
    request: SearchRequest, layout_error: PlanIssue | None, predictions: PointEvaluator
) -> SweepPoint:
    plan = request.plan
    num_devices = plan.cluster.num_devices
    if layout_error:
        settings = dict.fromkeys(list_layout_keys(plan)) | {
            LAYOUT_KEYS["nodes"]: plan.cluster.nodes
        }
        return SweepPoint(
            settings=settings,
            devices=num_devices,
            plan=None,
            status="invalid",
            issues=(layout_error,),
        )
    prediction_request = PointRequest(plan, get_layout(plan).settings, {}, "event", num_devices)
    ((_, user_point),) = predictions.evaluate([prediction_request])
    if user_point.measures:
        settings = {**user_point.settings, **dict(user_point.measures.worker_choices)}
        return replace(user_point, settings=settings)
    return user_point


def _iter_offload_assumptions(request: SearchRequest, deadline: Seconds) -> Iterator[SearchRequest]:
    """Yield the request, then one with activation offloading if the plan may turn it on.

    Estimates do not know which layouts will offload, so each case needs its own search.
    """
    yield request
    plan = request.plan
    may_offload = "training.offload_activations" in plan.automatic_keys and not plan.rollout
    if may_offload and time.monotonic() < deadline:
        training = plan.training.model_copy(update={"offload_activations": True})
        source = plan.model_copy(update={"training": training})
        yield replace(request, resolved=replace(request.resolved, source=source))


def _list_best(request: SearchRequest, state: SearchState) -> list[SweepPoint]:
    """Return all predicted layouts that may be chosen, the best first."""
    allowed = _allowed_points(request, state.points.values())
    usable = (point for point in allowed if is_launchable(point, request))
    return sorted(usable, key=lambda point: objective_sort_key(point, request))


def _list_fastest(request: SearchRequest, state: SearchState) -> tuple[SweepPoint, ...]:
    """Return the fastest layout on each node count: within the limits, if there is one."""
    slowest_first = sorted(_list_best(replace(request, limits={}), state), key=step_time)[::-1]
    # A slower layout can have the lower budget, if its time is more certain.
    within_limits = _allowed_points(request, slowest_first)
    return tuple({point.devices: point for point in (*slowest_first, *within_limits)}.values())


def _allowed_points(request: SearchRequest, points: Iterable[SweepPoint]) -> list[SweepPoint]:
    return [
        point
        for point in points
        if fits_with_error_margin(point, request) and is_within_limits(point, request.limits)
    ]


def _rank_layouts(
    request: SearchRequest, state: SearchState, user_point: SweepPoint
) -> tuple[list[SweepPoint], list[SweepPoint], list[SweepPoint]]:
    """Return the best layouts, faster ones close to OOM, and those over the limits."""
    usable = {
        layout: point
        for layout, point in state.points.items()
        if fits_memory(point, request) and is_launchable(point, request)
    }

    def sort_key(point: SweepPoint) -> tuple[float, ...]:
        assert point.measures
        return *objective_sort_key(point, request), point.measures.memory_peak_bytes

    ranked: list[SweepPoint] = []
    near_oom_points: list[SweepPoint] = []
    over_limits: list[SweepPoint] = []
    num_ranked_by_family: Counter[tuple[int, ...]] = Counter()
    for layout, point in sorted(usable.items(), key=lambda pair: sort_key(pair[1])):
        if not is_within_limits(point, request.limits):
            over_limits.append(point)
        elif not fits_with_error_margin(point, request):
            # A layout close to OOM is worth showing only if it beats every safe one.
            near_oom_points += [] if ranked else [point]
        elif num_ranked_by_family[layout.family] < _MAX_RANKED_PER_FAMILY or point is user_point:
            num_ranked_by_family[layout.family] += 1
            ranked.append(point)
    shown_points = [
        point for i, point in enumerate(ranked) if i < _MAX_RANKED_LAYOUTS or point is user_point
    ]
    return shown_points, near_oom_points[:_MAX_NEAR_OOM_LAYOUTS], over_limits
