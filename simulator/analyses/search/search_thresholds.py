"""Add thresholds to a search over a numeric key, by searching between its values.

Each value starts from the winners of earlier ones. Between the given values, a search ends at the
first layout within the limits, or once none is within 10 % of them. The threshold itself is then
searched in full.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from math import log
from statistics import fmean
from typing import Any

from rehearsal.simulator.analyses.limits import LIMIT_KINDS, is_within_limits, list_exceeded_limits
from rehearsal.simulator.analyses.named_variants import expand_variant
from rehearsal.simulator.analyses.scaling.sweep_axes import (
    Position,
    SweepAxis,
    SweepGrid,
    build_grid,
)
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit, measure_slack
from rehearsal.simulator.analyses.scaling.thresholds.finder import find_thresholds
from rehearsal.simulator.analyses.scaling.thresholds.record import CurveScan, Threshold
from rehearsal.simulator.analyses.search.goals import select_goal
from rehearsal.simulator.analyses.search.hardware_data import cluster_sort_key
from rehearsal.simulator.analyses.search.hardware_result import HardwareSearch
from rehearsal.simulator.analyses.search.hardware_search import build_result, cut_short
from rehearsal.simulator.analyses.search.layout_optimizer import NUM_ALTERNATIVES
from rehearsal.simulator.analyses.search.layout_search import Prober
from rehearsal.simulator.analyses.search.model_sizes import sweeps_model_size
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY, Layout
from rehearsal.simulator.analyses.search.request import SearchRequest, Wanted
from rehearsal.simulator.analyses.search.search_data import (
    Curves,
    get_shown_layout,
    is_short_of_memory,
)
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.analyses.search.space import divisors
from rehearsal.simulator.analyses.search.speed_limits import is_too_slow_at_peak
from rehearsal.simulator.output.reporting.key_words import name_hardware
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.model_setup.model_builder import name_unscaled_model
from rehearsal.simulator.planning.variants import BATCH_KEY, CLUSTER_SIZE_KEYS, MODEL_SIZE_KEY
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.primitives.threshold_solver import MAX_EVALUATIONS
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import Ratio

_MAX_BATCH_CHANGE: Ratio = 0.1
_NARROW_MISS = 0.1  # the log of a figure over its limit
_QUICK_SEARCH_COST: Ratio = 0.2  # of one that predicts layouts
# More nodes do not help to meet these limits, which are named as limits and as quantities.
_EFFICIENCY_LIMITS = frozenset({"cost", "cost_budget", "cost budget", "energy"})
_INVALID = SweepPoint(settings={}, devices=None, plan=None, status="invalid")
_OOM = replace(_INVALID, status="out_of_memory")


def add_thresholds(
    clusters: HardwareSearch,
    key_groups: Sequence[tuple[str, ...]],
    prober: Prober,
    fastest: SweepPoint | None = None,
) -> HardwareSearch:
    """Return a search with its curves, and with the nodes or models that just meet its limits.

    Args:
        fastest: As for `Curves`.
    """
    rows = [(each.settings, each) for each in clusters.results]
    counts = sorted({*(prober.options.nodes or ())})
    # The largest model may use any of the node counts, so they form no curve of their own.
    if len(counts) > 1 and not sweeps_model_size(settings for settings, _ in rows):
        winners = [each.search and each.search.best for each in clusters.results]
        if prober.options.objective == "devices" and all(winners):  # it skipped the larger counts
            # One more count takes the curve to the slow end of the threshold's range.
            most = max(plan.cluster.nodes for plan in winners if plan)
            counts = counts[: bisect_right(counts, most) + 1]
        rows = [({**settings, NODES_KEY: n}, each) for settings, each in rows for n in counts]
        key_groups = [*key_groups, (NODES_KEY,)]
        prober = prober._replace(options=replace(prober.options, nodes=None))
    plans = prober.list_plans(settings for settings, _ in rows)
    grid = build_grid(rows, key_groups, CLUSTER_SIZE_KEYS, plans)
    first = next((each.search for each in clusters.results if each.search), None)
    if clusters.is_interrupted or not (grid.numeric_axis and first):
        return clusters
    refiner = None
    try:
        refiner = _Refiner(clusters, grid, grid.numeric_axis, prober)
        return refiner.refine(first.request, fastest)
    except (KeyboardInterrupt, TimeoutError) as error:
        clusters = refiner.add_probed() if refiner else clusters
        return cut_short(clusters, is_interrupted=isinstance(error, KeyboardInterrupt))


class _Refiner:
    """Searches at the values that the threshold finder asks for, given a grid of the rows."""

    def __init__(
        self, clusters: HardwareSearch, rows: SweepGrid, axis: SweepAxis, prober: Prober
    ) -> None:
        self._clusters = clusters
        self._rows = rows
        self._axis = axis
        self._prober = prober
        self._counts_nodes = [*axis.keys] == [NODES_KEY]
        self._sizes_model = [*axis.keys] == [MODEL_SIZE_KEY]
        self._batches: dict[tuple[object, ...], dict[str, int]] = {}  # by the swept values
        self._num_searches: dict[object, float] = defaultdict(float)  # by curve and swept pair
        self._probed: dict[Position, tuple[dict[str, Any], Search]] = {}  # within the limits
        if not self._counts_nodes:  # the values of another key share nothing
            self._prober = prober._replace(series=None)
        points = {each: self._get_swept(each) for each in rows.points if not self._is_skipped(each)}
        for position in filter(self._is_skipped, rows.points):
            is_needed = self._bounds_threshold(position, points)
            points[position] = self._get_swept(position) if is_needed else _INVALID
        self._grid = replace(rows, points={each: points[each] for each in rows.points})

    def refine(self, request: SearchRequest, fastest: SweepPoint | None) -> HardwareSearch:
        """Find the thresholds, and let the node counts or models at the limits compete."""
        grid = self._grid
        # Offers compete in the objective, and tie in it.
        has_rivals = bool(self._prober.offers) and not (self._axis.is_size or self._sizes_model)
        names = [*([] if has_rivals else self._clusters.limits), request.objective]
        is_rate = select_goal(request, [*grid.points.values()]).is_rate
        name = next((x for x in names if x in LIMIT_KINDS), "throughput" if is_rate else "step")
        model = request.resolved.built_model
        swept = {*request.changes, *self._axis.keys}
        if len(request.nodes) > 1:
            swept.add(NODES_KEY)
        hardware = name_hardware(
            request.plan.cluster, swept | {k for a in grid.axes for k in a.keys}
        )
        model_name = name_unscaled_model(request.plan.model) if self._sizes_model else model.name
        has_one_subject = not self._prober.offers and "model.name" not in request.changes
        curves = Curves(
            subject=model_name + hardware if has_one_subject else "",
            grid=grid,
            show=LIMIT_KINDS[name].quantity,
            has_tokens=bool(model.shape),
            remarks=["best layouts" if self._clusters.is_complete else "incomplete search"],
            limits=self._clusters.limits,
            fastest=fastest,
        )
        view = curves.build_view()
        self._limits = limits = view.limits
        scans = find_thresholds(grid, view.quantity, limits, self._predict, self._advise)
        # The fewest nodes that a job fits on may lie between the given counts too.
        is_sizing = request.objective == "devices" and all(f.kind == "memory" for f in scans)
        if self._counts_nodes and (limits or is_sizing):
            with Progress("layouts at the thresholds", len(scans)) as progress:
                adopted = []
                for num_done, scan in enumerate(scans):
                    counts = (pluralize(each.setting, "node") for each in scan.thresholds)
                    progress.update(num_done, " to ".join(counts))
                    adopted.append(self._adopt(scan))
            scans = tuple(adopted)
        if self._sizes_model:
            for scan in scans:
                self._add_largest_model(scan)
        # As in the table, a row that only needs an option has the figures with that option.
        remedied = {
            k: replace(r.remedied, status="out_of_memory")
            for k, r in self._rows.points.items()
            if r.remedied and not grid.points[k].measures
        }
        grid = replace(grid, points={**grid.points, **remedied})
        return replace(self._clusters, curves=curves._replace(grid=grid, scans=scans))

    def add_probed(self) -> HardwareSearch:
        """Return the search with each unfinished curve's latest value within the limits."""
        clusters = self._clusters
        for settings, search in self._probed.values():
            clusters = _add_search(clusters, settings, replace(search, is_complete=False))
        return clusters

    def _is_skipped(self, position: Position) -> bool:
        """Whether the search of a row passed over a node count, as too slow at peak FLOP/s."""
        search = self._rows.points[position].search
        if not (search and self._counts_nodes):
            return False
        nodes = self._rows.settings[position][NODES_KEY]
        return nodes < search.request.nodes[-1] and is_too_slow_at_peak(search.request, nodes)

    def _bounds_threshold(self, position: Position, points: Mapping[Position, SweepPoint]) -> bool:
        """Whether the solver needs a skipped count, because the next one may be fast enough."""
        labels = self._rows.get_line(self._axis, position)
        line = [self._axis.move(position, label) for label in labels]
        following = dict(pairwise(line)).get(position)
        if following is None or self._is_skipped(following):
            return False
        point = points[following]
        exceeded = {*list_exceeded_limits(point, self._clusters.limits)}
        return not point.measures or exceeded <= _EFFICIENCY_LIMITS

    def _get_swept(self, position: Position) -> SweepPoint:
        """Return the fastest layout at a swept value; it may need another batch size."""
        row = self._rows.points[position]
        settings = self._rows.settings[position]
        if not (search := row.search):
            return _INVALID
        point = row.point
        nodes = settings.get(NODES_KEY, 0)
        is_oom = row.obstacle and row.obstacle.cause in {"memory", "near OOM"}
        if len(search.request.nodes) > 1 and nodes:
            point = next((p for p in search.fastest if p.settings[NODES_KEY] == nodes), None)
            if not point:
                return self._search_swept(settings, position)
        is_met = point and is_within_limits(point, self._clusters.limits)
        if not is_met and self._find_other_batch(position, nodes):
            return self._search_swept(settings, position, point)
        return point or replace(_OOM if is_oom else _INVALID)

    def _search_swept(
        self, settings: Mapping[str, Any], position: Position, point: SweepPoint | None = None
    ) -> SweepPoint:
        """Return the best layout with the plan's batch size, or with another if that helps.

        Args:
            point: The best layout with the plan's batch size, if it is known.
        """
        point = point or self._to_point(self._run(settings, position), position)
        batch = self._find_other_batch(position, settings.get(NODES_KEY, 0))
        if not batch or (point.measures and is_within_limits(point, self._clusters.limits)):
            return point
        search = self._run({**settings, **batch}, position)
        other = get_shown_layout(search) if search else None
        if search and other and (search.ranked or not point.measures):
            self._batches[(*settings.values(),)] = batch
            return other
        return point

    def _advise(self, point: SweepPoint, _: str) -> Mapping[str, Any]:
        row = next(self._rows.points[k] for k, each in self._grid.points.items() if each is point)
        return row.obstacle.flags if row.obstacle else {}

    def _predict(self, position: Position, changes: Mapping[str, Any]) -> SweepPoint:
        """Return the best layout between two swept values.

        A node count such as 11 may only have poor layouts. If that is why it misses the limits, it
        is called invalid, so that the solver does not rule out the counts beyond it.
        """
        settings = {**self._grid.settings[position], **changes}
        if not self._counts_nodes:
            search = self._run(settings, position)
            if self._sizes_model and search and search.ranked and len(changes) == 1:
                self._probed[position] = settings, search
            return self._to_point(search, position)
        nodes = settings[NODES_KEY]
        span = position, sum(n < nodes for n in self._axis.numbers.values())
        line = self._grid.get_line(self._axis, position)
        swept = {self._axis.numbers[label]: each for label, each in line.items() if each.measures}
        if self._is_half_spent(span) or not _should_meet(self._limits, nodes, swept):
            point = self._probe(settings, position, span, "closest")
            if _is_doubtful_miss(self._limits, point, nodes, swept):
                return self._search_from_scratch(settings) or point
            return point
        # A miss needs no figures here, unless it may be an OOM, which rules out smaller counts.
        may_be_oom = nodes < min(swept)
        point = self._probe(settings, position, span, "closest" if may_be_oom else "verdict")
        if point.measures and is_within_limits(point, self._clusters.limits):
            return point
        return point if may_be_oom and not point.measures else _INVALID

    def _search_from_scratch(self, settings: Mapping[str, Any]) -> SweepPoint | None:
        """Return a layout within the limits, without staying near the winners of other counts."""
        search = self._prober._replace(series=None).search(expand_variant(settings))
        if not (search and search.ranked):
            return None
        winner = search.ranked[0]
        if series := self._prober.select(settings).series:
            series.get_groundwork(search.request).winners.append(Layout.from_point(winner))
        self._batches.pop((*settings.values(),), None)
        return winner

    def _is_half_spent(self, span: object) -> bool:
        """Whether the solver needs all remaining searches, so that no count is passed over."""
        return self._num_searches[span] > MAX_EVALUATIONS / 2

    def _probe(
        self, settings: Mapping[str, Any], position: Position, span: object, wanted: Wanted
    ) -> SweepPoint:
        """Return a layout within the limits or else the closest, maybe with another batch size.

        The batch size that suits the node count goes first. The plan's own seldom does better,
        so its search only looks at the layouts that may meet the limits.
        """
        batch = self._find_other_batch(position, settings[NODES_KEY])
        search = self._run({**settings, **batch}, span, wanted=wanted)
        point = get_shown_layout(search) if search else None
        if search and search.ranked and self._clusters.limits:
            self._probed[position] = dict(settings), search
        if search and point:
            if batch and not search.ranked and (own := self._find_within_limits(settings)):
                return own
            self._batches[(*settings.values(),)] = batch
            return point
        if batch:
            search = self._run(settings, span, wanted=wanted)
        return self._to_point(search, span)

    def _to_point(self, search: Search | None, span: object) -> SweepPoint:
        """Return the layout of a search, or else a point that says whether memory was short."""
        if not search:
            return _INVALID
        point = get_shown_layout(search)
        plan = search.request.plan
        is_uneven = self._counts_nodes and plan.batch.global_ % plan.cluster.num_devices
        is_oom = is_short_of_memory(search) and (not is_uneven or self._is_half_spent(span))
        return point or replace(_OOM if is_oom else _INVALID)

    def _find_within_limits(self, settings: Mapping[str, Any]) -> SweepPoint | None:
        """Return any layout that meets the limits; this is quick if none comes close."""
        search = self._run(settings, None, wanted="verdict")
        return search.ranked[0] if search and search.ranked else None

    def _run(self, settings: Mapping[str, Any], span: object, **options: Any) -> Search | None:
        search = self._prober.search(expand_variant(settings), **options)
        # A search without any valid layout costs almost nothing.
        if search and (search.num_priced or search.left_out):
            is_quick = search.request.wanted == "verdict" and not search.num_priced
            self._num_searches[span] += _QUICK_SEARCH_COST if is_quick else 1
        if self._prober.options.budget and time.monotonic() > self._prober.deadline:
            raise TimeoutError
        return search

    def _find_other_batch(self, position: Position, nodes: int) -> dict[str, int]:
        """Return a batch size near the plan's that the largest possible DP size divides."""
        rows = self._rows.get_line(self._axis, position).values()
        plan = next((row.search.request.plan for row in rows if row.search), None)
        if not (plan and self._counts_nodes and self._clusters.limits):
            return {}
        batch = plan.batch.global_
        num_gpus = nodes * plan.cluster.gpus_per_node
        sizes = (round(batch / dp_size) * dp_size for dp_size in divisors(num_gpus)[::-1])
        size = next((n for n in sizes if abs(n / batch - 1) <= _MAX_BATCH_CHANGE), batch)
        is_swept = any(
            BATCH_KEY in expand_variant(each.settings) for each in self._clusters.results
        )
        return {BATCH_KEY: size} if size != batch and not is_swept else {}

    def _adopt(self, scan: CurveScan) -> CurveScan:
        """Search in full at a curve's thresholds, and add those layouts to the results."""
        thresholds = {}
        for found in scan.thresholds:
            threshold = found
            settings = {**self._grid.settings[scan.position], NODES_KEY: threshold.value}
            batch = self._batches.get((*settings.values(),), {})
            if batch and self._find_within_limits(settings):
                batch = {}  # the user's batch size changes only if it has to
            if batch and threshold.is_minimum:
                threshold = self._lower_threshold(threshold, settings | batch)
                settings[NODES_KEY] = threshold.value
            is_new = batch or threshold.value not in self._axis.numbers.values()
            if is_new and (search := self._run(settings | batch, None, is_probe=False)):
                self._clusters = _add_search(self._clusters, settings, search)
            thresholds[threshold.is_minimum] = (
                replace(threshold, changes={**threshold.changes, **batch}) if batch else threshold
            )
        self._probed.pop(scan.position, None)
        return scan._replace(thresholds=(*thresholds.values(),))

    def _add_largest_model(self, scan: CurveScan) -> None:
        """Search in full at the size up to which a curve meets the limits or fits, as a new row."""
        largest = next((each for each in scan.thresholds if not each.is_minimum), None)
        is_new = largest and largest.value not in self._axis.numbers.values()
        if largest and is_new and scan.kind in {"limit", "memory"}:
            settings = {**self._grid.settings[scan.position], MODEL_SIZE_KEY: largest.value}
            if search := self._run(settings, None, is_probe=False):
                self._clusters = _add_search(self._clusters, settings, search)
        self._probed.pop(scan.position, None)

    def _lower_threshold(self, threshold: Threshold, settings: Mapping[str, Any]) -> Threshold:
        """Lower the fewest nodes while the other batch size that they need meets the limits."""
        nodes = threshold.setting
        while nodes > 1 and self._find_within_limits({**settings, NODES_KEY: nodes - 1}):
            nodes -= 1
        if nodes == threshold.setting:
            return threshold
        low = threshold.low and min(threshold.low, nodes)
        return replace(threshold, value=nodes, setting=nodes, low=low)


