"""The answer of a layout search."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.limits import limits_budget
from rehearsal.simulator.analyses.point_columns import (
    build_budget_finding,
    list_run_findings,
)
from rehearsal.simulator.analyses.search.conclusion import (
    CLOSE_RATIO,
    SAVE_WINNER,
    Row,
    advise_on_close_rows,
    advise_on_missed_limits,
    build_best_finding,
    build_closest_finding,
    build_rival_finding,
    build_saver_finding,
    describe_scope,
    iter_incomplete_findings,
    keep_one_reason,
    list_layout_effects,
    list_measurement_steps,
    name_winner,
    renumber_rows,
)
from rehearsal.simulator.analyses.search.curve_findings import (
    list_threshold_findings,
)
from rehearsal.simulator.analyses.search.fabric_warning import list_fabric_findings
from rehearsal.simulator.analyses.search.goals import (
    list_asked_figures,
    list_figure_columns,
    select_goal,
)
from rehearsal.simulator.analyses.search.layout_columns import SETTING_COLUMNS, build_layout_table
from rehearsal.simulator.analyses.search.layout_evaluation import (
    fits_with_error_margin,
    is_launchable,
    objective_sort_key,
    step_time,
)
from rehearsal.simulator.analyses.search.layout_formatting import format_gpu_count, name_layout
from rehearsal.simulator.analyses.search.mixed_report import (
    compare_with_fastest_type,
    list_split_findings,
)
from rehearsal.simulator.analyses.search.obstacle_report import (
    advise_on_obstacle,
    list_remedy_findings,
)
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY, Layout
from rehearsal.simulator.analyses.search.restriction_report import (
    build_option_finding,
)
from rehearsal.simulator.analyses.search.search_data import (
    SearchData,
    get_rank,
    get_shown_layout,
    list_tool_options,
)
from rehearsal.simulator.analyses.search.win_reason import explain_win
from rehearsal.simulator.analyses.table_assumptions import RowEffect, list_effect_findings
from rehearsal.simulator.analyses.worker_caveats import (
    warn_of_imbalance,
    warn_of_start,
)
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.answer import RANGES_INTERRUPTED, Answer
from rehearsal.simulator.output.reporting.key_words import name_hardware
from rehearsal.simulator.output.reporting.labels import RETRY_WARNING, plan_name, pluralize
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.planning.libraries.memory_options import join_options
from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio

_RETRY_SLOWDOWN: Ratio = 2  # of a step near OOM, from allocator retries


def build_search_report(
    search: SearchData, *, has_energy: bool = False, explain: bool = False
) -> Answer:
    """Return the best layout and a table of its rivals; `explain` adds all rows and columns."""
    table = _build_table(search, has_energy=has_energy, explain=explain)
    found = filter(None, [*_iter_conclusion(search), *_iter_caveats(search), *_iter_steps(search)])
    findings = merge_findings(found, partial(_name_rows, search))
    indices = {row: row for row in range(len(search.points))}
    return Answer(format_title(search), [table], renumber_rows(findings, indices))


def build_bare_search_report(search: SearchData) -> Answer:
    """Return the table of a search without anything that needs a further prediction."""
    table = _build_table(search, has_energy=False, explain=False, has_budgets=False)
    return Answer(format_title(search), [table], [RANGES_INTERRUPTED])


def list_search_effects(search: SearchData) -> list[RowEffect]:
    """Return the effects of the winner's assumptions, unless the search was interrupted."""
    return [] if search.is_interrupted else list_layout_effects(search.ranked[:1])


def _build_table(
    search: SearchData, *, has_energy: bool, explain: bool, has_budgets: bool = True
) -> Table:
    points = list_shown_layouts(search, explain=explain)
    request = search.request
    has_energy = has_energy or search.shows_energy or request.has_energy
    labels = Table.build([Column(None, "", partial(label_row, search), role="label")], points)
    goal = select_goal(request, search.ranked)
    has_budgets &= not search.is_interrupted  # they take further predictions
    figures = list_figure_columns(
        goal, points, request.limits, has_energy=has_energy, has_budgets=has_budgets
    )
    return build_layout_table(labels, points, figures, explain=explain)


def format_title(search: SearchData) -> str:
    """Name the job and the layouts that were searched."""
    plan = search.request.plan
    nodes = search.request.nodes
    if len(nodes) == 1:
        hardware = f" on {format_gpu_count(nodes[0] * plan.cluster.gpus_per_node)}"
    else:
        hardware = name_hardware(plan.cluster, [NODES_KEY])
    # A title is free text, which may name other hardware.
    if plan.title:
        return f"{plan.title}: {describe_scope([search])}{',' if hardware else ''}{hardware}"
    return f"{plan_name(plan)}{hardware}: {describe_scope([search])}"


