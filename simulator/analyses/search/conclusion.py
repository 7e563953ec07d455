"""The sentences and figures that the reports of layout searches and hardware searches share."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.limits import (
    describe_limited_budget,
    get_limited_figure,
)
from rehearsal.simulator.analyses.order_confidence import is_probably_faster
from rehearsal.simulator.analyses.point_columns import (
    BUDGET_MARGIN,
    COST,
    COST_BUDGET,
    DEVICES,
    DURATION,
    DURATION_BUDGET,
    ENERGY,
    RESCALED_STEP,
    SAMPLES_PER_S,
    TOKENS_PER_S,
    PointColumn,
    metric_column,
)
from rehearsal.simulator.analyses.scaling.conclusion import answer_question, find_best
from rehearsal.simulator.analyses.scaling.curve_comparison import compare_curves
from rehearsal.simulator.analyses.scaling.sweep_axes import merge_phrases
from rehearsal.simulator.analyses.scaling.thresholds.record import list_thresholds
from rehearsal.simulator.analyses.search.layout_columns import PEAK_MEMORY, STEP_TIME
from rehearsal.simulator.analyses.search.layout_formatting import format_savers
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, Layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.search_data import Curves, SearchData
from rehearsal.simulator.analyses.table_assumptions import (
    Effect,
    list_step_effects,
)
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.reporting.table_formatting import format_rate, format_seconds
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.simulator.prediction.sweeping.ratio_range import format_uncertainty

WRITE_HINT = "`--write best.toml` saves the winner with all its settings."

_MAX_NAMED_KEYS = 3
_MEMORY_PRIORITY = 40  # above that of every setting
_BUDGET_COLUMNS = {"days_budget": DURATION_BUDGET, "cost_budget": COST_BUDGET}


class Goal(NamedTuple):
    """What a search minimizes: its name, the word for the winner, and the column that shows it."""

    name: str
    superlative: str
    column: PointColumn
    unit: str = ""


_GOALS = {
    "time": Goal("step time", "fastest", STEP_TIME, " per step"),
    "devices": Goal("GPU count", "smallest", replace(DEVICES, heading="GPUs"), " GPUs"),
    "days": Goal("duration", "fastest", DURATION),
    "money": Goal("cost", "cheapest", COST),
    "energy": Goal("energy", "most energy-efficient", ENERGY),
}


def select_goal(request: SearchRequest, points: Sequence[SweepPoint] = ()) -> Goal:
    """Return the goal of a search. If the steps of `points` differ in work, speed is per token."""
    rows = [point.measures for point in points if point.measures]
    item = "token" if request.resolved.built_model.shape else "sample"
    if request.objective == "throughput":
        unit = f"{item}s/s/GPU"
        rate = metric_column(None, unit, lambda row: format_rate(row.throughput / row.devices))
        return Goal(f"GPU time per {item}", "most efficient", rate, f" {unit}")
    if request.objective == "time" and len({round(r.throughput * r.step_time_s) for r in rows}) > 1:
        rate = TOKENS_PER_S if item == "token" else SAMPLES_PER_S
        return Goal(f"time per {item}", "fastest", rate, f" {item}s/s")
    return _GOALS[request.objective]


def list_figure_columns(
    goal: Goal,
    points: Sequence[SweepPoint],
    limits: Collection[str],
    *,
    has_energy: bool,
    has_budgets: bool,
) -> list[PointColumn]:
    """Return the figures of a search's table, which stay even if they are constant."""
    totals = []
    if any(map(get_run, points)):
        totals += [DURATION, COST]
        if has_budgets:
            limited = [column for name, column in _BUDGET_COLUMNS.items() if name in limits]
            totals += limited or [BUDGET_MARGIN]
        if has_energy:
            totals.append(ENERGY)
    if "throughput" in limits:
        totals.append(TOKENS_PER_S if any(map(TOKENS_PER_S.get, points)) else SAMPLES_PER_S)
    columns = dict.fromkeys([STEP_TIME, RESCALED_STEP, PEAK_MEMORY, *totals, goal.column])
    # The memory is the last column to go if long labels would otherwise split the table. The
    # margin may go early, since a note has the winner's.
    priorities = {PEAK_MEMORY: _MEMORY_PRIORITY, BUDGET_MARGIN: BUDGET_MARGIN.priority}
    return [replace(column, role="answer", priority=priorities.get(column)) for column in columns]


def describe_winner(
    name: str, point: SweepPoint, goal: Goal, scope: str, limits: Collection[str]
) -> str:
    """Give the figures of the best row, one of them with its interval.

    Args:
        name: Empty if several rows tie.
        scope: What qualifies the claim, such as ` within the limits`.
    """
    assert point.measures
    run = point.measures.run
    uncertain = _GOALS["time"]
    bounds = [*map(format_seconds, point.measures.interval_s)]
    if run and run.cost_high_usd and goal.column is COST:
        uncertain = goal
        bounds = [*map(COST.format, (run.cost_low_usd, run.cost_high_usd))]
    elif run and run.duration_high_s:
        uncertain = _GOALS["days"]
        bounds = [*map(DURATION.format, (run.duration_low_s, run.duration_high_s))]
    interval = format_uncertainty(*bounds)
    figures = []
    for figure in dict.fromkeys([goal, uncertain, _GOALS["days"], _GOALS["money"]]):
        if figure.column.get(point) is not None:
            text = figure.column.format_cell(point) + figure.unit
            figures.append(text + interval if figure is uncertain else text)
    subject = f"The {goal.superlative}{scope} is {name}" if name else f"The best rows{scope} tie"
    return f"{subject}, at {join_names(figures, 'and')}{describe_limited_budget(point, limits)}."


