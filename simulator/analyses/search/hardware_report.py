"""The rows and the answer of a search over hardware."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.learn_command import (
    SCHEME_KEY,
    list_step_warnings,
)
from rehearsal.simulator.analyses.limits import find_closest_run, is_within_limits, limits_budget
from rehearsal.simulator.analyses.named_variants import PLAN_KEY, expand_variant
from rehearsal.simulator.analyses.order_confidence import (
    advise_on_schemes,
    warn_of_tcp_lead,
)
from rehearsal.simulator.analyses.plan_lists import warn_of_other_jobs
from rehearsal.simulator.analyses.point_columns import (
    STANDARD_ERROR,
    PointColumn,
    build_budget_finding,
    list_run_findings,
    list_setting_columns,
    list_worker_columns,
)
from rehearsal.simulator.analyses.row_differences import compare_nic_counts
from rehearsal.simulator.analyses.row_numbers import name_numbered_rows
from rehearsal.simulator.analyses.scaling.differing_defaults import (
    list_kept_columns,
    list_step_defaults,
)
from rehearsal.simulator.analyses.scaling.thresholds.labels import list_threshold_columns
from rehearsal.simulator.analyses.search.cluster_order import compare_with_runner_up
from rehearsal.simulator.analyses.search.conclusion import (
    SAVE_WINNER,
    Row,
    advise_on_close_rows,
    advise_on_missed_limits,
    build_best_finding,
    build_closest_finding,
    build_saver_finding,
    describe_scope,
    iter_incomplete_findings,
    keep_one_reason,
    list_layout_effects,
    list_measurement_steps,
    name_settings,
    name_winner,
    renumber_rows,
)
from rehearsal.simulator.analyses.search.curve_findings import (
    list_curve_findings,
    list_threshold_findings,
)
from rehearsal.simulator.analyses.search.fabric_warning import list_fabric_findings
from rehearsal.simulator.analyses.search.goals import (
    GOALS,
    Goal,
    list_asked_figures,
    list_figure_columns,
    select_goal,
)
from rehearsal.simulator.analyses.search.hardware_data import (
    NO_PRICE,
    HardwareResult,
    HardwareSearchData,
    cluster_sort_key,
    get_point,
    list_offers,
    list_shown_results,
    rank_result,
)
from rehearsal.simulator.analyses.search.largest_model import name_next_largest, state_largest_model
from rehearsal.simulator.analyses.search.layout_columns import (
    build_layout_table,
    list_row_columns,
)
from rehearsal.simulator.analyses.search.layout_formatting import name_layout
from rehearsal.simulator.analyses.search.layout_optimizer import NUM_ALTERNATIVES
from rehearsal.simulator.analyses.search.model_sizes import get_model_size, sweeps_model_size
from rehearsal.simulator.analyses.search.obstacle_report import (
    abbreviate_remedy,
    advise_on_obstacle,
    list_remedy_findings,
)
from rehearsal.simulator.analyses.search.offer_answer import (
    declare_limits_column,
    iter_offer_findings,
    list_cluster_columns,
    list_offer_columns,
    list_offer_data_columns,
    list_searched_plans,
    name_excluded_runner_up,
    name_limits,
    settle_close_call,
    with_narrow_cells,
)
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY, Layout
from rehearsal.simulator.analyses.search.restriction_report import (
    build_option_finding,
    build_restriction_row,
)
from rehearsal.simulator.analyses.search.search_data import Curves, get_shown_layout
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.analyses.search.win_reason import explain_win
from rehearsal.simulator.analyses.table_assumptions import RowEffect, list_effect_findings
from rehearsal.simulator.analyses.worker_caveats import (
    warn_of_imbalance,
    warn_of_start,
)
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.output.findings.answer import RANGES_INTERRUPTED, Answer
from rehearsal.simulator.output.reporting.key_words import name_hardware, name_key, name_value
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, all_are, build_row, membership_column
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.model_setup.model_builder import name_unscaled_model
from rehearsal.simulator.planning.variants import is_size_key
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_PRICE_KEY = "run.price"  # if a row ignores it, its cost is not at the user's price


def build_hardware_rows(search: HardwareSearchData) -> list[dict[str, Any]]:
    """Return the swept values, layout and verdicts of each configuration on which a layout fits."""
    verdicts: list[Column[HardwareResult]] = [
        membership_column("is_best", [r for r in search.ranked if r not in search.refined][:1]),
        membership_column("is_equal_to_best", search.equal),
        membership_column("is_on_front", search.front),
        Column("excluded", None, lambda result: result.excluded),
    ]
    if search.limits:
        verdicts.append(Column("meets_limits", None, lambda result: not result.excluded))
    shown = _list_data_rows(search)
    layouts = [point for _, _, point in shown]
    defaults = _list_network_defaults(search)
    defaults += list_kept_columns([(get_point(each), each.kept) for each in search.results])
    # A search's own points lack the error, which is estimated only for the one shown.
    noise = [STANDARD_ERROR, *list_worker_columns([*map(get_point, search.results)])]
    prices = list_offer_data_columns(search)
    return [
        dict(result.settings)
        | build_row(defaults, get_point(result))
        | build_row(verdicts, result)
        | build_row(list_row_columns(layout_search, layouts), point)
        | build_row([*noise, *prices], get_point(result))
        | build_restriction_row(layout_search.restrictions)
        for result, layout_search, point in shown
    ]


def _list_data_rows(search: HardwareSearchData) -> list[tuple[HardwareResult, Search, SweepPoint]]:
    """Return the configurations that `rows` has, each with its search and its layout."""
    return [
        (result, result.search, point)
        for result in search.results
        if result.search and (point := get_shown_layout(result.search))
    ]


def build_hardware_report(
    search: HardwareSearchData, *, has_energy: bool = False, explain: bool = False
) -> Answer:
    """Return the best cluster, and a table of each cluster's layout and totals."""
    table = _build_table(search, has_energy=has_energy, explain=explain)
    found = [*_iter_conclusion(search), *_iter_caveats(search), *_iter_steps(search)]
    findings = merge_findings(filter(None, found), partial(_name_rows, search))
    # The table is in the order of the ranking, and `rows` in that of the request.
    positions = {id(result): row for row, result in enumerate(list_shown_results(search))}
    indices = {positions[id(each)]: n for n, (each, *_) in enumerate(_list_data_rows(search))}
    return Answer(format_hardware_title(search), [table], renumber_rows(findings, indices))


