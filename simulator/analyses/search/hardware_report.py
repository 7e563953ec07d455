"""The rows and the report of a search over hardware."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.learn_command import format_step_warning
from rehearsal.simulator.analyses.limits import is_within_limits, limits_budget
from rehearsal.simulator.analyses.named_variants import expand_variant
from rehearsal.simulator.analyses.order_confidence import describe_coin_toss, describe_tcp_lead
from rehearsal.simulator.analyses.point_columns import (
    STANDARD_ERROR,
    PointColumn,
    describe_row_budget,
    format_run_notes,
    list_setting_columns,
    list_worker_columns,
)
from rehearsal.simulator.analyses.point_unknowns import list_ranking_notes
from rehearsal.simulator.analyses.row_differences import describe_nic_counts
from rehearsal.simulator.analyses.scaling.differing_defaults import (
    list_kept_columns,
    list_step_defaults,
)
from rehearsal.simulator.analyses.scaling.thresholds.wording import list_threshold_columns
from rehearsal.simulator.analyses.search.conclusion import (
    WRITE_HINT,
    Goal,
    add_order,
    compare_best_layouts,
    describe_close_rows,
    describe_incomplete,
    describe_rival,
    describe_savers,
    describe_scope,
    describe_thresholds,
    describe_winner,
    list_asked_figures,
    list_figure_columns,
    list_layout_effects,
    name_settings,
    select_goal,
)
from rehearsal.simulator.analyses.search.fabric_report import build_fabric_row, describe_fabric_risk
from rehearsal.simulator.analyses.search.hardware_data import (
    HardwareResult,
    HardwareSearchData,
    cluster_sort_key,
    get_point,
    list_shown_results,
)
from rehearsal.simulator.analyses.search.layout_columns import (
    build_layout_table,
    list_row_columns,
)
from rehearsal.simulator.analyses.search.layout_optimizer import NUM_ALTERNATIVES
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY
from rehearsal.simulator.analyses.search.restriction_report import (
    build_restriction_row,
    describe_gain,
)
from rehearsal.simulator.analyses.search.search_data import Curves, get_shown_layout
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.analyses.table_assumptions import (
    Effect,
    describe_effects,
)
from rehearsal.simulator.analyses.worker_caveats import describe_imbalance, describe_start
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.output.reporting.calibration_notes import list_fit_notes
from rehearsal.simulator.output.reporting.guess_notes import (
    describe_guesses,
    list_guess_notes,
)
from rehearsal.simulator.output.reporting.kernel_notes import format_kernel_notes
from rehearsal.simulator.output.reporting.key_words import name_hardware, name_key, name_value
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.table import Column, Table, all_are, build_row, membership_column
from rehearsal.simulator.output.table_report import RANGES_INTERRUPTED, TableReport
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.variants import is_size_key

_PRICE_KEY = "run.price"  # if a row ignores it, its cost is not at the user's price


def build_hardware_rows(search: HardwareSearchData) -> list[dict[str, Any]]:
    """Return the swept values, layout and verdicts of each configuration on which a layout fits."""
    verdicts: list[Column[HardwareResult]] = [
        membership_column("is_best", [r for r in search.ranked if r not in search.refined][:1]),
        membership_column("is_equal_to_best", search.equal),
        membership_column("is_on_front", search.front),
        Column("excluded", None, lambda result: result.excluded),
    ]
    shown = [
        (result, result.search, point)
        for result in search.results
        if result.search and (point := get_shown_layout(result.search))
    ]
    layouts = [point for _, _, point in shown]
    defaults = _list_network_defaults(search)
    defaults += list_kept_columns([(get_point(each), each.kept) for each in search.results])
    # A search's own points lack the error, which is estimated only for the one shown.
    noise = [STANDARD_ERROR, *list_worker_columns([*map(get_point, search.results)])]
    return [
        dict(result.settings)
        | build_row(defaults, get_point(result))
        | build_row(verdicts, result)
        | build_row(list_row_columns(layout_search, layouts), point)
        | build_row(noise, get_point(result))
        | build_fabric_row(layout_search.fabric)
        | build_restriction_row(layout_search.restrictions)
        for result, layout_search, point in shown
    ]


def build_hardware_report(
    search: HardwareSearchData, *, has_energy: bool = False, explain: bool = False
) -> TableReport:
    """Return the best cluster, and a table of each cluster's layout and totals."""
    results = list_shown_results(search)
    goal = _select_goal(search)
    table = _build_table(search, has_energy=has_energy, explain=explain)
    # The largest gain is a note, and the others are details.
    gains = _list_gains(search, goal) if goal else []
    details = [*gains[1:], *table.notes, *_list_details(search)] if explain else []
    assumed = _describe_assumptions(search, explain=explain)
    row_notes = [*_describe_failures(results), _describe_nics(results), *gains[:1]]
    notes = [*filter(None, _list_notes(search, row_notes))]
    if search.ranked:
        notes.append(WRITE_HINT)
    return TableReport(
        title=format_hardware_title(search),
        conclusion=[*filter(None, [*_conclude(search, goal), _describe_tcp_lead(search)])],
        table=table,
        notes=notes,
        assumed=assumed,
        details=details,
    )