def describe_thresholds(curves: Curves | None, *, has_winner: bool) -> str:
    """State the first thresholds of a search, or that nothing meets its limits; else nothing."""
    if not (curves and any(point.is_feasible for point in curves.grid.points.values())):
        return ""
    # A sweep's conclusion names the knee of one curve only.
    kinds = {each.kind for each in list_thresholds(curves.scans)}
    is_news = kinds - ({"knee"} if curves.grid.axes[1:] else set()) or (
        curves.limits and not has_winner
    )
    if not is_news:
        return ""
    view = curves.build_view()
    best = find_best(view.grid, view.quantity)
    if best is None:
        return view.conclude()[0]
    return answer_question(view.grid, view.quantity, best, view.limits, view.scans)[0]


def compare_best_layouts(curves: Curves | None) -> list[str]:
    """Name the curve that is fastest at every value, if there is one and no limit was set."""
    if not (curves and (axis := curves.grid.numeric_axis)) or curves.limits:
        return []
    quantity = curves.build_view().quantity.for_ranking(curves.grid.points.values())
    return compare_curves(curves.grid, axis, quantity)


def name_settings(settings: Mapping[str, Any]) -> str:
    """Name swept values in words, such as `32 nodes of B200`."""
    phrases = (([k], name_value(k, value)) for k, value in settings.items() if value is not None)
    return ", ".join(merge_phrases(phrases))


def describe_rival(name: str, goal: Goal, lowest: float, value: float) -> str:
    """Compare another row's `value` of the goal with the winner's, which is `lowest`."""
    ratio = value / lowest if 0 < lowest < value else 1.0
    percent = f"{100 * (ratio - 1):.0f}"
    if ratio == inf or lowest == 0 < value:
        return ""
    if ratio >= 2:
        return f"With {name}, the {goal.name} is {ratio:,.1f} times as high."
    excess = "about the same" if percent == "0" else f"{percent} % higher"
    return f"With {name}, the {goal.name} is {excess}."


def describe_scope(searches: Sequence[SearchData]) -> str:
    """Say which layouts were searched, such as `layouts that nemo can launch, with zero kept`."""
    libraries = dict.fromkeys(filter(None, (search.request.launcher for search in searches)))
    restrictions = (item for search in searches for item in search.restrictions)
    kept = [*dict.fromkeys(shortest_name(key) for item in restrictions for key in item.kept)]
    text = f"layouts that {' or '.join(libraries)} can launch" if libraries else "the best layouts"
    names = kept if len(kept) <= _MAX_NAMED_KEYS else [f"{len(kept)} keys"]
    return f"{text}, with {join_names(names, 'and')} kept" if kept else text


def describe_savers(winner: SweepPoint) -> str:
    """Name the settings without which the winner would not fit safely; empty if there are none."""
    layout = Layout.from_point(winner)
    if not layout.savers:
        return ""
    options = " ".join(f"--keep {shortest_name(key)}" for key, _ in layout.savers)
    return f"The winner needs {format_savers(layout)} to fit safely; `{options}` rules that out."


def describe_incomplete(searches: Sequence[SearchData]) -> str:
    """Say how to finish searches that stopped early; empty if none did."""
    if any(search.is_interrupted for search in searches):
        return "Incomplete search: it was interrupted. Run it again to finish."
    if all(search.is_complete for search in searches):
        return ""
    if searches[0].request.budget:
        return "Incomplete search: the time ran out. A larger `--budget` may find a better layout."
    return "Incomplete search: it reached its work limit. `--budget 600` lifts it for ten minutes."


def add_order(sentence: str, winner: SweepPoint, rival: SweepPoint) -> str:
    """Add to the sentence on a rival that the winner is probably faster, if that needs saying."""
    if sentence and is_probably_faster(winner, rival):
        return f"{sentence.removesuffix('.')}, so the winner is probably faster."
    return sentence


def describe_close_rows(rows: Mapping[str, SweepPoint], *, states_order: bool) -> str:
    """Say which labelled rows may beat the first; if none, and it `states_order`, say that."""
    if len(rows) < 2:
        return ""
    (first, winner), *rivals = rows.items()
    if close := [label for label, rival in rivals if not is_probably_faster(winner, rival)]:
        labels = join_names([first, *close], "and")
        return f"Rows {labels} are within the prediction's error: time them."
    return f"The winner is probably faster than row {rivals[0][0]}." if states_order else ""


def list_layout_effects(points: Sequence[SweepPoint]) -> list[Effect]:
    """Return the effects of the assumptions of some rows, without the keys that were searched."""
    return list_step_effects(points, LAYOUT_KEYS.values())


def list_asked_figures(request: SearchRequest) -> list[str]:
    """Return the figures that a search is about, as `describe_effects` takes them."""
    figures = map(get_limited_figure, (request.objective, *request.limits))
    return ["time", "cost"] if "money" in figures else ["time"]