def list_shown_layouts(search: SearchData, *, explain: bool = False) -> list[SweepPoint]:
    """Return the table's rows. Of layouts that differ only in details, it has the best."""
    risky = search.risky
    if not explain:
        risky = risky[:1] if _is_risk_worthwhile(search) else ()
    rows: dict[object, SweepPoint] = {}
    for point in filter(None, (*search.points, search.closest, *risky)):
        if point.measures and label_row(search, point):
            cells = tuple(column.format_cell(point) for column in SETTING_COLUMNS)
            has_number = get_rank(search, point) and not _is_yours(search, point)
            rows.setdefault(cells if has_number and not explain else id(point), point)
    return [*rows.values()]


def label_row(search: SearchData, point: SweepPoint) -> str:
    """Return a layout's rank or the reason to show it; empty if there is neither."""
    if _is_yours(search, point):
        return "yours"
    if any(point is other for other in search.risky):
        return "near OOM"
    return "closest" if point is search.closest else str(get_rank(search, point) or "")


def _is_yours(search: SearchData, point: SweepPoint) -> bool:
    return point is search.own and _has_own_layout(search)


def _has_own_layout(search: SearchData) -> bool:
    """Whether the user wrote a layout; the keys of an invalid one are in `changes`."""
    request = search.request
    keys = search.own.settings.keys() - {"cluster.nodes"}
    return any(request.plan.is_written(key) or key in request.changes for key in keys)


def _is_risk_worthwhile(search: SearchData) -> bool:
    """Whether a layout near OOM beats every safe one even with allocator retries."""
    if not (search.risky and search.ranked):
        return bool(search.risky)
    risky = _rate(search, search.risky[0])
    safe = _rate(search, search.ranked[0])
    return _RETRY_SLOWDOWN * risky < safe


def _rate(search: SearchData, point: SweepPoint) -> float:
    return objective_sort_key(point, search.request)[0]


def _name_rows(search: SearchData, rows: Sequence[int]) -> str:
    """Name rows by their labels, given their indices in `points`."""
    points = [search.points[row] for row in rows]
    if all(_is_yours(search, point) for point in points):
        return "your layout"
    labels = [label_row(search, point) for point in points]
    return f"{'rows' if labels[1:] else 'row'} {join_names(labels, 'and')}"


def _list_ranked_rows(search: SearchData) -> list[Row]:
    """Return the ranked layouts that the table shows, the best first."""
    shown = {*map(id, list_shown_layouts(search))}
    return [
        Row(index, _name_rows(search, [index]), point, _rate(search, point))
        for index, point in enumerate(search.ranked)
        if id(point) in shown
    ]


def _iter_conclusion(search: SearchData) -> Iterator[Finding | None]:
    """Yield the lines above the table."""
    request = search.request
    if not search.ranked:
        yield from _iter_failure(search)
        return
    winner, *rivals = _list_ranked_rows(search)
    goal = select_goal(request, search.ranked)
    scope = " that fits safely" if _is_risk_worthwhile(search) else ""
    if request.limits:
        scope += " within the limits"
    thresholds = list_threshold_findings(search.curves, [({}, point) for point in search.ranked])
    yield from thresholds
    subject = name_winner(_name_layout(search, winner), goal, scope)
    yield build_best_finding(search, winner, subject, goal)
    yield compare_with_fastest_type(search)

    own = None
    comparisons = []
    if _has_own_layout(search):
        own = next((row for row in rivals if row.point is search.own), None)
        comparisons.append(_compare_own_layout(search, winner, own))
    runner_up = next(iter(_list_alternatives(search)[1:] or rivals), None)
    if runner_up and runner_up != own:
        named = runner_up._replace(name=_name_layout(search, runner_up))
        is_close = runner_up.value < CLOSE_RATIO * winner.value
        comparisons.append(
            build_rival_finding(
                "runner-up", winner, named, select_goal(request), has_order=is_close
            )
        )
    # With a threshold, the question is how many nodes, and not which layout.
    yield from (replace(each, is_relevant=not thresholds) for each in comparisons if each)
    yield keep_one_reason(explain_win(winner, own or runner_up, goal), thresholds)


def _name_layout(search: SearchData, row: Row) -> str:
    layout = Layout.from_point(row.point)
    peers = [
        Layout.from_point(each) for each in list_shown_layouts(search) if each is not row.point
    ]
    name = name_layout(layout, peers)
    return f"{name} on {pluralize(layout.nodes, 'node')}" if search.request.nodes[1:] else name


def _iter_failure(search: SearchData) -> Iterator[Finding]:
    """Yield why no layout qualifies, and what to try."""
    limits = search.request.limits
    if search.closest:
        yield Finding("verdict", "no run is within the limits")
        yield build_closest_finding(search.closest, "the closest", limits)
        yield advise_on_missed_limits(limits)
    elif obstacle := search.obstacle:
        verdict = {"memory": "fits", "near OOM": "fits safely"}.get(obstacle.cause, "can run")
        yield Finding("verdict", f"no layout {verdict}")
        yield Finding("reason", obstacle.reason, figures=obstacle.figures)
        for each in search.obstacles:
            yield from list_remedy_findings(search, each)
        yield advise_on_obstacle(obstacle)
    else:
        yield Finding("verdict", "no layout has been found so far")