def build_bare_hardware_report(search: HardwareSearchData) -> TableReport:
    """Return the table of a search without anything that needs a further prediction."""
    table = _build_table(search, has_energy=False, explain=False, is_bare=True)
    return TableReport(
        title=format_hardware_title(search), conclusion=[RANGES_INTERRUPTED], table=table
    )


def list_hardware_effects(search: HardwareSearchData) -> list[Effect]:
    """Return the effects of the rows' assumptions, unless the search was interrupted."""
    if search.is_interrupted:
        return []
    return list_layout_effects([*map(get_point, list_shown_results(search))])


def _describe_nics(results: Sequence[HardwareResult]) -> str:
    rows = []
    for result in results:
        if result.search:
            settings = {k: v for k, v in result.settings.items() if not is_size_key(k)}
            rows.append((name_settings(settings), result.search.request.plan.cluster))
    return describe_nic_counts(rows)


def _describe_assumptions(search: HardwareSearchData, *, explain: bool) -> list[str]:
    shown = {canonical_key(str(column.key)) for column in _list_network_defaults(search)}
    effects = [each for each in list_hardware_effects(search) if each.assumption.key not in shown]
    others = []
    if counts := sorted({each.kept[NICS_KEY] for each in search.results if each.kept}):
        nics = name_value(NICS_KEY, counts[0] if len(counts) == 1 else join_names(counts, "or"))
        others.append(f"At every bandwidth, the rows keep {nics}.")
    others += list_guess_notes(*(each.request.plan for each in _list_searches(search)))
    figures = next((list_asked_figures(each.request) for each in _list_searches(search)), [])
    rows = {id(get_point(each)): row for row, each in enumerate(list_shown_results(search), 1)}
    notes = describe_effects(effects, figures, lambda p: f"Row {rows[id(p)]}", explain=explain)
    return [*notes, *others]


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
    rows = dict(zip(map(id, points), results, strict=True))
    figures = []
    if goal:
        has_budgets = not (is_bare or search.is_interrupted)  # they take further predictions
        figures = list_figure_columns(
            goal, points, search.limits, has_energy=has_energy, has_budgets=has_budgets
        )
    verdict = partial(Column, None, is_redundant=all_are(""), role="answer", is_text=True)
    figures.append(verdict("excluded", lambda point: _get_status(rows[id(point)])))
    figures.append(verdict("fits with", lambda point: _abbreviate_remedy(rows[id(point)])))
    return build_layout_table(labels, points, figures, explain=explain)


def format_hardware_title(search: HardwareSearchData) -> str:
    """Name the model, the swept keys and the layouts that were searched."""
    keys = join_names([*map(name_key, search.results[0].settings)], "and")
    searches = _list_searches(search)
    # The plan's title may name one of the clusters.
    models = dict.fromkeys(each.request.resolved.built_model.name for each in searches)
    swept = {key for result in search.results for key in expand_variant(result.settings)}
    swept |= {
        NODES_KEY for each in searches if each.request.nodes != (each.request.plan.cluster.nodes,)
    }
    hardware = name_hardware(searches[0].request.plan.cluster, swept) if searches else ""
    return f"{', '.join(models) or 'Search'}{hardware} by {keys}: {describe_scope(searches)}"