def build_bare_hardware_report(search: HardwareSearchData) -> Answer:
    """Return the table of a search without anything that needs a further prediction."""
    table = _build_table(search, has_energy=False, explain=False, is_bare=True)
    return Answer(format_hardware_title(search), [table], [RANGES_INTERRUPTED])


def list_hardware_effects(search: HardwareSearchData) -> list[RowEffect]:
    """Return the effects of the rows' assumptions, unless the search was interrupted."""
    if search.is_interrupted:
        return []
    return list_layout_effects([*map(get_point, list_shown_results(search))])


def _name_rows(search: HardwareSearchData, rows: Sequence[int]) -> str:
    """Name rows by their plans if each plan has one row, and else by their numbers."""
    results = list_shown_results(search)
    if not (search.offers and all(len(result.settings) == 1 for result in results)):
        return name_numbered_rows(rows)
    return join_names([results[row].settings[PLAN_KEY] for row in sorted(rows)], "and")


def _select_goal(search: HardwareSearchData) -> Goal | None:
    """Return the winner's goal, since a cluster without a price is searched for another."""
    points = [*map(get_point, list_shown_results(search))]
    return next((select_goal(each.request, points) for each in _list_searches(search)), None)


def _build_table(
    search: HardwareSearchData, *, has_energy: bool, explain: bool, is_bare: bool = False
) -> Table:
    results = list_shown_results(search)
    points = [*map(get_point, results)]
    settings = [result.settings for result in results]
    goal = _select_goal(search)
    has_energy = has_energy or search.shows_energy or "energy" in search.limits
    labels = Table.build([Column(None, "", str, role="label")], range(1, len(results) + 1))
    labels |= Table.build(list_setting_columns(settings), settings)
    if not is_bare:
        labels |= Table.build(_list_network_defaults(search), points)
    labels |= _build_threshold_table(search.curves, settings)
    # A row that only needs an option shows its layout with that option.
    points = [result.remedied or point for result, point in zip(results, points, strict=True)]
    if search.offers:
        labels |= Table.build(list_cluster_columns(results[0].settings), points)
    rows = dict(zip(map(id, points), results, strict=True))
    figures = []
    if goal:
        has_budgets = not (is_bare or search.is_interrupted)  # they take further predictions
        figures = list_figure_columns(
            goal, points, search.limits, has_energy=has_energy, has_budgets=has_budgets
        )
        if has_budgets:
            figures = list_offer_columns(search, figures, goal)
    verdict = partial(Column, None, is_redundant=all_are(""), role="answer", is_text=True)
    status: PointColumn = verdict("excluded", lambda point: _get_status(rows[id(point)]))
    if search.offers and search.limits and not (is_bare or search.is_interrupted):
        status = declare_limits_column(search, status.get)
    figures.append(status)
    remedy: PointColumn = verdict(
        "fits with", lambda point: abbreviate_remedy(rows[id(point)].obstacle)
    )
    table = build_layout_table(labels, points, [*figures, remedy], explain=explain)
    if search.offers and table.width > REPORT_WIDTH and not explain:  # a finding has the remedy
        return build_layout_table(labels, points, with_narrow_cells(figures), explain=False)
    return table


