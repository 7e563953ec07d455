"""The report of a layout search."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from rehearsal.simulator.analyses.limits import limits_budget
from rehearsal.simulator.analyses.point_columns import (
    describe_row_budget,
    format_run_notes,
)
from rehearsal.simulator.analyses.point_unknowns import list_ranking_notes
from rehearsal.simulator.analyses.search.conclusion import (
    WRITE_HINT,
    add_order,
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
    select_goal,
)
from rehearsal.simulator.analyses.search.fabric_report import FABRIC_HINT, describe_fabric_risk
from rehearsal.simulator.analyses.search.layout_columns import SETTING_COLUMNS, build_layout_table
from rehearsal.simulator.analyses.search.layout_evaluation import (
    fits_with_error_margin,
    is_launchable,
    objective_sort_key,
    step_time,
)
from rehearsal.simulator.analyses.search.layout_formatting import format_gpu_count, name_layout
from rehearsal.simulator.analyses.search.mixed_report import (
    describe_fastest_type,
    describe_work_split,
)
from rehearsal.simulator.analyses.search.parallel_layout import NODES_KEY, Layout
from rehearsal.simulator.analyses.search.restriction_report import describe_gain
from rehearsal.simulator.analyses.search.search_data import (
    SearchData,
    get_rank,
    get_shown_layout,
    list_tool_options,
)
from rehearsal.simulator.analyses.table_assumptions import (
    Effect,
    describe_effects,
)
from rehearsal.simulator.analyses.worker_caveats import describe_imbalance, describe_start
from rehearsal.simulator.output.reporting.calibration_notes import list_fit_notes
from rehearsal.simulator.output.reporting.guess_notes import (
    describe_guesses,
    list_guess_notes,
)
from rehearsal.simulator.output.reporting.kernel_notes import format_kernel_notes
from rehearsal.simulator.output.reporting.key_words import name_hardware
from rehearsal.simulator.output.reporting.labels import RETRY_WARNING, plan_name, pluralize
from rehearsal.simulator.output.reporting.update_only import list_update_notes
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.output.table_report import RANGES_INTERRUPTED, TableReport
from rehearsal.simulator.planning.libraries.memory_options import join_options
from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio

_RETRY_SLOWDOWN: Ratio = 2  # of a step near OOM, from allocator retries
_CLOSE_RATIO: Ratio = 1.1  # within the range of the ratio of any two layouts; see `ratio_range`


def build_search_report(
    search: SearchData, *, has_energy: bool = False, explain: bool = False
) -> TableReport:
    """Return the best layout and a table of its rivals; `explain` adds all rows and columns."""
    points = list_shown_layouts(search, explain=explain)
    table = _build_table(search, has_energy=has_energy, explain=explain)
    figures = list_asked_figures(search.request)
    effects = list_search_effects(search)
    assumed = describe_effects(effects, figures, lambda _: "The winner", explain=explain)
    assumed += list_guess_notes(search.request.plan)
    notes = [*filter(None, _list_notes(search, points))]
    if search.ranked:
        notes.append(WRITE_HINT)
    return TableReport(
        title=format_title(search),
        conclusion=[*filter(None, _conclude(search))],
        table=table,
        notes=notes,
        assumed=assumed,
        details=[*table.notes, *_list_details(search)] if explain else (),
    )


def build_bare_search_report(search: SearchData) -> TableReport:
    """Return the table of a search without anything that needs a further prediction."""
    table = _build_table(search, has_energy=False, explain=False, has_budgets=False)
    return TableReport(title=format_title(search), conclusion=[RANGES_INTERRUPTED], table=table)


def list_search_effects(search: SearchData) -> list[Effect]:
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
        return f"{plan.title}: {describe_scope([search])},{hardware}".removesuffix(",")
    return f"{plan_name(plan)}{hardware}: {describe_scope([search])}"


def list_shown_layouts(search: SearchData, *, explain: bool = False) -> list[SweepPoint]:
    """Return the table's rows. Of layouts that differ only in details, it has the best."""
    risky = search.risky
    if not explain:
        risky = risky[:1] if _is_risk_worthwhile(search) else ()
    rows: dict[object, SweepPoint] = {}
    for point in filter(None, (*search.points, search.closest, *risky)):
        if point.measures and (label := label_row(search, point)):
            cells = tuple(column.format_cell(point) for column in SETTING_COLUMNS)
            rows.setdefault(cells if label.isdecimal() and not explain else id(point), point)
    return [*rows.values()]


def label_row(search: SearchData, point: SweepPoint) -> str:
    """Return a layout's rank or the reason to show it; empty if there is neither."""
    if point is search.own and _has_own_layout(search):
        return "yours"
    if any(point is other for other in search.risky):
        return "near OOM"
    return "closest" if point is search.closest else str(get_rank(search, point) or "")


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