def _list_network_defaults(search: HardwareSearchData) -> list[PointColumn]:
    """Return a column for each default of the network that differs between the clusters."""
    points = [] if search.is_interrupted else [*map(get_point, search.results + search.refined)]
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
        return result.excluded if result.search else "invalid"
    return result.obstacle.cause if result.obstacle else "incomplete"


def _abbreviate_remedy(result: HardwareResult) -> str:
    remedy = result.obstacle.remedy if result.obstacle else ""
    return re.sub(r'(model|training|parallelism)\.| = true|"', "", remedy)


def _describe_tcp_lead(search: HardwareSearchData) -> str:
    return describe_tcp_lead((each.settings, get_point(each)) for each in search.results)


def _conclude(search: HardwareSearchData, goal: Goal | None) -> list[str]:
    found = describe_thresholds(search.curves, has_winner=bool(search.ranked))
    if not (search.ranked and goal):
        if any(result.point for result in search.results):
            return [found or "No row is within the limits."]
        return ["No row has a layout as it is."]
    if found and (curves := search.curves):
        is_corner = len(curves.grid.axes) == 1 and not curves.grid.size_axis
        is_fewest = goal.name == "GPU count" and all(each.thresholds for each in curves.scans)
        if is_corner or (is_fewest and search.limits):
            return [found]  # the winner is an end of the range, or a threshold itself
    if (
        goal.superlative == "fastest"
        and not found
        and (sentences := compare_best_layouts(search.curves))
    ):
        return sentences
    winner, *others = search.ranked
    name = name_settings({k: v for k, v in winner.settings.items() if _matters(search, k)})
    scope = " within the limits" if search.limits else ""
    sentence = describe_winner(name, get_point(winner), goal, scope, search.limits)
    # The best row with another value of a key shows how much that key matters.
    rivals = [
        next((other for other in others if other.settings[key] != value), winner)
        for key, value in winner.settings.items()
    ]
    rival = max(rivals, key=cluster_sort_key)
    if found or _is_tie(winner, rival) or goal.name == "GPU count":
        return [found, sentence]
    changes = {k: value for k, value in rival.settings.items() if value != winner.settings[k]}
    values = cluster_sort_key(winner)[0], cluster_sort_key(rival)[0]
    comparison = describe_rival(name_settings(changes) or "the defaults", goal, *values)
    return [sentence, add_order(comparison, get_point(winner), get_point(rival))]


def _matters(search: HardwareSearchData, key: str) -> bool:
    """Whether the winner needs its value of a key; it does not if all others tie with it."""
    winner = search.ranked[0]
    line = [r for r in search.results if {**r.settings, key: 0} == {**winner.settings, key: 0}]
    return len(line) <= 1 or not all(result.best and _is_tie(winner, result) for result in line)


def _is_tie(first: HardwareResult, second: HardwareResult) -> bool:
    return get_point(first).measures == get_point(second).measures