def format_hardware_title(search: HardwareSearchData) -> str:
    """Name the model, the swept keys and the layouts that were searched."""
    names = [name_key(key) for key in search.results[0].settings if key != PLAN_KEY]
    searches = _list_searches(search)
    # The plan's title may name one of the clusters.
    models = dict.fromkeys(each.request.resolved.built_model.name for each in searches)
    if sweeps_model_size(result.settings for result in search.results):
        models = dict.fromkeys(name_unscaled_model(each.request.plan.model) for each in searches)
    swept = {key for result in search.results for key in expand_variant(result.settings)}
    swept |= {
        NODES_KEY for each in searches if each.request.nodes != (each.request.plan.cluster.nodes,)
    }
    subject = ", ".join(models) or "Search"
    if search.offers:
        lengths = {each.request.plan.run and each.request.plan.run.tokens for each in searches}
        if len(lengths) == 1 and (tokens := lengths.pop()):
            subject += f" for {name_value('run.tokens', tokens)}"
        subject += f" on {pluralize(len(search.offers), 'offer')}"
    elif searches:
        subject += name_hardware(searches[0].request.plan.cluster, swept)
    if names:
        subject += f" by {join_names(names, 'and')}"
    return f"{subject}: {describe_scope(searches)}"


def _list_network_defaults(search: HardwareSearchData) -> list[PointColumn]:
    """Return a column for each default of the network that differs between the clusters."""
    if search.is_interrupted or search.offers:  # the findings have the defaults of each offer
        return []
    points = [*map(get_point, search.results + search.refined)]
    columns = list_step_defaults(points, lambda key: key.startswith("cluster.network."))
    return [replace(column, priority=None) for column in columns]


def _build_threshold_table(curves: Curves | None, settings: Sequence[Mapping[str, Any]]) -> Table:
    """Give each row the threshold of its curve, if there are too many for the conclusion."""
    if not (curves and (axis := curves.grid.numeric_axis)):
        return Table([])
    known = curves.grid.settings
    key = axis.keys[0]
    positions = [
        next(k for k in known if {**row, key: known[k][key]}.items() <= known[k].items())
        for row in settings
    ]
    return Table.build(list_threshold_columns(curves.grid, curves.scans), positions)


def _list_searches(search: HardwareSearchData) -> list[Search]:
    return [result.search for result in list_shown_results(search) if result.search]


def _get_status(result: HardwareResult) -> str:
    if result.point or not result.search:
        return result.excluded if result.search else result.excluded or "invalid"
    return result.obstacle.cause if result.obstacle else "incomplete"