def _conclude(search: SearchData) -> list[str]:
    request = search.request
    own = _describe_own_layout(search) if _has_own_layout(search) else ""
    if not search.ranked:
        if search.nearest:
            return ["No run is within the limits.", f"The closest {search.nearest}."]
        if not (obstacle := search.obstacle):
            return ["No layout has been found so far."]
        verdict = {"memory": "fits", "near OOM": "fits safely"}.get(obstacle.cause, "can run")
        return [
            f"No layout {verdict}: {obstacle.reason}.",
            _to_sentence(obstacle.describe_remedy()),
        ]
    best, *others = map(Layout.from_point, list_shown_layouts(search))
    name = name_layout(best, others)
    goal = select_goal(request, search.ranked)
    if len(request.nodes) > 1:
        name += f" on {pluralize(best.nodes, 'node')}"
    scope = " that fits safely" if _is_risk_worthwhile(search) else ""
    if request.limits:
        scope += " within the limits"
    winner = describe_winner(name, search.ranked[0], goal, scope, request.limits)
    thresholds = describe_thresholds(search.curves, has_winner=True)
    sentences = [thresholds, winner] if thresholds else [winner, own]
    return [*sentences, describe_fastest_type(search)]


def _to_sentence(hint: str) -> str:
    return hint and f"{hint[0].upper()}{hint[1:]}."


def _describe_own_layout(search: SearchData) -> str:
    own = search.own
    request = search.request
    if get_rank(search, own) == 1:
        return "That is your layout."
    if get_rank(search, own):
        values = _rate(search, search.ranked[0]), _rate(search, own)
        sentence = describe_rival("your layout", select_goal(request), *values)
        winner = search.ranked[0]
        assert winner.measures and own.measures  # noqa: PT018 - narrows types
        factor = (winner.measures.unexplained_ratio or 1) / (own.measures.unexplained_ratio or 1)
        if sentence and factor > 1:
            caveat = f"but its unexplained factor of {factor:.3g} may recur in the winner"
            return f"{sentence.removesuffix('.')}, {caveat}."
        return add_order(sentence, winner, own)
    if own.measures is None or own.status == "cannot_launch":
        return "Your layout cannot run."
    if not fits_with_error_margin(own, request):
        return f"Your layout is {'close to OOM' if own.is_feasible else 'out of memory'}."
    if not is_launchable(own, request):
        return f"Your layout needs another library than {request.launcher}."
    is_searched = request.plan.cluster.nodes in request.nodes
    return "Your layout exceeds the limits." if is_searched else ""


def _list_notes(search: SearchData, points: Sequence[SweepPoint]) -> list[str]:
    training = search.request.plan.training
    goal = select_goal(search.request)
    notes = [*list_fit_notes(search.request.plan), describe_incomplete([search])]
    notes += list_update_notes(search.request.plan)
    notes += format_kernel_notes(search.request.plan)
    if search.own.reason and _has_own_layout(search):
        notes.append(f"Your layout cannot run: {search.own.reason.rstrip('.')}.")
    for winner in search.ranked[:1]:
        rows = {"row 1": winner}
        notes += [describe_work_split(winner), describe_savers(winner)]
        notes += [describe_imbalance(rows), describe_start(rows)]
    if _is_risk_worthwhile(search):
        notes.append(f"The layout near OOM is worth a try, but {RETRY_WARNING}.")
        if options := join_options(*list_tool_options(search, search.risky[0])):
            notes.append(f"That layout in {training.tool}: {options}")
    gains = (describe_gain(search, item, goal) for item in search.restrictions if item.better)
    notes += map(_to_sentence, (*search.relaxations[1:], *gains))
    notes.append(describe_fabric_risk(search.fabric))
    if options := join_options(*search.options):
        notes.append(f"The winner in {training.tool}: {options}")
    if (backend := find_backend(search.request.library, training.tool)) and backend.alternatives:
        names = " or ".join(backend.alternatives)
        notes.append(f"For sharded layouts, search with --set training.library={names}.")
    close = _label_close_rows(search, points)
    # The conclusion has the order against the user's own layout.
    notes.append(describe_close_rows(close, states_order="yours" not in [*close][1:]))
    if (shown := get_shown_layout(search)) and not search.is_interrupted:
        lead_in = "For the winner" if search.ranked else "For the closest"
        is_stated = limits_budget(search.request.limits)
        notes.append(describe_row_budget(shown, lead_in, is_stated=is_stated))
    notes += format_run_notes(search.ranked[:1])
    return [*notes, *list_ranking_notes(points)]


def _label_close_rows(search: SearchData, points: Sequence[SweepPoint]) -> dict[str, SweepPoint]:
    """Return the rows of `to_try` that are about as good as the winner, by their labels."""
    rate = step_time if search.request.objective == "devices" else partial(_rate, search)
    return {
        label_row(search, point): point
        for point in search.to_try
        if point in points and rate(point) < _CLOSE_RATIO * rate(search.ranked[0])
    }


def _list_details(search: SearchData) -> list[str]:
    lines = []
    if search.own.reason and not _has_own_layout(search):  # else a note has it
        lines.append(f"Your layout cannot run: {search.own.reason}")
    if search.fabric and search.fabric.needs_tuned_fabric:
        lines.append(FABRIC_HINT)
    reasons = sorted(search.left_out.items(), key=lambda pair: -pair[1])
    pruned = "; ".join(f"{num_pruned:,} {reason}" for reason, num_pruned in reasons)
    lines.append(f"Predicted {pluralize(search.num_priced, 'layout')}. Pruned: {pruned or 'none'}.")
    return [*lines, *(f"Note: {line}." for line in describe_guesses(search.request.plan))]