def _compare_own_layout(search: SearchData, winner: Row, own: Row | None) -> Finding | None:
    """Say how the user's layout fares; `own` is its row if it is ranked behind the winner."""
    if own is None:
        text = _describe_own_standing(search)
        row = next(index for index, point in enumerate(search.points) if point is search.own)
        return Finding("yours", text, rows=(row,)) if text else None
    return build_rival_finding("yours", winner, own, select_goal(search.request), has_order=True)


def _describe_own_standing(search: SearchData) -> str:
    own = search.own
    request = search.request
    if get_rank(search, own) == 1:
        return "your layout is the winner"
    if own.measures is None or own.status == "cannot_launch":
        return "your layout cannot run"
    if not fits_with_error_margin(own, request):
        return f"your layout is {'close to OOM' if own.is_feasible else 'out of memory'}"
    if not is_launchable(own, request):
        return f"your layout needs another library than {request.launcher}"
    is_searched = request.plan.cluster.nodes in request.nodes
    return "your layout exceeds the limits" if is_searched else ""


def _iter_caveats(search: SearchData) -> Iterator[Finding | None]:
    """Yield what could make another layout the better choice, and what the figures rest on."""
    request = search.request
    training = request.plan.training
    yield from list_shared_findings(request.plan)
    yield from iter_incomplete_findings([search])
    if reason := search.own.reason:
        is_own = _has_own_layout(search)
        row = len(search.points) - 1
        yield Finding("invalid", reason, rows=(row,), where="your layout", is_relevant=is_own)
    if _is_risk_worthwhile(search):
        options = join_options(*list_tool_options(search, search.risky[0]))
        details = (f"in {training.tool}: {options}",) if options else ()
        text = f"the layout near OOM is worth a try, but {RETRY_WARNING}"
        yield Finding("memory", text, details=details)
    for restriction in search.restrictions:
        if restriction.better:
            yield build_option_finding(search, restriction, select_goal(request))
    if (backend := find_backend(request.library, training.tool)) and backend.alternatives:
        names = " or ".join(backend.alternatives)
        text = f"for sharded layouts, search with --set training.library={names}"
        yield Finding("option", text, key="training.library")
    if search.ranked:
        yield from _iter_winner_caveats(search)
    if (shown := get_shown_layout(search)) and not search.is_interrupted:
        budget = build_budget_finding(shown, 0, is_stated=limits_budget(request.limits))
        if budget and budget.rows and not search.ranked:
            budget = replace(budget, rows=(), where="the closest")
        yield budget
    yield _count_layouts(search)


def _iter_winner_caveats(search: SearchData) -> Iterator[Finding | None]:
    winner, *rivals = _list_ranked_rows(search)
    yield from list_split_findings(winner.point)
    yield build_saver_finding(winner.point)
    yield warn_of_imbalance({0: winner.point})
    yield warn_of_start({0: winner.point})
    yield from list_run_findings([winner.point])
    if search.is_interrupted:
        return
    yield from list_fabric_findings(winner, select_goal(search.request), rivals)
    figures = list_asked_figures(search.request)
    yield from list_effect_findings(list_search_effects(search), figures, {0: winner.point})


def _count_layouts(search: SearchData) -> Finding:
    reasons = sorted(search.left_out.items(), key=lambda pair: -pair[1])
    pruned = "; ".join(f"{num_pruned:,} {reason}" for reason, num_pruned in reasons)
    return Finding(
        "note",
        f"the search predicted {pluralize(search.num_priced, 'layout')}",
        figures={"num_priced": search.num_priced},
        details=(f"pruned: {pruned or 'none'}",),
        is_relevant=False,
    )


def _list_alternatives(search: SearchData) -> list[Row]:
    """Return the rows of `to_try`, which begin with the winner."""
    to_try = {*map(id, search.to_try)}
    return [row for row in _list_ranked_rows(search) if id(row.point) in to_try]


def _list_close_rows(search: SearchData) -> list[Row]:
    """Return the rows of `to_try` that are about as good as the winner."""
    rows = _list_alternatives(search)
    if search.request.objective == "devices":  # the time decides among equal counts
        equals = [row for row in rows if row.value == rows[0].value]
        rows = [row._replace(value=step_time(row.point)) for row in equals]
    return [row for row in rows if row.value < CLOSE_RATIO * rows[0].value]


def _iter_steps(search: SearchData) -> Iterator[Finding | None]:
    """Yield what to do with the winner."""
    if search.ranked:
        yield advise_on_close_rows(_list_close_rows(search))
        if options := join_options(*search.options):
            tool = search.request.plan.training.tool
            yield Finding("next step", f"launch the winner in {tool}: {options}")
        yield SAVE_WINNER
    yield from list_measurement_steps(
        [search.closest] if search.closest else list_shown_layouts(search)
    )
