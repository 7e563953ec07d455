"""`search`: find the best parallel layout, on the plan's hardware or on several clusters."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypedDict, Unpack, overload

from rehearsal.simulator.analyses.learn_command import UNSAVED, PlanOrigin
from rehearsal.simulator.analyses.limits import SHARE_OF_BEST, parse_limits
from rehearsal.simulator.analyses.named_variants import (
    PLAN_KEY,
    Variants,
    add_variants,
    expand_variant,
)
from rehearsal.simulator.analyses.plan_lists import name_listed_plans
from rehearsal.simulator.analyses.reproducing.question import records_question
from rehearsal.simulator.analyses.scaling.sweep import (
    MIN_ANALYSIS_TIME,
    SweepValues,
    check_sweep_size,
    expand_sweep,
    list_key_groups,
)
from rehearsal.simulator.analyses.search.fastest_type import add_fastest_type
from rehearsal.simulator.analyses.search.hardware_data import HardwareResult
from rehearsal.simulator.analyses.search.hardware_result import HardwareSearch
from rehearsal.simulator.analyses.search.hardware_search import search_hardware
from rehearsal.simulator.analyses.search.layout_search import Prober, search_layouts
from rehearsal.simulator.analyses.search.obstacles import explain_failure
from rehearsal.simulator.analyses.search.parallel_curves import CurveScheduler
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY
from rehearsal.simulator.analyses.search.request import Objective, SearchOptions
from rehearsal.simulator.analyses.search.search_input import SearchInput, expand_kept_keys
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.analyses.search.search_series import SearchSeries
from rehearsal.simulator.analyses.search.search_thresholds import add_thresholds
from rehearsal.simulator.planning.hardware.node_devices import has_equal_steps
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import with_absolute_paths
from rehearsal.simulator.planning.plan_source import PlanSource, list_sources
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.planning.text.swept_values import load_swept_plan, parse_swept_values
from rehearsal.simulator.prediction.memory_savers import SAVER_KEYS
from rehearsal.simulator.prediction.sweeping.point_ranges import NOISE, complete_ranges, with_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio, Seconds

DEFAULT_MEMORY_MARGIN: Ratio = 0.05


class _Options(TypedDict, total=False):
    """The keyword arguments of `search` that do not decide the type of its result."""

    overrides: Overrides | None
    nodes: Sequence[int] | str | None
    keep: Sequence[str]
    margin: Ratio
    within: Mapping[str, float | str] | None
    budget: Seconds | None
    any_library: bool
    energy: bool
    on: str | None
    fresh: bool


@overload
def search(
    plan: PlanSource | SearchInput,
    objective: Objective = "time",
    *,
    over: None = None,
    variants: None = None,
    **options: Unpack[_Options],
) -> Search: ...


@overload
def search(
    plan: list[Any] | tuple[PlanSource, ...],
    objective: Objective = "time",
    *,
    over: SweepValues | None = None,
    variants: Variants | None = None,
    **options: Unpack[_Options],
) -> HardwareSearch: ...


@overload
def search(
    plan: PlanSource | SearchInput,
    objective: Objective = "time",
    *,
    over: SweepValues | None = None,
    variants: Variants | None = None,
    **options: Unpack[_Options],
) -> HardwareSearch: ...


@records_question()
def search(  # noqa: PLR0913 - public API
    plan: PlanSource | SearchInput | list[Any] | tuple[PlanSource, ...],
    objective: Objective = "time",
    *,
    over: SweepValues | None = None,
    variants: Variants | None = None,
    overrides: Overrides | None = None,
    nodes: Sequence[int] | str | None = None,
    keep: Sequence[str] = (),
    margin: Ratio = DEFAULT_MEMORY_MARGIN,
    within: Mapping[str, float | str] | None = None,
    budget: Seconds | None = None,
    any_library: bool = False,
    energy: bool = False,
    on: str | None = None,
    fresh: bool = False,
) -> Search | HardwareSearch:
    """Find the best parallel layouts for a plan's model, batch and cluster.

    The model, precision, optimizer and scheme do not change, and the batch only for `within`.
    A layout may get the settings that OOM advice names, such as `reduce_each`, in order to fit.
    With `[rollout]`, the search also chooses `rollout.gpus` and `rollout.tensor`. On unequal nodes,
    it also splits the layers and the batch by speed, as far as the library can launch that.

    Args:
        plan: as for `simulate`. A file or dict needs no valid layout. A list of plans, such as one
            for each offer, gives a `HardwareSearch` that ranks their best layouts by name.
        objective: `time` (fastest step), `throughput` (most samples per second per GPU), `devices`
            (fewest GPUs), or the run with the least `days`, `cost` (or `money`) or
            `energy`.
        over, variants: as for `scale`. Each combination is searched, and the result
            is a `HardwareSearch` that compares their best layouts.
        nodes: node counts to try, or a text such as `"4..64"`. Default: the plan's. With `over`,
            each row shows its best count; sweep `cluster.nodes` instead for a row per count.
        keep: keys that keep the plan's value, such as `zero` or `reduce_each`.
        margin: fraction of GPU memory to leave free. The best layout is never close to OOM,
            whatever the margin.
        within: limits such as `{"days": 30, "cost": 250000}`; also `days_budget` and
            `cost_budget`, which limit what about four runs in five stay under, `energy`, `step` and
            `throughput`, which may be a share of the fastest row's, such as `"90%"`. The node
            counts that just meet them compete too, if necessary with a global batch size within
            10 % of the plan's.
        budget: wall-clock time after which the best layout so far is returned [s].
        any_library: also consider layouts that `training.library` cannot launch.
        overrides, energy, on, fresh: as for `scale`.

    Raises:
        NoCluster: no scheduler answers at `on`.
        PlanError: an invalid argument or plan.

    >>> search(plan, keep=["zero"]).best  # doctest: +SKIP
    """
    nodes, keep, margin, within, budget = to_builtin_types((nodes, keep, margin, within, budget))
    if isinstance(keep, str):
        keep = [keep]
    is_list = isinstance(plan, list | tuple) and not isinstance(plan, SearchInput)
    sources: list[Any] = list_sources(plan) if is_list else [plan]  # type: ignore[arg-type]
    inputs = [_load_input(source, overrides, over, keep) for source in sources]
    keep = expand_kept_keys(keep)
    counts = parse_swept_values({"nodes": nodes})["nodes"]
    if isinstance(counts, Sequence):
        check_sweep_size({"nodes": counts})
    options = SearchOptions(
        objective=objective,
        nodes=[counts] if isinstance(counts, int) else counts,
        keep=keep,
        margin=margin,
        within=within or {},
        budget=budget,
        any_library=any_library,
        on=on,
        fresh=fresh,
    )
    deadline = time.monotonic() + (budget or 0)
    over = add_variants(over, variants, plans=[each.plan for each in inputs])
    if over is not None:
        options = replace(options, swept=_list_swept_savers(over))
    offers = _name_offers(inputs) if is_list else {}
    search_input = inputs[0]
    fastest = None
    if _limits_share_of_best(options):
        # That takes a first search for speed, whose predictions the second one finds in the cache.
        options = replace(options, budget=options.budget and options.budget / 2)
        first = _search_for_speed(Prober(search_input, options, deadline, None, offers), over)
        if first.is_interrupted:
            return first
        options, fastest = _resolve_throughput_limit(options, first)
    series = SearchSeries() if _asks_for_node_count(inputs, over, options) else None
    prober = Prober(search_input, options, deadline, series, offers)
    if over is not None or offers:
        clusters = replace(_search_rows(prober, over), shows_energy=energy)
        return add_thresholds(clusters, _list_row_keys(prober, over), prober, fastest)
    result = search_layouts(search_input, options, series)
    result = explain_failure(result, prober._replace(series=None))
    row = HardwareResult(settings={}, search=result)
    clusters = add_thresholds(
        HardwareSearch(results=(row,), limits=result.request.limits), (), prober, fastest
    )
    result = replace(
        clusters.results[0].search or result, curves=clusters.curves, shows_energy=energy
    )
    result = add_fastest_type(result, prober)
    if result.is_interrupted or has_equal_steps(search_input.plan):
        return result
    points = [with_ranges(point, [NOISE]) for point in result.points]
    try:
        complete_ranges(points, [NOISE], on)  # the table shows them
    except KeyboardInterrupt:
        return replace(result, is_interrupted=True)
    own = next(new for old, new in zip(result.points, points, strict=True) if old is result.own)
    return replace(result, ranked=tuple(points[: len(result.ranked)]), own=own)


def _load_input(
    source: PlanSource | SearchInput,
    overrides: Overrides | None,
    over: SweepValues | None,
    keep: Sequence[str],
) -> SearchInput:
    load = partial(SearchInput.from_source, source, keep=keep)
    search_input = load_swept_plan(load, overrides, over)
    if isinstance(source, Plan | Mapping):
        search_input = search_input._replace(origin=PlanOrigin.of(source, overrides))
    return search_input._replace(plan=with_absolute_paths(search_input.plan))


def _name_offers(inputs: Sequence[SearchInput]) -> dict[str, SearchInput]:
    paths = [each.origin.path for each in inputs if each.origin.path != UNSAVED.path]
    names = name_listed_plans([each.plan for each in inputs], paths)
    return dict(zip(names, inputs, strict=True))


def _list_row_keys(prober: Prober, over: SweepValues | None) -> list[tuple[str, ...]]:
    """Return what tells the rows apart, with keys that vary together in one tuple."""
    swept = [] if over is None else list_key_groups(over)
    return [(PLAN_KEY,), *swept] if prober.offers else [*swept]


def _search_rows(prober: Prober, over: SweepValues | None) -> HardwareSearch:
    """Search each plan with every combination of the values in `over`."""
    num_plans = len(prober.offers) or 1
    rows: list[dict[str, Any]] = [{}]
    if over is not None:
        rows = expand_sweep(over, num_plans=num_plans, point_time=MIN_ANALYSIS_TIME)
    if nodes := prober.options.nodes:  # a search may skip most of them, so they count as cheap
        check_sweep_size({**(over or {}), "nodes": nodes}, num_plans)
    if prober.offers:
        rows = [{PLAN_KEY: name, **row} for name in prober.offers for row in rows]
    scheduler = CurveScheduler(prober, rows, _list_row_keys(prober, over))
    return search_hardware(prober, rows, scheduler.search_ahead)


def _list_swept_savers(over: SweepValues) -> list[str]:
    """Return the savers that any row sets. If the other rows took them, nothing would differ."""
    rows = expand_sweep(over, point_time=MIN_ANALYSIS_TIME)
    return sorted(SAVER_KEYS.intersection(key for row in rows for key in expand_variant(row)))


def _asks_for_node_count(
    inputs: Sequence[SearchInput], over: SweepValues | None, options: SearchOptions
) -> bool:
    """Return whether limits apply to several node counts, which can share their groundwork."""
    # The best split between an RL job's trainer and generators changes with every count.
    if not options.within or any(each.plan.rollout for each in inputs):
        return False
    if over is not None and (NODES_KEY,) in list_key_groups(over):
        return True
    return len(options.nodes or ()) > 1


def _limits_share_of_best(options: SearchOptions) -> bool:
    limits, issues = parse_limits(options.within, is_search=True)
    return SHARE_OF_BEST in limits and not issues  # the search reports those with all other errors


def _search_for_speed(prober: Prober, over: SweepValues | None) -> Search | HardwareSearch:
    options = replace(prober.options, objective="time", within={})
    if over is None and not prober.offers:
        return search_layouts(prober.search_input, options)
    return _search_rows(prober._replace(options=options), over)


def _resolve_throughput_limit(
    options: SearchOptions, first: Search | HardwareSearch
) -> tuple[SearchOptions, SweepPoint | None]:
    """Replace a share of the best throughput by its value, and return the layout with the best."""
    limits, _ = parse_limits(options.within, is_search=True)
    if isinstance(first, Search):
        fastest = next(iter(first.ranked), None)
    else:
        fastest = next((row.point for row in first.ranked), None)
    within = dict(options.within)
    del within["throughput"]
    if fastest and fastest.measures:
        within["throughput"] = limits[SHARE_OF_BEST] * fastest.measures.throughput
    return replace(options, within=within), fastest