def _list_ranked_rows(search: HardwareSearchData) -> list[Row]:
    """Return the winner and its rivals. A smaller model is faster, but no rival."""
    return [
        Row(index, _name_rows(search, [index]), get_point(result), cluster_sort_key(result)[0])
        for index, result in enumerate(search.ranked)
        if get_model_size(result.settings) == get_model_size(search.ranked[0].settings)
    ]


def _iter_conclusion(search: HardwareSearchData) -> Iterator[Finding | None]:
    """Yield the lines above the table."""
    goal = _select_goal(search)
    settings = [result.settings for result in list_shown_results(search)]
    ranked = [(result.settings, get_point(result)) for result in search.ranked]
    thresholds = list_threshold_findings(search.curves, ranked, settings)
    yield from thresholds
    if search.offers:
        yield warn_of_other_jobs(list_searched_plans(search))
        yield from iter_offer_findings(search)
    if not (search.ranked and goal):
        yield from _iter_failure(search, has_verdict=bool(thresholds))
        return
    leads = list_curve_findings(search.curves, settings) if goal.is_speed and not thresholds else []
    yield from leads
    winner = search.ranked[0]
    assert winner.search
    rows = _list_ranked_rows(search)
    if sweeps_model_size(settings):
        yield state_largest_model(winner, rows[0], goal)
        yield name_next_largest(search.ranked)
        return
    name = name_settings({k: v for k, v in winner.settings.items() if _matters(search, k)})
    subject = name_winner(name, goal, f" within {name_limits(search)}" if search.limits else "")
    # A table of offers may have room only for their parallel sizes.
    best = build_best_finding(winner.search, rows[0], subject, goal, has_layout=bool(search.offers))
    yield replace(best, is_relevant=not (thresholds and _is_winner_implied(search, goal)))

    index = _find_rival(search)
    rival = search.ranked[index]
    is_tie = _is_tie(winner, rival)
    reason = explain_win(rows[0], None if is_tie else rows[index], goal)
    yield keep_one_reason(reason, [*thresholds, *leads])
    has_offers = bool(list_offers(search))
    if has_offers and rival is winner:
        yield name_excluded_runner_up(search)
    elif has_offers or not (is_tie or thresholds or leads or goal is GOALS["devices"]):
        first, second = _name_by_differences(search, rows[0], rows[index])
        yield compare_with_runner_up(first, second, goal)


def _name_by_differences(search: HardwareSearchData, *rows: Row) -> list[Row]:
    """Name two ranked rows by the swept values in which they differ."""
    first, second = (search.ranked[row.position].settings for row in rows)
    keys = [key for key in first if first[key] != second[key]]
    names = (name_settings({key: each[key] for key in keys}) for each in (first, second))
    return [
        row._replace(name=name or "the defaults") for row, name in zip(rows, names, strict=True)
    ]


def _is_winner_implied(search: HardwareSearchData, goal: Goal) -> bool:
    """Whether the winner is only an end of the swept range, or a threshold itself."""
    curves = search.curves
    assert curves
    axes = [axis for axis in curves.grid.axes if PLAN_KEY not in axis.keys]
    is_corner = len(axes) == 1 and not curves.grid.size_axis
    is_fewest = goal is GOALS["devices"] and all(each.thresholds for each in curves.scans)
    return is_corner or (is_fewest and bool(search.limits) and not search.offers)


def _find_rival(search: HardwareSearchData) -> int:
    """Return the index of the best row with another value of the key that matters most.

    Among several plans, that is the plan.
    """
    ranked = search.ranked
    indices = [
        next((n for n, other in enumerate(ranked) if other.settings[key] != value), 0)
        for key, value in ranked[0].settings.items()
        if key == PLAN_KEY or not search.offers
    ]
    return max(indices)


def _matters(search: HardwareSearchData, key: str) -> bool:
    """Whether the winner needs its value of a key; it does not if all others tie with it."""
    if key == PLAN_KEY:
        return True
    winner = search.ranked[0]
    line = [r for r in search.results if {**r.settings, key: 0} == {**winner.settings, key: 0}]
    return len(line) <= 1 or not all(result.best and _is_tie(winner, result) for result in line)


def _is_tie(first: HardwareResult, second: HardwareResult) -> bool:
    return get_point(first).measures == get_point(second).measures