def _is_doubtful_miss(
    limits: Sequence[Limit], point: SweepPoint, nodes: int, swept: Mapping[float, SweepPoint]
) -> bool:
    """Return whether a probe narrowly misses the limits, and does worse than fewer nodes.

    It may then have overlooked a good layout, far from the winners of other counts.
    """
    slack = measure_slack(limits, point) if limits and point.measures else None
    if slack is None or not -_NARROW_MISS < slack < 0:
        return False
    smaller = (measure_slack(limits, each) for count, each in swept.items() if count < nodes)
    return any(each is not None and slack < each < 0 for each in smaller)


def _should_meet(limits: Sequence[Limit], nodes: int, swept: Mapping[float, SweepPoint]) -> bool:
    """Return whether a count meets the limits if it is as efficient as the nearest swept ones."""
    nearest = sorted(swept, key=lambda count: abs(log(count / nodes)))[:2]
    if not (limits and nearest):
        return False
    log_speedup = fmean(log(nodes / count) for count in nearest)
    for limit in limits:
        slack = fmean(measure_slack([limit], swept[count]) or 0.0 for count in nearest)
        if limit.quantity.name not in _EFFICIENCY_LIMITS:
            slack += log_speedup
        if slack <= 0:
            return False
    return True


def _add_search(clusters: HardwareSearch, settings: dict[str, Any], new: Search) -> HardwareSearch:
    """Add the search at a further value as a row, or to the row that tried several node counts."""
    results = [*clusters.results]
    added = build_result(settings, new)
    if settings.keys() <= results[0].settings.keys():
        others = (each for each in clusters.refined if each.settings != settings)
        return replace(clusters, refined=(*others, added))
    for index, row in enumerate(results):
        if (old := row.search) and row.settings.items() <= settings.items() and new.ranked:
            rivals = (*new.ranked[:NUM_ALTERNATIVES], *old.ranked[:NUM_ALTERNATIVES])
            ranked = sorted(rivals, key=lambda p: cluster_sort_key(replace(added, point=p)))
            merged = replace(old, ranked=(*ranked,), closest=None)
            if ranked[0] is new.ranked[0]:  # the checks of a search are about its winner
                merged = replace(merged, risky=new.risky, restrictions=new.restrictions)
            results[index] = replace(build_result(row.settings, merged), kept=row.kept)
    return replace(clusters, results=(*results,))