def _list_notes(search: HardwareSearchData, row_notes: Sequence[str]) -> list[str]:
    results = list_shown_results(search)
    searches = _list_searches(search)
    plans = [each.request.plan for each in searches]
    caveats = [*list_fit_notes(*plans), *format_kernel_notes(*plans)]
    notes = [*caveats, describe_incomplete(searches)]
    run_notes = []
    if results and not search.is_interrupted:
        is_stated = limits_budget(search.limits)
        run_notes.append(
            describe_row_budget(get_point(results[0]), "For row 1", is_stated=is_stated)
        )
    run_notes += format_run_notes(map(get_point, results))
    run_notes += [f"Note: {note}." for note in search.notes if _PRICE_KEY in note]
    run_notes += list_ranking_notes([*map(get_point, results)])
    if not search.ranked:
        return [*notes, *row_notes, *run_notes]
    winner = results[0]
    plans = [plan for result in search.ranked if (plan := get_point(result).plan)]
    rows = {f"row {number}": get_point(result) for number, result in enumerate(results, 1)}
    ranked_rows = dict([*rows.items()][: len(search.ranked)])
    coin_toss = describe_coin_toss(get_point(winner), ranked_rows)
    notes.append(describe_savers(get_point(winner)))
    notes += [describe_imbalance(rows), describe_start(ranked_rows), coin_toss]
    # A relaxed scheme also wins if its rivals have no layout.
    is_swept = any("synchronization.scheme" in expand_variant(each.settings) for each in results)
    if is_swept or any(plan.synchronization != plans[0].synchronization for plan in plans):
        notes.append(format_step_warning(plans[0]))
    risk = describe_fabric_risk(searches[0].fabric)
    other = search.best_if_shared
    if risk and other and other.settings != winner.settings:
        name = name_settings(other.settings)
        risk = f"The winner needs a tuned fabric: on a shared one, {name} is best."
    is_exact = searches[0].request.objective == "devices"
    close = [result for result in search.equal if not (is_exact or _is_tie(winner, result))]
    shown = () if coin_toss else (winner, *close)[:NUM_ALTERNATIVES]
    labels = {str(results.index(result) + 1): get_point(result) for result in shown}
    # With one key, the conclusion has the order of the first two rows.
    order = describe_close_rows(labels, states_order=len(winner.settings) > 1)
    return [*notes, *row_notes, _describe_kernel_gain(results), risk, order, *run_notes]


def _describe_kernel_gain(results: Sequence[HardwareResult]) -> str:
    """Propose other kernels for the best row that gains from them."""
    for row, result in enumerate(results, 1):
        if result.search is None:
            continue
        for item in result.search.restrictions:
            if item.kernels:
                goal = select_goal(result.search.request)
                return f"Row {row}: {describe_gain(result.search, item, goal)}."
    return ""


def _list_gains(search: HardwareSearchData, goal: Goal) -> list[str]:
    """Describe the restrictions that are worth lifting, first those that give the best row."""
    gains = []
    to_beat = cluster_sort_key(search.ranked[0]) if search.ranked else (inf, inf)
    for row, result in enumerate(list_shown_results(search), 1):
        if result.search is None or result.excluded == "no price":
            continue
        for item in result.search.restrictions:
            if item.better and not item.kernels:
                key = cluster_sort_key(replace(result, point=item.better))
                wins = key < to_beat and is_within_limits(item.better, search.limits)
                is_news = wins and (row > 1 or not search.ranked)
                text = describe_gain(result.search, item, goal)
                subject = f"Row {row} could win" if is_news else f"Row {row}"
                gains.append((not wins, key, f"{subject}: {text}."))
    return [text for *_, text in sorted(gains)]


def _describe_failures(results: Sequence[HardwareResult]) -> list[str]:
    """Say why each row without a layout has none, and with which change it has one."""
    rows_by_text: dict[str, list[int]] = {}
    # The table has the remedies, so the rows without one come first.
    for row, result in sorted(enumerate(results, 1), key=lambda x: bool(_abbreviate_remedy(x[1]))):
        if obstacle := result.obstacle:
            text = obstacle.reason
            if remedy := obstacle.describe_remedy():
                text += f"; {remedy}"
            rows_by_text.setdefault(text, []).append(row)
        elif result.error:
            rows_by_text.setdefault(result.error, []).append(row)
    return [
        f"{'Rows' if rows[1:] else 'Row'} {join_names(rows, 'and')}: {text}."
        for text, rows in rows_by_text.items()
    ]


def _list_details(search: HardwareSearchData) -> list[str]:
    searches = _list_searches(search)
    guesses = describe_guesses(*(each.request.plan for each in searches))
    count = f"Predicted {pluralize(sum(each.num_priced for each in searches), 'layout')}."
    notes = [note for note in search.notes if _PRICE_KEY not in note]
    return [count, *(f"Note: {line}." for line in (*notes, *guesses))]
