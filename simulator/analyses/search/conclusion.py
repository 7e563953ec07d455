"""The findings that the answers of layout searches and hardware searches share."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.limits import describe_run_totals, limits_budget
from rehearsal.simulator.analyses.order_confidence import is_probably_faster
from rehearsal.simulator.analyses.point_columns import (
    COST,
    COST_BUDGET,
    DURATION,
    DURATION_BUDGET,
    ENERGY,
    SAMPLES_PER_S,
    TOKENS_PER_S,
    format_budget,
)
from rehearsal.simulator.analyses.point_unknowns import list_winner_measurements, rank_point
from rehearsal.simulator.analyses.scaling.sweep_axes import merge_phrases
from rehearsal.simulator.analyses.search.goals import GOALS, Goal
from rehearsal.simulator.analyses.search.layout_evaluation import step_time
from rehearsal.simulator.analyses.search.layout_formatting import format_savers, name_layout
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS, Layout
from rehearsal.simulator.analyses.search.proposed_layouts import list_changes, measure_effect
from rehearsal.simulator.analyses.search.search_data import SearchData
from rehearsal.simulator.analyses.table_assumptions import RowEffect, list_step_effects
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.unknowns import select_named
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.variants import without_library
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import format_uncertainty
from rehearsal.units import Ratio

SAVE_WINNER = Finding(
    "next step", "save the winner with all its settings", command="--write best.toml"
)
CLOSE_RATIO: Ratio = 1.1
"""It is within the range of the ratio of any two layouts; see `ratio_range`."""

_MAX_NAMED_KEYS = 3


class Row(NamedTuple):
    """A row of a search's table, as its findings refer to it.

    Fields:
        position: Its index among all rows that findings may concern.
        name: Such as `row 2` or `your layout`.
        value: The amount that the search minimizes.
    """

    position: int
    name: str
    point: SweepPoint
    value: float


def name_winner(name: str, goal: Goal, scope: str) -> str:
    """Begin the sentence on the best row.

    Args:
        name: Empty if several rows tie.
        scope: What qualifies the claim, such as ` within the limits`.
    """
    return f"the {goal.superlative}{scope} is {name}" if name else f"the best rows{scope} tie"


def build_best_finding(
    search: SearchData, winner: Row, subject: str, goal: Goal, *, has_layout: bool = False
) -> Finding:
    """Give the figures of the best row, one of them with its interval, and its overrides.

    Args:
        search: The search that found it.
        subject: The words before the figures.
        has_layout: Whether a further line names the whole layout.
    """
    point = winner.point
    assert point.plan
    uncertain, bounds = _select_interval(point, goal)
    format_bound = format_seconds if uncertain is GOALS["time"] else uncertain.column.format
    interval = format_uncertainty(*map(format_bound, bounds.values()))
    phrases = []
    for figure in dict.fromkeys([goal, uncertain, GOALS["days"], GOALS["money"]]):
        if figure.column.get(point) is not None:
            phrase = figure.column.format_cell(point) + figure.unit
            phrases.append(phrase + interval if figure is uncertain else phrase)
    limits = search.request.limits
    overrides = search.list_overrides(point)
    effect = measure_effect(point, search.own)
    if point.status == "cannot_launch":  # it won under `any_library`
        overrides |= list_changes(point.plan, without_library(point.plan))
        effect = replace(effect, status="completed", fits="yes", changes_verdict=False)
    details = [f"its layout is {name_layout(Layout.from_point(point))}"] if has_layout else []
    if limits_budget(limits):
        details.append(f"its budget is {format_budget(point)}")
    return Finding(
        "best",
        f"{subject}, at {join_names(phrases, 'and')}",
        rows=(winner.position,),
        figures=list_figures(point, limits) | bounds,
        overrides=overrides,
        plan=search.request.plan,
        effect=effect,
        details=tuple(details),
    )


def _select_interval(point: SweepPoint, goal: Goal) -> tuple[Goal, dict[str, float]]:
    """Return the figure whose interval the answer gives, and its ends by their keys."""
    assert point.measures
    run = point.measures.run
    if run and run.cost_low_usd and run.cost_high_usd and goal.column is COST:
        return goal, {"cost_low_usd": run.cost_low_usd, "cost_high_usd": run.cost_high_usd}
    if run and run.duration_low_s and run.duration_high_s:
        ends = {"duration_low_s": run.duration_low_s, "duration_high_s": run.duration_high_s}
        return GOALS["days"], ends
    low, high = point.measures.interval_s
    return GOALS["time"], {"interval_low_s": low, "interval_high_s": high}


def list_figures(point: SweepPoint, limits: Collection[str] = ()) -> dict[str, float]:
    """Return the known figures of a layout by their keys; its budgets only if they are limited."""
    assert point.measures
    columns = [TOKENS_PER_S, SAMPLES_PER_S, DURATION, COST, ENERGY]
    if limits_budget(limits):
        columns += [DURATION_BUDGET, COST_BUDGET]
    totals = {key: value for key, value in build_row(columns, point).items() if value is not None}
    return {"devices": point.measures.devices, "step_time_s": step_time(point), **totals}


def build_rival_finding(
    kind: str, winner: Row, rival: Row, goal: Goal, *, has_order: bool
) -> Finding | None:
    """Compare another row's value of the goal with the winner's, if their ratio is finite.

    Args:
        has_order: Whether to say how sure their order is, which may take further predictions.
    """
    if (ratio := measure_excess(winner, rival)) is None:
        return None
    text = f"for {rival.name}, the {goal.name} is {format_excess(ratio)}"
    if has_order and is_probably_faster(winner.point, rival.point):
        text += ", so the winner is probably faster"
    return Finding(kind, text, rows=(winner.position, rival.position), figures={"ratio": ratio})


def measure_excess(winner: Row, rival: Row) -> Ratio | None:
    """Return a rival's value of the goal ÷ the winner's, but at least 1; None if it is infinite."""
    ratio = rival.value / winner.value if 0 < winner.value < rival.value else 1.0
    return None if ratio == inf or winner.value == 0 < rival.value else ratio


def format_excess(ratio: Ratio) -> str:
    """Format a ratio as a change.

    >>> format_excess(0.7), format_excess(1.0), format_excess(2.5)
    ('30 % lower', 'about the same', '2.5 times as high')
    """
    if ratio >= 2:
        return f"{ratio:,.1f} times as high"
    percent = round(100 * (ratio - 1))
    if not percent:
        return "about the same"
    return f"{abs(percent)} % {'lower' if percent < 0 else 'higher'}"


def advise_on_close_rows(rows: Sequence[Row]) -> Finding | None:
    """Advise to time the winner, which is the first of some close rows, and those that may win."""
    if len(rows) < 2:
        return None
    winner, *rivals = rows
    close = [rival for rival in rivals if not is_probably_faster(winner.point, rival.point)]
    if not close:
        text = f"the winner is probably faster than {rivals[0].name}"
        return Finding("note", text, is_relevant=False)
    positions = tuple(row.position for row in (winner, *close))
    return Finding(
        "next step", "time them, as they are within the prediction's error", rows=positions
    )


def list_measurement_steps(points: Sequence[SweepPoint]) -> list[Finding]:
    """Return what to measure for the first row, and for others that wait for the host.

    A small unknown does not compete with the search's own next steps for the screen.
    """
    findings = list_winner_measurements(points)
    predicted = [*points[:1], *filter(_waits_for_host, points)]
    rankings = filter(None, map(rank_point, predicted))
    if any(select_named(ranking, has_next=False) for ranking in rankings):
        return findings
    return [replace(finding, is_relevant=False) for finding in findings]


def _waits_for_host(point: SweepPoint) -> bool:
    breakdown = point.measures.breakdown if point.measures else None
    return bool(breakdown and (breakdown.cpu_optimizer_s or breakdown.host_copies_s))


def keep_one_reason(reason: Finding, others: Sequence[Finding]) -> Finding:
    """Move a reason off the screen if some other findings already have one there."""
    has_reason = any(each.kind == "reason" and each.is_relevant for each in others)
    return replace(reason, is_relevant=not has_reason)


def build_closest_finding(point: SweepPoint, name: str, limits: Collection[str]) -> Finding:
    """Give the totals of the layout that misses the limits by the least."""
    text = f"{name} {describe_run_totals(point, limits)}"
    return Finding("reason", text, figures=list_figures(point, limits))


def advise_on_missed_limits(limits: Collection[str]) -> Finding:
    """Say what to try if every layout misses the limits."""
    is_about_time = {*limits}.isdisjoint({"money", "cost_budget", "energy"})
    other = "more nodes with `--nodes`" if is_about_time else "other hardware with `--over`"
    return Finding("next step", f"relax `--within`, or search {other}")


def build_saver_finding(winner: SweepPoint) -> Finding | None:
    """Name the settings without which the winner would not fit safely, if there are any."""
    layout = Layout.from_point(winner)
    if not layout.savers:
        return None
    options = " ".join(f"--keep {shortest_name(key)}" for key, _ in layout.savers)
    text = f"the winner needs {format_savers(layout)} to fit safely; `{options}` rules that out"
    return Finding("needs", text, key=layout.savers[0][0])


def iter_incomplete_findings(searches: Sequence[SearchData]) -> Iterator[Finding]:
    """Say why some searches stopped early, if any did, and how to finish them."""
    if any(search.is_interrupted for search in searches):
        yield Finding("incomplete", "the search was interrupted")
        yield Finding("next step", "run the search again to finish it")
    elif all(search.is_complete for search in searches):
        return
    elif searches[0].request.budget:
        yield Finding("incomplete", "the search ran out of time")
        yield Finding("next step", "a larger `--budget` may find a better layout")
    else:
        yield Finding("incomplete", "the search reached its work limit")
        yield Finding("next step", "search for ten minutes instead", command="--budget 600")


def name_settings(settings: Mapping[str, Any]) -> str:
    """Name swept values in words, such as `32 nodes of B200`."""
    phrases = (([k], name_value(k, value)) for k, value in settings.items() if value is not None)
    return ", ".join(merge_phrases(phrases))


def describe_scope(searches: Sequence[SearchData]) -> str:
    """Say which layouts were searched, such as `layouts that nemo can launch, with zero kept`."""
    libraries = dict.fromkeys(filter(None, (search.request.launcher for search in searches)))
    restrictions = (item for search in searches for item in search.restrictions)
    kept = [*dict.fromkeys(shortest_name(key) for item in restrictions for key in item.kept)]
    text = f"layouts that {' or '.join(libraries)} can launch" if libraries else "the best layouts"
    names = kept if len(kept) <= _MAX_NAMED_KEYS else [f"{len(kept)} keys"]
    return f"{text}, with {join_names(names, 'and')} kept" if kept else text


def list_layout_effects(points: Sequence[SweepPoint]) -> list[RowEffect]:
    """Return the effects of the assumptions of some rows, without the keys that were searched."""
    return list_step_effects(points, LAYOUT_KEYS.values())


def renumber_rows(findings: Sequence[Finding], indices: Mapping[int, int]) -> list[Finding]:
    """Turn the positions in some findings into indices of the result's `rows`, where it has them.

    A table also shows layouts that `rows` lacks, such as those near OOM. Their `where` names them.
    """
    return [
        replace(finding, rows=tuple(indices[row] for row in finding.rows if row in indices))
        for finding in findings
    ]


def summarize_findings(findings: Sequence[Finding]) -> str:
    """Return the findings that are on the screen, each as one line with its label."""
    shown = (finding for finding in findings if finding.is_relevant)
    return "\n".join(f"{finding.kind}: {describe_finding(finding)}" for finding in shown)