def _iter_failure(search: HardwareSearchData, *, has_verdict: bool) -> Iterator[Finding]:
    """Yield why no row qualifies, and what to try."""
    results = list_shown_results(search)
    points = [result.point for result in results if result.point]
    if points:
        if not has_verdict:
            yield Finding("verdict", "no row is within the limits")
        closest = find_closest_run(points, search.limits) if search.limits else points[0]
        row = next(n for n, point in enumerate(points) if point is closest)
        name = f"the closest, {_name_rows(search, [row])},"
        finding = build_closest_finding(closest, name, search.limits)
        yield replace(finding, rows=(row,))
        yield advise_on_missed_limits(search.limits)
        return
    yield Finding("verdict", "no row has a layout as it is")
    if causes := dict.fromkeys(map(_get_status, results)):
        yield Finding("reason", f"every row is excluded: {join_names(causes, 'or')}")
    obstacles = [(row, each.obstacle) for row, each in enumerate(results) if each.obstacle]
    if obstacles:
        row, obstacle = min(obstacles, key=lambda pair: pair[1].point is None)  # one with a remedy
        yield replace(advise_on_obstacle(obstacle), rows=(row,))
    elif search.is_complete:
        yield Finding("next step", "correct the plan or the swept values")


def _iter_caveats(search: HardwareSearchData) -> Iterator[Finding | None]:
    """Yield what could make another row the better choice, and what the figures rest on."""
    results = list_shown_results(search)
    points = [*map(get_point, results)]
    searches = _list_searches(search)
    yield from list_shared_findings(*(each.request.plan for each in searches))
    yield from iter_incomplete_findings(searches)
    yield warn_of_tcp_lead((each.settings, get_point(each)) for each in search.results)
    for row, result in enumerate(results):
        yield from (replace(each, rows=(row,)) for each in _iter_row_problems(result, search))
    yield from _list_options(search)
    yield from _iter_assumptions(search)
    if search.ranked:
        yield from _iter_winner_caveats(search)
    if results and not search.is_interrupted:
        is_stated = limits_budget(search.limits) or bool(list_offers(search))
        yield build_budget_finding(points[0], 0, is_stated=is_stated)
    yield from list_run_findings(points)
    yield from (replace(each, is_relevant=each.key == _PRICE_KEY) for each in search.unset_keys)
    count = sum(each.num_priced for each in searches)
    text = f"the search predicted {pluralize(count, 'layout')}"
    yield Finding("note", text, figures={"num_priced": count}, is_relevant=False)


def _iter_row_problems(result: HardwareResult, search: HardwareSearchData) -> Iterator[Finding]:
    """Say why a row has no layout, and with which change it has one."""
    if result.error:
        yield Finding("invalid", result.error)
    if not (result.search and (obstacle := result.obstacle)):
        return
    kind = "memory" if obstacle.is_about_memory else "invalid"
    yield Finding(kind, obstacle.reason, figures=obstacle.figures)
    yield from list_remedy_findings(result.search, obstacle, could_win=_could_win(result, search))


def _could_win(result: HardwareResult, search: HardwareSearchData) -> bool:
    """Return whether a row without a layout would beat the winner with its remedy."""
    point = result.remedied
    if not (point and search.ranked and is_within_limits(point, search.limits)):
        return False
    key = rank_result(replace(result, point=point))
    has_figure = key[1] > 0  # a cost without a price is 0
    return has_figure and key < rank_result(search.ranked[0])


def _list_options(search: HardwareSearchData) -> list[Finding]:
    """Return the restrictions that are worth lifting, first those that give the best row."""
    options = []
    to_beat = rank_result(search.ranked[0]) if search.ranked else (inf, inf)
    for row, result in enumerate(list_shown_results(search)):
        if result.search is None or result.excluded == NO_PRICE:
            continue
        goal = select_goal(result.search.request)
        for item in result.search.restrictions:
            if item.better is None:
                continue
            key = rank_result(replace(result, point=item.better))
            wins = key < to_beat and is_within_limits(item.better, search.limits)
            # Other kernels would speed up the other rows too.
            is_news = wins and not item.kernels and (row > 0 or not search.ranked)
            finding = build_option_finding(result.search, item, goal, could_win=is_news)
            assert finding.effect
            effect = replace(finding.effect, changes_winner=wins)
            finding = replace(finding, rows=(row,), effect=effect, is_relevant=wins)
            options.append((key, bool(item.kernels), finding))
    options.sort(key=lambda option: (not option[2].is_relevant, option[0]))
    # Other kernels add to the gain of any layout, so the best of each sort is shown.
    seen = set()
    findings = []
    for _, has_kernels, finding in options:
        findings.append(replace(finding, is_relevant=False) if has_kernels in seen else finding)
        seen.add(has_kernels)
    return findings


def _iter_assumptions(search: HardwareSearchData) -> Iterator[Finding | None]:
    results = list_shown_results(search)
    clusters = []
    for result in results:
        if result.search:
            settings = {k: v for k, v in result.settings.items() if not is_size_key(k)}
            clusters.append((name_settings(settings), result.search.request.plan.cluster))
    yield compare_nic_counts(clusters)
    if counts := sorted({each.kept[NICS_KEY] for each in search.results if each.kept}):
        nics = name_value(NICS_KEY, counts[0] if len(counts) == 1 else join_names(counts, "or"))
        yield Finding("assumed", f"at every bandwidth, the rows keep {nics}", key=NICS_KEY)
    shown = {canonical_key(str(column.key)) for column in _list_network_defaults(search)}
    effects = [each for each in list_hardware_effects(search) if each.assumption.key not in shown]
    figures = next((list_asked_figures(each.request) for each in _list_searches(search)), [])
    yield from list_effect_findings(effects, figures, dict(enumerate(map(get_point, results))))


def _iter_winner_caveats(search: HardwareSearchData) -> Iterator[Finding | None]:
    results = list_shown_results(search)
    winner, *rivals = ranked = _list_ranked_rows(search)
    yield build_saver_finding(winner.point)
    yield warn_of_imbalance(dict(enumerate(map(get_point, results))))
    yield warn_of_start({row.position: row.point for row in ranked})
    plans = [row.point.plan for row in ranked if row.point.plan]
    # A relaxed scheme also wins if its rivals have no layout.
    is_swept = any(SCHEME_KEY in expand_variant(each.settings) for each in results)
    if is_swept or any(plan.synchronization != plans[0].synchronization for plan in plans):
        yield from list_step_warnings(plans[0])
    if (goal := _select_goal(search)) and not search.is_interrupted:
        yield from list_fabric_findings(winner, goal, rivals, _list_other_layouts(results[0]))


def _list_other_layouts(winner: HardwareResult) -> list[Row]:
    """Return the layouts on the winner's cluster that the table does not show."""
    assert winner.search
    layouts = [*map(Layout.from_point, winner.search.ranked)]
    return [
        Row(
            0,
            name_layout(layout, layouts),
            point,
            cluster_sort_key(replace(winner, point=point))[0],
        )
        for layout, point in zip(layouts[1:], winner.search.ranked[1:], strict=True)
    ]


def _iter_steps(search: HardwareSearchData) -> Iterator[Finding | None]:
    """Yield what to do with the winner."""
    goal = _select_goal(search)
    close_call = goal and settle_close_call(search, goal)
    if rows := _list_ranked_rows(search):
        schemes = advise_on_schemes(0, {row.position: row.point for row in rows})
        close_rows = _list_close_rows(search)[:NUM_ALTERNATIVES]
        yield close_call or schemes or advise_on_close_rows(close_rows)
        yield SAVE_WINNER
    for step in list_measurement_steps([*map(get_point, list_shown_results(search))]):
        yield replace(step, is_relevant=False) if close_call else step


def _list_close_rows(search: HardwareSearchData) -> list[Row]:
    """Return the winner, and the rows that may beat it unless they predict the very same."""
    winner = search.ranked[0]
    if _select_goal(search) is GOALS["devices"]:
        return []
    close = {id(winner), *(id(each) for each in search.equal if not _is_tie(winner, each))}
    return [row for row in _list_ranked_rows(search) if id(search.ranked[row.position]) in close]
